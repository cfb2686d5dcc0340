"""SQL probes against a real PostgreSQL server."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from drkit.availability.drill.probes.client import RequestFailed, TunnelAddresses
from drkit.availability.drill.probes.database import DATABASE, TABLE
from drkit.availability.drill.probes.prober_config import ProbeAddress, SqlRequest
from drkit.availability.drill.probes.sql_clients import (
    APPLICATION_NAME,
    SqlProbeClient,
    create_sql_read_client,
    create_sql_write_client,
)
from drkit.availability.drill.record import FAILED, OK, UNKNOWN, ProbeResult
from drkit_lab.postgres import LabPostgres
from tests.support.drill.probe_clients import TLS_NAME
from tests.support.drill.probe_runner import OPEN_LOOP_MARKS, run_probes
from tests.support.waiting import until

pytestmark = OPEN_LOOP_MARKS

NO_TUNNELS = TunnelAddresses({}, lambda _: None)
PROBE = "it's a \\ probe"
BLOCKED_BACKENDS = (
    f"select pid from pg_stat_activity where application_name = '{APPLICATION_NAME}' and wait_event_type = 'Lock'"
)


def blocked_pids(connection: psycopg.Connection[tuple[int]]) -> list[int]:
    """Return the probe backends that are waiting for a lock."""
    return [pid for (pid,) in connection.execute(BLOCKED_BACKENDS)]


def stored_rows(server: LabPostgres) -> list[int]:
    with server.dsn(DATABASE).connect() as connection:
        query = f"select number from {TABLE} where run = 'run 1' and probe = %s order by number"
        return [number for (number,) in connection.execute(query, (PROBE,))]


def test_acknowledged_writes_are_stored_with_server_and_timeline(probe_server: LabPostgres, tmp_path: Path) -> None:
    address = SqlRequest(probe_server.address(DATABASE), "run 1")

    async def scenario() -> list[ProbeResult]:
        kinds = {
            PROBE: create_sql_write_client(address, PROBE, NO_TUNNELS),
            "read": create_sql_read_client(address, NO_TUNNELS),
        }
        async with run_probes(tmp_path / "record", kinds, every=0.1, timeout=20.0) as probe_run:
            await probe_run.wait_for_outcome(OK, 10)
        return probe_run.results()

    results = asyncio.run(scenario())
    assert {result.outcome for result in results} == {OK}
    assert stored_rows(probe_server) == sorted(result.row for result in results if result.row is not None)
    assert {(result.server, result.timeline) for result in results} == {("127.0.0.1", 1)}


def test_write_interrupted_by_server_crash_is_unknown(probe_server: LabPostgres, tmp_path: Path) -> None:
    kind = create_sql_write_client(SqlRequest(probe_server.address(DATABASE), "run 1"), PROBE, NO_TUNNELS)

    async def scenario() -> list[ProbeResult]:
        async with run_probes(tmp_path / "record", {PROBE: kind}, every=0.2, timeout=20.0) as probe_run:
            await probe_run.wait_for_outcome(OK)
            with (
                psycopg.connect(probe_server.address(DATABASE)) as blocker,
                probe_server.dsn(DATABASE).connect() as observer,
            ):
                blocker.execute(f"lock table {TABLE} in exclusive mode")
                await probe_run.until(lambda: len(blocked_pids(observer)) >= 3)
                os.kill(blocked_pids(observer)[0], signal.SIGKILL)  # triggers crash recovery
                await probe_run.until(lambda: [result for result in probe_run.results() if result.outcome == UNKNOWN])
                blocker.close()
            await probe_run.wait_for_outcome(OK)
        return probe_run.results()

    results = asyncio.run(scenario())
    unknown = [result for result in results if result.outcome == UNKNOWN]
    assert any(result.message in {"closed", "reset"} or result.message.startswith("57P02") for result in unknown)
    assert {True, False} == {result.session for result in unknown}
    stored = set(stored_rows(probe_server))
    assert {result.row for result in results if result.outcome == OK} <= stored
    assert stored <= {result.row for result in results if result.outcome in {OK, UNKNOWN}}


@pytest.mark.parametrize(
    ("sqlstate", "in_doubt"), [("25006", False), ("53100", False), ("08P01", True), ("40003", True), ("57P01", True)]
)
def test_only_definite_rejection_counts_as_failed_write(
    probe_server: LabPostgres, sqlstate: str, *, in_doubt: bool
) -> None:
    """After a fatal error or a pooler's lost connection, the write may have been committed."""
    statement = f"do $$ begin raise exception using errcode = '{sqlstate}'; end $$"
    if sqlstate == "57P01":  # only the server can raise a fatal error
        statement = "select pg_terminate_backend(pg_backend_pid()), pg_sleep(60)"
    request = SqlRequest(probe_server.address(DATABASE), "run 1")

    async def scenario() -> bool:
        connection = await SqlProbeClient(request, NO_TUNNELS, lambda _: statement, writes=True).open()
        with closing(connection), pytest.raises(RequestFailed, match=f"^{sqlstate} "):
            await connection.request(0)
        return connection.in_doubt

    assert asyncio.run(scenario()) is in_doubt


def test_write_that_times_out_after_sending_is_unknown(probe_server: LabPostgres, tmp_path: Path) -> None:
    """The commit may still complete."""
    kind = create_sql_write_client(SqlRequest(probe_server.address(DATABASE), "run 1"), PROBE, NO_TUNNELS)

    async def scenario() -> list[ProbeResult]:
        async with run_probes(tmp_path / "record", {PROBE: kind}, every=0.5, timeout=2.0, session=False) as probe_run:
            with psycopg.connect(probe_server.address(DATABASE)) as blocker:
                blocker.execute(f"lock table {TABLE} in exclusive mode")
                await probe_run.until(lambda: [result for result in probe_run.results() if result.outcome == UNKNOWN])
            await probe_run.wait_for_outcome(OK)
        return probe_run.results()

    results = asyncio.run(scenario())
    assert {result.message for result in results if result.outcome == UNKNOWN} == {"timeout"}
    # The probe must not cancel the statement, so the server commits it once the lock is released.
    sent = {result.row for result in results if result.outcome in {OK, UNKNOWN}}
    until(lambda: sent <= set(stored_rows(probe_server)), every=0.1)


def probe_errors(path: Path, config: SqlRequest) -> set[str]:
    """Run a read probe until it fails, and return the error messages."""

    async def scenario() -> list[ProbeResult]:
        async with run_probes(
            path, {"p": create_sql_read_client(config, NO_TUNNELS)}, every=0.2, timeout=20.0
        ) as probe_run:
            return await probe_run.wait_for_outcome(FAILED, 1)

    return {result.message for result in asyncio.run(scenario())}


def test_wrong_password_fails_with_server_message(probe_server: LabPostgres, tmp_path: Path) -> None:
    wrong = SqlRequest(probe_server.address(DATABASE, password="another"), "run")
    assert probe_errors(tmp_path / "record", wrong) == {'28P01 password authentication failed for user "postgres"'}


@pytest.mark.parametrize(("attributes", "sqlstate"), [("login connection limit 0", "53300"), ("nologin", "28000")])
def test_rejected_login_has_sqlstate(probe_server: LabPostgres, tmp_path: Path, attributes: str, sqlstate: str) -> None:
    with probe_server.dsn(DATABASE).connect() as connection:
        connection.execute(f"create role r{sqlstate} {attributes} password 'rejected-login'")
    dsn = f"host=127.0.0.1 port={probe_server.port} dbname={DATABASE} user=r{sqlstate} password=rejected-login"
    (error,) = probe_errors(tmp_path / "record", SqlRequest(dsn, "run"))
    assert error.startswith(f"{sqlstate} ")


def test_closed_tunnel_is_not_blamed_on_the_server() -> None:
    broken: list[str] = []
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        tunnels = TunnelAddresses({"db": not_listening.getsockname()}, broken.append)
        client = create_sql_read_client(SqlRequest("host=db.test", "run", ProbeAddress("", 0, "db")), tunnels)
        with pytest.raises(RequestFailed, match="tunnel"):
            asyncio.run(client.open())
    assert broken == ["db"]


def test_missing_table_fails_with_server_message(probe_server: LabPostgres, tmp_path: Path) -> None:
    (error,) = probe_errors(tmp_path / "record", SqlRequest(probe_server.address("postgres"), "run"))
    assert error.startswith("42P01 ")


def test_server_without_required_tls_fails(postgres: LabPostgres, database: object, tmp_path: Path) -> None:
    assert probe_errors(tmp_path / "record", SqlRequest(postgres.address("postgres") + "?sslmode=require", "run")) == {
        "no TLS"
    }


@pytest.mark.parametrize(
    ("name", "expected"), [(TLS_NAME, set()), ("another.test", {"certificate: not valid for this host"})]
)
def test_server_certificate_is_verified(
    probe_server: LabPostgres, tls: tuple[Path, Path], tmp_path: Path, name: str, expected: set[str]
) -> None:
    dsn = probe_server.address(DATABASE).replace("127.0.0.1", name) + f"?sslmode=verify-full&sslrootcert={tls[0]}"
    kind = create_sql_read_client(SqlRequest(dsn, "run", ProbeAddress("127.0.0.1", probe_server.port)), NO_TUNNELS)

    async def scenario() -> list[ProbeResult]:
        async with run_probes(tmp_path / "record", {"p": kind}, every=0.2, timeout=20.0) as probe_run:
            return await probe_run.wait_for_outcome(FAILED if expected else OK, 1)

    results = asyncio.run(scenario())
    for prefix in expected:
        assert all(answer.message.startswith(prefix) for answer in results)
