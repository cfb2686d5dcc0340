"""Contract tests for local and containerized scratch servers."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, suppress
from pathlib import Path

import psycopg
import pytest

from drkit.cluster.sql.connection import libpq_environment
from drkit.common import process
from drkit.common.progress import PlainReporter
from drkit.config.sections import PostgresqlConfig
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.load.pg_restore import LocalPgRestore
from drkit.sources.postgres.scratch import container
from drkit.sources.postgres.scratch.server import ScratchServer
from drkit.sources.postgres.scratch.start import start_scratch_server
from drkit.sources.postgres.verify_dump import create_scratch_database
from drkit_lab.postgres import LabPostgres
from tests.support.postgres.schemas import SMALL_SCHEMA

pytestmark = pytest.mark.slow

Start = Callable[[], AbstractContextManager[ScratchServer]]


@pytest.fixture(scope="module")
def parent(lab_directory: Path) -> Path:
    """Return a directory for the servers' data that unprivileged users can enter."""
    directory = lab_directory / "scratch"
    directory.mkdir(exist_ok=True)
    return directory


@pytest.fixture(
    scope="module", params=["local", pytest.param("container", marks=[pytest.mark.docker, pytest.mark.hours])]
)
def start(request: pytest.FixtureRequest, postgres: LabPostgres, parent: Path) -> Start:
    """Return the function that starts a server, for each implementation."""
    if request.param == "local":
        return lambda: start_scratch_server(postgres.major, PostgresqlConfig(), parent, PlainReporter())
    image: str = request.getfixturevalue("scratch_image").replace("{major}", str(postgres.major))
    return lambda: container.start_container_server(postgres.major, image, parent, PlainReporter())


@pytest.fixture(scope="module")
def scratch(start: Start) -> Iterator[ScratchServer]:
    """Run one server for all tests that do not start or stop it."""
    with start() as running:
        yield running


def test_server_has_the_requested_version_and_c_collation(scratch: ScratchServer, postgres: LabPostgres) -> None:
    with scratch.dsn("postgres").connect() as connection:
        assert scratch.major == postgres.major
        assert connection.info.server_version // 10000 == postgres.major
        assert connection.execute(
            "select pg_encoding_to_char(encoding), datcollate from pg_database where datname = 'template0'"
        ).fetchone() == ("UTF8", "C")


def test_database_gets_the_original_locale_or_falls_back_to_c(scratch: ScratchServer) -> None:
    """Constraints and partitions may depend on the locale."""
    original = {"collate": "C.UTF-8", "ctype": "C.UTF-8", "provider": "libc", "locale": ""}
    with scratch.dsn("postgres").connect() as server:
        assert (
            create_scratch_database(
                server, "there", DumpDetails.model_validate({"encoding": "UTF8", "properties": original})
            )
            == ""
        )
        missing = {**original, "collate": "xx_XX.utf8", "ctype": "xx_XX.utf8"}
        assert "xx_XX" in create_scratch_database(
            server, "unknown", DumpDetails.model_validate({"encoding": "UTF8", "properties": missing})
        )
        rows = server.execute("select datname, datcollate from pg_database where datname in ('there', 'unknown')")
        assert dict(rows.fetchall()) == {"there": "C.UTF-8", "unknown": "C"}


def test_client_programs_dump_and_load(scratch: ScratchServer) -> None:
    with scratch.dsn("postgres").connect() as server:
        server.execute("create database one")
        server.execute("create database other")
    with scratch.dsn("one").connect() as connection:
        connection.execute(SMALL_SCHEMA)
    with libpq_environment(scratch.dsn("one")) as (env, _):
        dumped = process.run([*scratch.client("pg_dump"), "--format=custom"], deadline=60, env=env)
    assert dumped.status == 0, dumped.stderr
    program = LocalPgRestore(scratch.client("pg_restore"), scratch.dsn("other"))
    assert program.run([], [dumped.stdout], len(dumped.stdout), as_file=False) == (0, b"")
    with scratch.dsn("other").connect() as connection:
        assert connection.execute("select count(*), sum(amount) from purchase").fetchone() == (2000, 2001000)


def test_client_failure_is_reported_with_its_stderr(scratch: ScratchServer) -> None:
    program = LocalPgRestore(scratch.client("pg_restore"), scratch.dsn("postgres"))
    status, stderr = program.run([], [b"this is no dump"], 15, as_file=False)
    assert status == 1
    assert b"pg_restore: error" in stderr


def test_other_users_cannot_connect(scratch: ScratchServer) -> None:
    with scratch.dsn("postgres").connect() as connection:
        assert connection.execute("show listen_addresses").fetchone() == ("",)
    socket = scratch.directory / ".s.PGSQL.5432"
    assert stat.S_ISSOCK(socket.stat().st_mode)
    directories = (scratch.directory, scratch.directory.parent)
    assert any(stat.S_IMODE(directory.stat().st_mode) == 0o700 for directory in directories)
    if os.geteuid() == 0:
        assert process.run(["test", "-e", str(socket)], deadline=60, user="daemon").status == 1


def test_server_does_not_run_as_root(scratch: ScratchServer) -> None:
    assert (scratch.directory / ".s.PGSQL.5432").stat().st_uid != 0


def test_server_cannot_access_host_files(scratch: ScratchServer, parent: Path) -> None:
    """A function in a dump runs as superuser and can start programs."""
    secret = parent.with_name("passphrase")
    secret.write_text("correct horse")
    secret.chmod(0o644)
    with scratch.dsn("postgres").connect() as connection:
        connection.execute("create table seen (line text)")
        connection.execute("copy seen from program 'echo a program runs'")
        with pytest.raises(psycopg.Error, match="program"):
            connection.execute(f"copy seen from program 'cat {secret}'")
        with pytest.raises(psycopg.Error):
            connection.execute(f"copy seen from '{secret}'")
        with pytest.raises(psycopg.Error):
            connection.execute(f"copy seen to '{scratch.dumps}/planted'")
        assert connection.execute("select line from seen").fetchall() == [("a program runs",)]


def test_concurrent_servers_are_independent(scratch: ScratchServer, start: Start) -> None:
    with start() as second:
        with scratch.dsn("postgres").connect() as connection:
            connection.execute("create table here (id int)")
        with second.dsn("postgres").connect() as connection:
            assert connection.execute("select to_regclass('here')").fetchone() == (None,)


@pytest.mark.parametrize("error_type", [None, RuntimeError, KeyboardInterrupt])
def test_server_and_data_are_always_removed(start: Start, parent: Path, error_type: type[BaseException] | None) -> None:
    before = set(parent.iterdir())
    with suppress(RuntimeError, KeyboardInterrupt), start() as scratch:
        connection = scratch.dsn("postgres").connect()
        connection.execute("create table here as select generate_series(1, 1000) as id")
        if error_type is not None:
            raise error_type
    assert set(parent.iterdir()) == before
    with pytest.raises(Exception, match=r"terminat|closed|connection"):
        connection.execute("select 1")
