"""A restore of databases by connection string needs no server, whatever else the target configures."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from drkit_lab.postgres import LabPostgres
from tests.support.site import Site

pytestmark = pytest.mark.slow


TARGETS = (
    ("provider: ssh\n    servers: []", ()),
    ("provider: hetzner\n    token: {env: UNSET}", ()),
    ("servers: [k3s-1]", ("--only", "database/billing")),
)


def test_databases_are_restored_without_a_server(
    site: Site, database: Callable[..., str], absent_database: Callable[..., str]
) -> None:
    """Neither a provider nor a server without an address makes the restore look for a cluster."""
    sources = {"billing": database("create table invoice as select 7 as id")}
    site.write(sources)
    site.run("backup")
    for keys, options in TARGETS:
        restored = absent_database()
        site.write(sources, targets={"billing": restored}, extra_yaml=f"    {keys}")
        site.run("restore", "--to", "spare", *options)
        with site.connect(restored) as connection:
            assert connection.execute("select id from invoice").fetchall() == [(7,)]


def test_an_owner_is_not_warned_of_their_own_code(
    site: Site, postgres: LabPostgres, database: Callable[..., str]
) -> None:
    roles = "create role sole_owner login createdb password 'secret'; create role mere_reader;"
    name = database(
        f"{roles} create table item (); alter table item owner to sole_owner; grant select on item to mere_reader"
    )
    site.write({"shop": name}, targets={"shop": "unused"})
    site.run("backup")
    plan = ("restore", "--to", "spare", "--plan", "--json")
    assert "runs code of the database's owners" in site.run(*plan).out
    (site.path / "to-0.dsn").write_text(postgres.address("unused", user="sole_owner", password="secret"))
    assert "runs code" not in site.run(*plan).out
    with site.connect(name) as connection:
        connection.execute("drop table item; drop role sole_owner, mere_reader")
