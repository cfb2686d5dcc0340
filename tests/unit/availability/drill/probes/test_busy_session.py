"""A session that responds more slowly than the probe interval causes neither a queue nor an outage."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

from drkit.availability.drill.judge.run import judge_record
from drkit.availability.drill.probes.open_loop import Timetable, unrecorded_writes
from drkit.availability.drill.record import (
    OK,
    SESSION_BUSY,
    BeginEntry,
    ProbeResult,
    RecordEntry,
    SkippedRequest,
    read_record,
)
from drkit.availability.drill.resolved_scenario import TCP, Probe
from drkit.availability.drill.verdict import EXCEEDED, PASSED, ProbeSeries, Verdict
from tests.support.drill.fake_servers import Target, postgresql
from tests.support.drill.probe_clients import echo_client, select_series, write_client
from tests.support.drill.probe_runner import OPEN_LOOP_MARKS, run_probes, run_punctually
from tests.support.drill.record_builder import RecordBuilder

pytestmark = OPEN_LOOP_MARKS

EVERY = 0.1
TIMEOUT = 1.5
LATENCY = 0.35


class SlowEcho:
    """An echo server that delays each line.

    Attributes:
        seconds: the delay, or None to leave requests unanswered.
        max_in_flight: the highest number of concurrent requests seen on one connection.
    """

    def __init__(self, seconds: float | None = LATENCY) -> None:
        self.seconds = seconds
        self.max_in_flight = 0

    async def answer(self, _: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while line := await reader.readuntil(b"\n"):
            if self.seconds is None:
                continue
            await asyncio.sleep(self.seconds)
            waiting = bytes(reader._buffer)  # type: ignore[attr-defined]
            self.max_in_flight = max(self.max_in_flight, 1 + waiting.count(b"\n"))
            writer.write(line)
            await writer.drain()


def skipped_requests(path: Path) -> list[SkippedRequest]:
    return [entry for entry in read_record(path) if isinstance(entry, SkippedRequest)]


def judge_requests(path: Path, fault_at: float = 0.5) -> Verdict:
    """Judge the recorded requests in a drill whose fault follows the first response of both series."""
    entries = [entry for entry in read_record(path) if isinstance(entry, ProbeResult | SkippedRequest)]
    results = [entry for entry in entries if isinstance(entry, ProbeResult)]
    fault_at = max(
        fault_at,
        *(min(measured.at for measured in select_series(results, session=is_session)) for is_session in (False, True)),
    )
    until = max(entry.at for entry in entries)
    builder = RecordBuilder(steady=0.3, fault_at=fault_at, duration=until - fault_at - 0.5, after=0.5)
    builder.probes.append(
        Probe(name="p", kind=TCP, where="a port", every=EVERY, timeout=TIMEOUT, window=0.5, session=True)
    )
    drill_entries = [_after_warm_up(entry, fault_at) for entry in builder.entries()]
    return judge_record([*drill_entries, *map(_without_lateness, entries)])


def _after_warm_up(entry: RecordEntry, fault_at: float) -> RecordEntry:
    """Move an entry past the warm-up, so that failures of the first requests do not count."""
    return entry if isinstance(entry, BeginEntry) else replace(entry, at=max(entry.at, fault_at * 0.9))


def _without_lateness(entry: ProbeResult | SkippedRequest) -> RecordEntry:
    """Remove the scheduling delay of the test host from an entry."""
    return replace(entry, sent=entry.due) if isinstance(entry, ProbeResult) else replace(entry, at=entry.due)


def session_series(verdict: Verdict) -> ProbeSeries:
    return next(measured for measured in verdict.series if measured.session)


def _probe_slow_server(slow: SlowEcho, path: Path) -> None:
    """Probe the server until the session has eight responses."""

    async def scenario() -> None:
        async with (
            Target(slow.answer) as target,
            run_probes(path, {"p": echo_client(target)}, every=EVERY) as probe_run,
        ):
            await probe_run.until(lambda: len(probe_run.results(session=True)) >= 8)

    run_punctually(scenario())


def test_slow_session_sends_one_request_at_a_time_and_is_not_an_outage(tmp_path: Path) -> None:
    path = tmp_path / "record"
    slow = SlowEcho()
    _probe_slow_server(slow, path)
    results = select_series([entry for entry in read_record(path) if isinstance(entry, ProbeResult)], session=True)
    skipped = skipped_requests(path)
    assert {result.outcome for result in results} == {OK}, "queued requests would soon have timed out"
    assert slow.max_in_flight == 1
    assert all(earlier.at <= later.sent for earlier, later in pairwise(results)), "requests do not overlap"
    assert all(earlier.sent < later.due for earlier, later in pairwise(results)), "requests are not queued"
    worst = max(result.at - result.sent for result in results)
    assert max(result.at - result.due for result in results) < worst + EVERY, "delays do not accumulate"
    numbers = sorted([result.number for result in results] + [request.number for request in skipped])
    assert numbers == list(range(len(numbers))), "every request is accounted for"
    for skip in skipped:
        blocking = next(sent for sent in results if sent.number == skip.blocked_by)
        assert blocking.due < skip.due <= skip.at <= blocking.at, "the session was waiting for that response"
    assert len(skipped) >= 2 * (len(results) - 1)

    verdict = judge_requests(path)
    measured = session_series(verdict)
    assert (verdict.outcome, verdict.reasons, measured.outages) == (PASSED, (), ())
    assert measured.skipped == len(skipped) > measured.sent
    assert any(
        f"{measured.skipped} requests skipped: {SESSION_BUSY}; requests were up to" in note for note in verdict.notes
    )
    assert measured.latency_p50 > LATENCY + EVERY, "half of the requests waited for the previous response"


def test_session_timeout_is_an_outage(tmp_path: Path) -> None:
    path = tmp_path / "record"
    slow = SlowEcho(0.01)

    async def scenario() -> None:
        async with (
            Target(slow.answer) as target,
            run_probes(path, {"p": echo_client(target)}, every=EVERY, timeout=TIMEOUT) as probe_run,
        ):
            await probe_run.wait_for_outcome(OK, 10)
            slow.seconds = None
            await probe_run.until(
                lambda: [result for result in probe_run.results(session=True) if result.outcome != OK]
            )
            await probe_run.until(
                lambda: [result for result in probe_run.results(session=False) if result.outcome != OK]
            )
            slow.seconds = 0.01
            await probe_run.wait_for_outcome(OK, 10)

    asyncio.run(scenario())
    results = select_series([entry for entry in read_record(path) if isinstance(entry, ProbeResult)], session=True)
    failed = [result for result in results if result.outcome != OK]
    verdict = judge_requests(path, fault_at=failed[0].due - EVERY)
    (outage,) = session_series(verdict).outages
    assert outage.first_failure == failed[0].due
    assert outage.last_failure == failed[-1].due
    assert outage.failed == len(failed) <= 3, "skipped requests are not failures"
    assert verdict.outcome == EXCEEDED, "every request on a new connection timed out"
    assert [request for request in skipped_requests(path) if failed[0].due < request.due < failed[0].at]


def test_skipped_write_does_not_count_as_attempted(tmp_path: Path) -> None:
    path = tmp_path / "record"

    async def respond_slowly(mode: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(0.2)  # delay the login
        await postgresql(mode, reader, writer)

    async def scenario() -> None:
        async with (
            Target(respond_slowly) as target,
            run_probes(path, {"p": write_client(target)}, every=0.05) as probe_run,
        ):
            await probe_run.wait_for_outcome(OK, 5)

    asyncio.run(scenario())
    entries = list(read_record(path))
    skipped = skipped_requests(path)
    assert skipped, "while the session was opened"
    rows = [entry.row for entry in entries if isinstance(entry, ProbeResult)]
    table = Timetable("p", session=True, first=0.0, every=0.05, row=(1, 2))
    assert not {table.row_of(request.number) for request in skipped} & set(rows)
    numbers = {entry.number for entry in entries if isinstance(entry, ProbeResult | SkippedRequest) and entry.session}
    lost = list(unrecorded_writes(entries, [table], 0.05 * max(numbers)))
    assert lost == [], "skipped requests are reported"
