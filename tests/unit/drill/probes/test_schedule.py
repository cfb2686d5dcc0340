"""Open-loop scheduling of probe requests, and the handling of broken sessions."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING

from drkit.drill.probes.doors import Ways
from drkit.drill.probes.http import HttpKind
from drkit.drill.probes.sql_write import sql_write
from drkit.drill.probes.tcp import TcpKind
from drkit.drill.probes.wanted import Http, Place, Sql, Tcp
from drkit.drill.record import FAILED, OK, NotAsked, read
from tests.unit.drill.probes import targets
from tests.unit.drill.probes.asking import asked
from tests.unit.drill.probes.targets import SILENT, Target

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.drill.probes.port import Kind
    from drkit.drill.record import Asked

WAYS = Ways({}, lambda _: None)


def spoken(target: Target) -> Kind:
    return TcpKind(Tcp(Place("127.0.0.1", target.port), "ping\n", "ping\n"), WAYS, 5.0)


def written(target: Target) -> Kind:
    return sql_write(Sql(f"postgresql://me@127.0.0.1:{target.port}/d?sslmode=disable", "run"), "p", WAYS)


def page(target: Target) -> Kind:
    return HttpKind(Http(f"http://127.0.0.1:{target.port}/"), WAYS)


def series(answers: list[Asked], *, session: bool) -> list[Asked]:
    return [result for result in answers if result.session == session]


def test_a_target_that_hangs_delays_no_other_one(tmp_path: Path) -> None:

    async def scenario() -> list[Asked]:
        async with Target(targets.echo) as good, Target(targets.echo) as bad:
            await bad.turn(SILENT)
            kinds = {"good": spoken(good), "bad": spoken(bad)}
            async with asked(tmp_path / "record", kinds, timeout=1.5) as probing:
                await probing.until(lambda: [result for result in probing.answers("bad") if result.session])
            return probing.answers()

    results = asyncio.run(scenario())
    first_end = min(result.at for result in results if result.probe == "bad")
    before = [result for result in results if result.at < first_end]
    assert len(before) > 30, "of two series, of about fifty each"
    assert {result.outcome for result in before} == {OK}
    assert {result.outcome for result in results if result.probe == "bad"} == {FAILED}


def test_a_slow_target_does_not_delay_its_own_questions(tmp_path: Path) -> None:

    async def slowly(mode: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        line = await reader.readuntil(b"\n")
        await asyncio.sleep(0.5)
        writer.write(line)
        await reader.read()

    async def scenario() -> list[Asked]:
        async with (
            Target(slowly) as slow,
            asked(tmp_path / "record", {"p": spoken(slow)}, timeout=5.0, session=False) as probing,
        ):
            await probing.next(OK, 20)
        return probing.answers()

    results = asyncio.run(scenario())
    assert [result.number for result in results] == list(range(len(results)))
    assert all(result.at - result.due >= 0.5 for result in results)
    assert len([result for result in results if result.sent < results[0].at]) >= 8, "as many as were due by then, or nearly"


def test_a_prober_that_is_held_up_asks_all_that_was_due(tmp_path: Path) -> None:

    async def scenario() -> list[Asked]:
        async with (
            Target(targets.echo) as target,
            asked(tmp_path / "record", {"p": spoken(target)}, timeout=5.0, session=False) as probing,
        ):
            await probing.next(OK)
            time.sleep(0.5)  # noqa: ASYNC251 - blocks the loop on purpose
            await probing.next(OK)
        return probing.answers()

    results = asyncio.run(scenario())
    assert [result.number for result in results] == list(range(len(results)))
    assert max(result.sent - result.due for result in results) > 0.4
    assert all(abs(result.due - results[0].due - result.number * 0.03) < 1e-4 for result in results)


def test_a_session_over_http_that_ends_idle_costs_nothing(tmp_path: Path) -> None:
    """Real HTTP clients reconnect silently too."""

    async def once(mode: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        await writer.drain()

    async def scenario() -> list[Asked]:
        async with Target(once) as target, asked(tmp_path / "record", {"p": page(target)}, timeout=5.0) as probing:
            await probing.next(OK, 10)
        return probing.answers()

    assert {result.outcome for result in asyncio.run(scenario())} == {OK}


def test_a_session_that_announces_its_end_costs_nothing(tmp_path: Path) -> None:

    async def announcing(mode: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
        await reader.read()  # wait for the client to close

    async def scenario() -> list[Asked]:
        async with Target(announcing) as target, asked(tmp_path / "record", {"p": page(target)}) as probing:
            await probing.next(OK, 10)
        return probing.answers()

    assert {result.outcome for result in asyncio.run(scenario())} == {OK}


def test_a_session_of_a_database_that_ends_costs_one_question(tmp_path: Path) -> None:

    async def scenario() -> list[Asked]:
        async with (
            Target(targets.postgresql) as target,
            asked(tmp_path / "record", {"p": written(target)}, every=0.2, timeout=5.0) as probing,
        ):
            await probing.next(OK)
            await target.stop()
            await target.start()
            await probing.next(OK)
        return probing.answers(session=True)

    results = asyncio.run(scenario())
    assert [result.said for result in results if result.outcome != OK] == ["session ended"]


def test_a_late_answer_is_not_the_next_ones(tmp_path: Path) -> None:
    slow = [True]

    async def numbered(mode: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            line = await reader.readuntil(b"\n")
            if slow:
                slow.clear()
                await asyncio.sleep(0.5)
            writer.write(line)

    async def scenario() -> tuple[list[Asked], int]:
        async with Target(numbered) as target, asked(tmp_path / "record", {"p": spoken(target)}) as probing:
            await probing.next(OK)
            before = target.connections
            slow.append(True)
            await probing.until(lambda: not slow)
            await probing.next(OK)
        return probing.answers(), before

    results, _ = asyncio.run(scenario())
    assert {result.said for result in results} <= {"", "timeout"}


def test_every_row_is_written_once(tmp_path: Path) -> None:

    async def scenario() -> list[Asked]:
        async with (
            Target(targets.postgresql) as one,
            Target(targets.postgresql) as two,
            asked(tmp_path / "record", {"a": written(one), "page": spoken(one), "b": written(two)}) as probing,
        ):
            await probing.until(lambda: len(probing.answers("b")) > 20)
        return probing.answers()

    results = asyncio.run(scenario())
    rows = [result.row for result in results if result.row is not None]
    assert len(rows) == len(set(rows))
    assert {result.probe for result in results if result.row is None} == {"page"}
    busy = [entry for entry in read(tmp_path / "record") if isinstance(entry, NotAsked) and entry.probe != "page"]
    skipped = [4 * request.number + (1 if request.probe == "a" else 3) for request in busy]
    assert sorted([*rows, *skipped])[:40] == list(range(40))
