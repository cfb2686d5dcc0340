"""A session that responds more slowly than the probe interval causes neither a queue nor an outage."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import pairwise
from typing import TYPE_CHECKING

from drkit.drill.judge.judge import judge
from drkit.drill.probes.timetable import Timetable, unheard
from drkit.drill.record import OK, SESSION_BUSY, Asked, Begin, Entry, NotAsked, read
from drkit.drill.values import TCP, Probe
from drkit.drill.verdict import EXCEEDED, KEPT
from tests.unit.drill.probes.asking import asked
from tests.unit.drill.probes.targets import Target, postgresql
from tests.unit.drill.probes.test_schedule import series, spoken, written
from tests.unit.drill.records import Story

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.drill.verdict import Series, Verdict

EVERY, TIMEOUT, ANSWER = 0.1, 1.5, 0.35


class Slow:
    """An echo server that delays each line.

    Attributes:
        seconds: the delay.
        max_in_flight: the highest number of concurrent requests seen on one connection.
    """

    def __init__(self, seconds: float = ANSWER) -> None:
        self.seconds, self.at_once = seconds, 0

    async def answer(self, _: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while line := await reader.readuntil(b"\n"):
            await asyncio.sleep(self.seconds)
            waiting = bytes(reader._buffer)  # type: ignore[attr-defined]
            self.at_once = max(self.at_once, 1 + waiting.count(b"\n"))
            writer.write(line)
            await writer.drain()


def unasked(path: Path) -> list[NotAsked]:
    return [entry for entry in read(path) if isinstance(entry, NotAsked)]


def judged(path: Path, fault_at: float = 0.5) -> Verdict:
    """Judge the recorded requests in a drill whose fault follows the first response of both series."""
    entries = [entry for entry in read(path) if isinstance(entry, Asked | NotAsked)]
    results = [entry for entry in entries if isinstance(entry, Asked)]
    fault_at = max(fault_at, *(min(measured.at for measured in series(results, session=is_session)) for is_session in (False, True)))
    until = max(entry.at for entry in entries)
    builder = Story(steady=0.3, fault_at=fault_at, lasts=until - fault_at - 0.5, after=0.5)
    builder.probes.append(Probe("p", TCP, "a port", EVERY, TIMEOUT, 0.5, session=True))
    drill_entries = [_undated(entry, fault_at) for entry in builder.entries()]
    return judge([*drill_entries, *map(_in_time, entries)])


def _undated(entry: Entry, fault_at: float) -> Entry:
    """Move an entry past the warm-up, so that failures of the first requests do not count."""
    return entry if isinstance(entry, Begin) else replace(entry, at=max(entry.at, fault_at * 0.9))


def _in_time(entry: Asked | NotAsked) -> Entry:
    """Remove the scheduling delay of the test host from an entry."""
    return replace(entry, sent=entry.due) if isinstance(entry, Asked) else replace(entry, at=entry.due)


def session(verdict: Verdict) -> Series:
    return next(measured for measured in verdict.series if measured.session)


def _ask(slow: Slow, path: Path) -> None:
    """Probe the server until the session has eight responses."""

    async def scenario() -> None:
        async with (
            Target(slow.answer) as target,
            asked(path, {"p": spoken(target)}, every=EVERY, timeout=TIMEOUT) as probing,
        ):
            await probing.until(lambda: len(probing.answers(session=True)) >= 8)

    asyncio.run(scenario())


def test_a_slow_session_is_asked_one_question_at_a_time(tmp_path: Path) -> None:
    path, slow = tmp_path / "record", Slow()
    _ask(slow, path)
    results = series([entry for entry in read(path) if isinstance(entry, Asked)], session=True)
    skipped = unasked(path)
    assert {result.outcome for result in results} == {OK}, "a queue would have failed all of them after a few"
    assert slow.at_once == 1
    assert all(one.at <= other.sent for one, other in pairwise(results)), "none left before the one before it was done"
    worst = max(result.at - result.sent for result in results)
    assert max(result.at - result.due for result in results) < worst + EVERY, "no waiting is added up"
    numbers = sorted([result.number for result in results] + [request.number for request in skipped])
    assert numbers == list(range(len(numbers))), "each question is accounted for"
    for skip in skipped:
        blocking = next(sent for sent in results if sent.number == skip.behind)
        assert blocking.due < skip.due <= skip.at <= blocking.at, "it was that one's answer that was waited for"
    assert len(skipped) >= 2 * (len(results) - 1)


def test_a_session_that_is_merely_slow_is_no_outage(tmp_path: Path) -> None:
    path, slow = tmp_path / "record", Slow()
    _ask(slow, path)
    verdict = judged(path)
    measured = session(verdict)
    assert (verdict.outcome, verdict.reasons, measured.outages) == (KEPT, (), ())
    assert measured.not_asked == len(unasked(path)) > measured.sent
    assert any(f"{measured.not_asked} requests skipped: {SESSION_BUSY}; requests were up to" in note for note in verdict.notes)
    assert measured.latency_p50 > ANSWER + EVERY, "half of all had to wait for an answer, and then for their own"


def test_a_session_whose_answer_is_later_than_its_timeout_is_out(tmp_path: Path) -> None:
    path, slow = tmp_path / "record", Slow(0.01)

    async def scenario() -> None:
        async with (
            Target(slow.answer) as target,
            asked(path, {"p": spoken(target)}, every=EVERY, timeout=TIMEOUT) as probing,
        ):
            await probing.next(OK, 10)
            slow.seconds = 60.0
            await probing.until(lambda: [result for result in probing.answers(session=True) if result.outcome != OK])
            await probing.until(lambda: [result for result in probing.answers(session=False) if result.outcome != OK])
            slow.seconds = 0.01
            await probing.next(OK, 10)

    asyncio.run(scenario())
    results = series([entry for entry in read(path) if isinstance(entry, Asked)], session=True)
    failed = [result for result in results if result.outcome != OK]
    verdict = judged(path, fault_at=failed[0].due - EVERY)
    (outage,) = session(verdict).outages
    assert outage.first_failure == failed[0].due
    assert outage.last_failure == failed[-1].due
    assert outage.failed == len(failed) <= 3, "the others were not asked, and are not failures"
    assert verdict.outcome == EXCEEDED, "of new connections every one hung, and they are judged as before"
    assert [request for request in unasked(path) if failed[0].due < request.due < failed[0].at]


def test_a_write_that_was_not_asked_was_not_tried(tmp_path: Path) -> None:
    path = tmp_path / "record"

    async def slowly(mode: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(0.2)  # delay the login
        await postgresql(mode, reader, writer)

    async def scenario() -> None:
        async with (
            Target(slowly) as target,
            asked(path, {"p": written(target)}, every=0.05, timeout=TIMEOUT) as probing,
        ):
            await probing.next(OK, 5)

    asyncio.run(scenario())
    entries = list(read(path))
    skipped = unasked(path)
    assert skipped, "while the session was opened"
    rows = [entry.row for entry in entries if isinstance(entry, Asked)]
    table = Timetable("p", session=True, first=0.0, every=0.05, row=(1, 2))
    assert not {table.row_of(request.number) for request in skipped} & set(rows)
    numbers = {entry.number for entry in entries if isinstance(entry, Asked | NotAsked) and entry.session}
    lost = list(unheard(entries, [table], 0.05 * max(numbers)))
    assert lost == [], "what was not asked is heard of"
