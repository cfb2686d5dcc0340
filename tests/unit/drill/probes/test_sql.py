"""SQL probes against a real PostgreSQL server."""

from __future__ import annotations

import asyncio
import os
import signal
from typing import TYPE_CHECKING

import psycopg
import pytest

from drkit.drill.probes.doors import Ways
from drkit.drill.probes.ledger import DATABASE, TABLE
from drkit.drill.probes.sql import APPLICATION
from drkit.drill.probes.sql_read import sql_read
from drkit.drill.probes.sql_write import sql_write
from drkit.drill.probes.wanted import Place, Sql
from drkit.drill.record import FAILED, OK, UNKNOWN
from tests.unit.drill.probes.asking import asked
from tests.unit.drill.probes.conftest import TLS_NAME

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.drill.record import Asked
    from drkit.lab.postgres import LabPostgres

WAYS = Ways({}, lambda _: None)
PROBE = "it's a \\ probe"
WAITING = f"select pid from pg_stat_activity where application_name = '{APPLICATION}' and wait_event_type = 'Lock'"


def waiting(connection: psycopg.Connection[tuple[int]]) -> list[int]:
    """Return the probe backends that are waiting for a lock."""
    return [pid for (pid,) in connection.execute(WAITING)]


def rows(server: LabPostgres) -> list[int]:
    with server.dsn(DATABASE).connect() as connection:
        query = f"select number from {TABLE} where run = 'run 1' and probe = %s order by number"
        return [number for (number,) in connection.execute(query, (PROBE,))]


def test_what_is_acknowledged_is_there(probed: LabPostgres, tmp_path: Path) -> None:
    address = Sql(probed.address(DATABASE), "run 1")

    async def scenario() -> list[Asked]:
        kinds = {PROBE: sql_write(address, PROBE, WAYS), "read": sql_read(address, WAYS)}
        async with asked(tmp_path / "record", kinds, every=0.1, timeout=20.0) as probing:
            await probing.next(OK, 10)
        return probing.answers()

    results = asyncio.run(scenario())
    assert {result.outcome for result in results} == {OK}
    assert rows(probed) == sorted(result.row for result in results if result.row is not None)
    assert {(result.server, result.timeline) for result in results} == {("127.0.0.1", 1)}


def test_a_write_that_was_sent_and_not_answered_is_unknown(probed: LabPostgres, tmp_path: Path) -> None:
    kind = sql_write(Sql(probed.address(DATABASE), "run 1"), PROBE, WAYS)

    async def scenario() -> list[Asked]:
        async with asked(tmp_path / "record", {PROBE: kind}, every=0.2, timeout=20.0) as probing:
            await probing.next(OK)
            with psycopg.connect(probed.address(DATABASE)) as blocker, probed.dsn(DATABASE).connect() as observer:
                blocker.execute(f"lock table {TABLE} in exclusive mode")
                await probing.until(lambda: len(waiting(observer)) >= 3)
                os.kill(waiting(observer)[0], signal.SIGKILL)  # triggers crash recovery
                await probing.until(lambda: [result for result in probing.answers() if result.outcome == UNKNOWN])
                blocker.close()
            await probing.next(OK)
        return probing.answers()

    results = asyncio.run(scenario())
    unknown = [result for result in results if result.outcome == UNKNOWN]
    assert any(result.said in {"closed", "reset"} or result.said.startswith("57P02") for result in unknown)
    assert {True, False} == {result.session for result in unknown}
    stored = set(rows(probed))
    assert {result.row for result in results if result.outcome == OK} <= stored
    assert stored <= {result.row for result in results if result.outcome in {OK, UNKNOWN}}


def test_a_write_that_times_out_after_it_was_sent_is_unknown(probed: LabPostgres, tmp_path: Path) -> None:
    """The commit may still complete."""
    kind = sql_write(Sql(probed.address(DATABASE), "run 1"), PROBE, WAYS)

    async def scenario() -> list[Asked]:
        async with asked(tmp_path / "record", {PROBE: kind}, every=0.5, timeout=2.0, session=False) as probing:
            with psycopg.connect(probed.address(DATABASE)) as blocker:
                blocker.execute(f"lock table {TABLE} in exclusive mode")
                await probing.until(lambda: [result for result in probing.answers() if result.outcome == UNKNOWN])
            await probing.next(OK)
        return probing.answers()

    results = asyncio.run(scenario())
    assert {result.said for result in results if result.outcome == UNKNOWN} == {"timeout"}
    assert {result.row for result in results if result.outcome == OK} <= set(rows(probed))


def refused(path: Path, kind_of: Sql) -> set[str]:
    """Run a read probe until it fails, and return the error messages."""

    async def scenario() -> list[Asked]:
        async with asked(path, {"p": sql_read(kind_of, WAYS)}, every=0.2, timeout=20.0) as probing:
            return await probing.next(FAILED, 1)

    return {result.said for result in asyncio.run(scenario())}


def test_a_wrong_password_is_a_failure(probed: LabPostgres, tmp_path: Path) -> None:
    wrong = Sql(probed.address(DATABASE, password="another"), "run")
    assert refused(tmp_path / "record", wrong) == {'28P01 password authentication failed for user "postgres"'}


def test_an_unknown_table_is_a_failure(probed: LabPostgres, tmp_path: Path) -> None:
    (error,) = refused(tmp_path / "record", Sql(probed.address("postgres"), "run"))
    assert error.startswith("42P01 ")


def test_tls_that_is_required_and_not_there_is_a_failure(
    postgres: LabPostgres, database: object, tmp_path: Path
) -> None:
    assert refused(tmp_path / "record", Sql(postgres.address("postgres") + "?sslmode=require", "run")) == {"no TLS"}


@pytest.mark.parametrize(
    ("name", "expected"), [(TLS_NAME, set()), ("another.test", {"certificate: Hostname mismatch, certificate is not"})]
)
def test_the_servers_certificate_is_verified(
    probed: LabPostgres, tls: tuple[Path, Path], tmp_path: Path, name: str, expected: set[str]
) -> None:
    dsn = probed.address(DATABASE).replace("127.0.0.1", name) + f"?sslmode=verify-full&sslrootcert={tls[0]}"
    kind = sql_read(Sql(dsn, "run", Place("127.0.0.1", probed.port)), WAYS)

    async def scenario() -> list[Asked]:
        async with asked(tmp_path / "record", {"p": kind}, every=0.2, timeout=20.0) as probing:
            return await probing.next(FAILED if expected else OK, 1)

    results = asyncio.run(scenario())
    for prefix in expected:
        assert all(answer.said.startswith(prefix) for answer in results)
