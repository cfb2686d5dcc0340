"""Creation and removal of the probe database in the primary's pod."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import psycopg
import pytest

from drkit.cluster.cnpg import Instance, PostgresCluster
from drkit.drill import database
from drkit.drill.probes.ledger import DATABASE, TABLE
from tests.lab.pod_here import PodHere

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.cluster.kube import Kube
    from drkit.lab.postgres import LabPostgres

MAIN = PostgresCluster("postgres", "main-db")


def databases(server: LabPostgres) -> set[str]:
    with server.dsn("postgres").connect() as connection:
        return {name for (name,) in connection.execute("select datname from pg_database")}


def test_a_drill_makes_and_removes_its_own_database_and_no_other(
    postgres: LabPostgres, lab_directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drkit.cluster.cnpg.instance", lambda *_: Instance(MAIN, "main-db-1", "primary", ""))
    kube = cast("Kube", PodHere(postgres, lab_directory / "postgres"))
    before = databases(postgres)
    old = database.make(kube, MAIN)
    password = database.make(kube, MAIN)
    assert old != password
    assert databases(postgres) == before | {DATABASE}
    with postgres.dsn(DATABASE, user=database.ROLE, password=password).connect() as connection:
        connection.execute(f"insert into {TABLE} (run, probe, number) values ('run', 'w', 1)")
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            connection.execute("drop database postgres")
    database.drop(kube, MAIN)
    assert databases(postgres) == before
    database.drop(kube, MAIN)


def test_what_a_killed_drill_left_is_found(
    postgres: LabPostgres, lab_directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary = Instance(MAIN, "main-db-1", "primary", "")
    for name, value in (("wait_for_instance", primary), ("current_primary", primary), ("list_clusters", [MAIN])):
        monkeypatch.setattr(f"drkit.cluster.cnpg.{name}", lambda *_, value=value: value)
    kube = cast("Kube", PodHere(postgres, lab_directory / "postgres"))
    before = databases(postgres)
    database.make(kube, MAIN)
    assert database.clear(kube) == ["postgres/main-db: the drill's database and role were dropped"]
    assert databases(postgres) == before
    assert database.clear(kube) == []
