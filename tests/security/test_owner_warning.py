"""The owner of a database tries to suppress the warning that a restore runs their code."""

from __future__ import annotations

from pathlib import Path

from tests.support.postgres.dump_routes import back_up, start_server

OBJECTS = {
    "table account": "(id int check (id > 0))",
    "function trap()": "returns int language sql as 'select 1'",
    "domain amount": "as int check (value > 0)",
}


def test_owner_cannot_hide_behind_a_predefined_role(lab_directory: Path) -> None:
    with start_server(lab_directory) as server:
        server.create("create table trusted (id int)", "owner shop")
        assert list(back_up(server.access()).entry.details["owners"]) == []
        for name, definition in OBJECTS.items():
            server.sql(f"set role pg_database_owner; create {name} {definition}")
            assert list(back_up(server.access()).entry.details["owners"]) == ["shop"]
            server.sql(f"drop {name}")
