"""Creation and removal of the probe database in the primary's pod."""

from __future__ import annotations

from pathlib import Path
from typing import cast

import psycopg
import pytest

from drkit.availability.drill.probes import database
from drkit.availability.drill.probes.database import DATABASE, TABLE
from drkit.cluster.cnpg import PostgresInstance
from drkit.cluster.kube.api import KubeClient
from drkit.common.values import Ref
from drkit_lab.postgres import LabPostgres
from tests.support.kube.fake_pod import LocalPod

MAIN = Ref("postgres", "main-db")


def databases(server: LabPostgres) -> set[str]:
    with server.dsn("postgres").connect() as connection:
        return {name for (name,) in connection.execute("select datname from pg_database")}


def test_drill_creates_and_drops_only_its_own_database(
    postgres: LabPostgres, lab_directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "drkit.cluster.cnpg.wait_for_primary", lambda *_: PostgresInstance(MAIN, "main-db-1", "primary", "")
    )
    kube = cast("KubeClient", LocalPod(postgres, lab_directory / "postgres"))
    before = databases(postgres)

    old = database.create_database(kube, MAIN)
    password = database.create_database(kube, MAIN)
    assert old != password
    assert databases(postgres) == before | {DATABASE}

    with postgres.dsn(DATABASE, user=database.ROLE, password=password).connect() as connection:
        connection.execute(f"insert into {TABLE} (run, probe, number) values ('run', 'w', 1)")
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            connection.execute("drop database postgres")

    database.drop_database(kube, MAIN)
    assert databases(postgres) == before
    database.drop_database(kube, MAIN)


def test_leftover_database_and_role_are_removed_once(
    postgres: LabPostgres, lab_directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary = PostgresInstance(MAIN, "main-db-1", "primary", "")
    for name, value in (("wait_for_primary", primary), ("current_primary", primary), ("list_clusters", [MAIN])):
        monkeypatch.setattr(f"drkit.cluster.cnpg.{name}", lambda *_, value=value: value)
    kube = cast("KubeClient", LocalPod(postgres, lab_directory / "postgres"))
    before = databases(postgres)
    database.create_database(kube, MAIN)
    assert database.drop_leftovers(kube) == ["postgres/main-db: the drill's database and role were dropped"]
    assert databases(postgres) == before
    assert database.drop_leftovers(kube) == []
