"""Runs probes in the test's own event loop and waits for their results."""

from __future__ import annotations

import asyncio
import selectors
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, TypeVar

import pytest

from drkit.availability.drill.probes.client import ProbeClient
from drkit.availability.drill.probes.open_loop import RecordWriter, SeriesRunner, build_timetables
from drkit.availability.drill.record import ProbeResult, Recorder, read_record
from drkit.availability.drill.resolved_scenario import Probe

WAIT_SECONDS = 60.0
TIMEOUT = 0.3
"""For tests in which requests are meant to time out."""
OPEN_LOOP_MARKS = [pytest.mark.alone, pytest.mark.slow]
"""Probes send at a fixed rate. Without the processor time for that rate, their requests pile up until they time out."""

_Result = TypeVar("_Result")


class _IdleClockSelector(selectors.DefaultSelector):
    """Has a clock that advances only while the event loop waits, and never past its next timer."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        started = time.monotonic()
        events = super().select(timeout)
        waited = time.monotonic() - started
        self.now += waited if timeout is None else min(waited, timeout)
        return events


class _PunctualLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._clock = _IdleClockSelector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now


def run_punctually(scenario: Coroutine[Any, Any, _Result]) -> _Result:
    """Run a scenario with real sockets, on a clock by which a busy machine delays no timer."""
    with asyncio.Runner(loop_factory=_PunctualLoop) as runner:
        return runner.run(scenario)


class _LoopRecorder(Recorder):
    """Takes its times from the event loop's clock."""

    def at(self) -> float:
        return round(asyncio.get_running_loop().time() - self.start, 6)


class ProbeRun:
    """Access to the results of running probes."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self.errors: list[BaseException] = []

    def results(self, probe: str | None = None, *, session: bool | None = None) -> list[ProbeResult]:
        """Return the recorded results, ordered by scheduled time."""
        matching = [entry for entry in read_record(self._recorder.path) if isinstance(entry, ProbeResult)]
        matching = [
            result for result in matching if probe in {None, result.probe} and session in {None, result.session}
        ]
        return sorted(matching, key=lambda result: result.due)

    async def until(self, condition: Callable[[], object]) -> None:
        started = time.monotonic()
        while not condition():
            assert not self.errors, self.errors
            assert time.monotonic() < started + WAIT_SECONDS, self.results()[-10:]
            # Each check parses the growing record in the probes' event loop. Back off, or it starves them.
            await asyncio.sleep(max(0.03, (time.monotonic() - started) / 4))

    async def wait_for_outcome(self, outcome: str, count: int = 3) -> list[ProbeResult]:
        """Wait until every series has ``count`` new consecutive results with ``outcome``, and return them."""
        now = self._recorder.at()
        matching: list[ProbeResult] = []

        def all_series_match() -> bool:
            matching.clear()
            series: dict[tuple[str, bool], list[ProbeResult]] = {}
            for result in self.results():
                series.setdefault((result.probe, result.session), []).append(result)
            for results in series.values():
                newest = results[-count:]
                if len(newest) < count or any(result.outcome != outcome or result.due < now for result in newest):
                    return False
                matching.extend(newest)
            return bool(series)

        await self.until(all_series_match)
        return matching


@asynccontextmanager
async def run_probes(
    path: Path,
    kinds: Mapping[str, ProbeClient],
    *,
    every: float = 0.03,
    timeout: float = 20.0,  # noqa: ASYNC109 - applies to each request
    session: bool = True,
) -> AsyncIterator[ProbeRun]:
    """Run probes for the duration of the block.

    Args:
        path: the record file.
        kinds: the probe clients, by probe name.
        every: seconds between requests.
        timeout: seconds before a request fails.
        session: whether to probe over a long-lived connection too.
    """
    recorder = _LoopRecorder(path, asyncio.get_running_loop().time())
    run = ProbeRun(recorder)
    writer = RecordWriter(recorder, run.errors.append)

    probes = {
        name: Probe(name=name, kind="of a test", where=name, every=every, timeout=timeout, window=None, session=session)
        for name in kinds
    }
    specs = [(probes[name], kind.writes) for name, kind in kinds.items()]
    series: Sequence[SeriesRunner] = [
        SeriesRunner(timetable, kinds[timetable.probe], timeout, recorder, writer, run.errors.append, lambda: None)
        for timetable in build_timetables(specs, recorder.at() + 0.01)
    ]

    for runner in series:
        runner.start()
    try:
        yield run
    finally:
        await asyncio.gather(*(runner.stop() for runner in series))
        writer.close()

    assert not run.errors
