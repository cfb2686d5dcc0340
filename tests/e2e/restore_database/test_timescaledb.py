"""TimescaleDB, in containers, because only Debian 13 has a package of it."""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from docker import DockerClient

from drkit.common.errors import PreflightFailed
from drkit.common.progress import PlainReporter
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.details import DumpDetails, PodServer
from drkit_lab.docker_engine import LABEL
from drkit_lab.image_build import ensure_image
from drkit_lab.image_recipes import POSTGRES, ContextFile, ImageRecipe, read_recipe
from drkit_lab.packages import install_postgresql
from drkit_lab.ports import free_port
from drkit_lab.postgres import LabPostgres
from tests.support.lab.docker_containers import labeled_container
from tests.support.lab.lab_commands import LabUser
from tests.support.postgres.dump_routes import CaseServer, back_up, verify_deep
from tests.support.vault.verify_source import ContentReport
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release]

_DOCKERFILE = b"""\
ARG BASE
FROM ${BASE}
USER 0
RUN apt-get update && apt-get install --yes --no-install-recommends postgresql-17-timescaledb
USER 26
"""
_SERVER = """
printenv PASSWORD >/tmp/password
initdb --no-sync --locale=C.UTF-8 --auth=scram-sha-256 --pwfile=/tmp/password /tmp/data
exec postgres -D /tmp/data -h 127.0.0.1 -k /tmp -c shared_preload_libraries=timescaledb \
    -c timescaledb.license=apache -c timescaledb.telemetry_level=off
"""


@pytest.fixture
def image(docker_engine: DockerClient) -> str:
    base = ensure_image(docker_engine, read_recipe(POSTGRES), PlainReporter())
    recipe = ImageRecipe("test-timescaledb", base, (ContextFile("Dockerfile", _DOCKERFILE),))
    return ensure_image(docker_engine, recipe, PlainReporter())


@pytest.fixture
def clients(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Put the clients of PostgreSQL 17 on the path, and no server, so that a container verifies the backup."""
    (directory := tmp_path / "bin").mkdir()
    for program in ("pg_dump", "pg_dumpall", "pg_restore", "psql"):
        (directory / program).symlink_to(install_postgresql() / program)
    others = [part for part in os.get_exec_path() if not Path(part, "initdb").exists()]
    monkeypatch.setenv("PATH", os.pathsep.join([str(directory), *others]))
    monkeypatch.setattr(programs, "_BIN_DIR_PATTERNS", ())
    return directory


@pytest.fixture
def server(image: str, clients: Path, lab_user: LabUser, tmp_path: Path) -> Iterator[CaseServer]:
    postgres = LabPostgres(17, clients, free_port(), secrets.token_hex())
    labels = {LABEL: f"{lab_user.prefix}-timescale"}
    container = labeled_container(image, labels, command=["sh", "-ec", _SERVER], network_mode="host")
    with container.with_envs(PGPORT=str(postgres.port), PASSWORD=postgres.password):
        until(lambda: b"ready to accept connections" in container.get_logs()[1], every=0.2)
        yield CaseServer(postgres, tmp_path)


@pytest.mark.parametrize("target", ["absent", "empty", "as in the image"])
def test_hypertable_is_restored_and_verified(server: CaseServer, image: str, target: str) -> None:
    server.create("create extension timescaledb")
    server.sql("""create table device (id int primary key); insert into device values (1);
        create table reading (at timestamptz not null, device int references device, unique (at, device));
        select create_hypertable('reading', 'at');
        insert into reading select now() - g * interval '1 day', 1 from generate_series(1, 30) g;
        create role meter; alter table reading owner to meter""")
    backup = back_up(server.access())

    server.clear()
    if target != "absent":
        server.create()
    if target == "as in the image":
        server.sql("create extension timescaledb", "template1")
        server.sql("create extension timescaledb")

    assert backup.restore(server.access()).refused == []
    server.sql("insert into reading values (now() - interval '50 hours', 1), (now() + interval '1 year', 1)")
    assert server.sql("select count(*), (select count(*) from only reading) from reading") == [(32, 0)]
    assert server.sql("select distinct tableowner from pg_tables where tablename ~ '^_hyper|^reading'") == [("meter",)]
    assert server.sql("table pg_db_role_setting") == []
    assert verify_deep(backup, scratch_image=image) == ContentReport()


def test_server_in_a_pod_is_verified_in_its_own_image(server: CaseServer, image: str) -> None:
    server.create("create extension timescaledb")
    server.sql("""create table reading (at timestamptz not null); select create_hypertable('reading', 'at');
        insert into reading values (now())""")
    backup = back_up(server.access())

    with pytest.raises(PreflightFailed, match="missing the extensions timescaledb"):
        verify_deep(backup)

    original = PodServer(entry={"workload": "shop/db"}, image=image, preloaded_libraries=["timescaledb"])
    entry = backup.entry.replace(details=backup.entry.details | DumpDetails(pod_server=original).document())
    assert verify_deep(replace(backup, entry=entry)) == ContentReport()
