"""Runs probes in the test's own event loop and waits for their results."""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from drkit.drill.probes.schedule import Series
from drkit.drill.probes.timetable import timetables
from drkit.drill.probes.writer import Writer
from drkit.drill.record import Asked, Recorder, read
from drkit.drill.values import Probe

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping, Sequence
    from pathlib import Path

    from drkit.drill.probes.port import Kind

PATIENCE = 30.0
TIMEOUT = 0.3


class Asking:
    """Access to the results of running probes."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self.trouble: list[BaseException] = []

    def answers(self, probe: str | None = None, *, session: bool | None = None) -> list[Asked]:
        """Return the recorded results, ordered by scheduled time."""
        matching = [entry for entry in read(self._recorder.path) if isinstance(entry, Asked)]
        matching = [result for result in matching if probe in {None, result.probe} and session in {None, result.session}]
        return sorted(matching, key=lambda result: result.due)

    async def until(self, holds: Callable[[], object]) -> None:
        deadline = time.monotonic() + PATIENCE
        while not holds():
            assert not self.trouble, self.trouble
            assert time.monotonic() < deadline, self.answers()[-10:]
            await asyncio.sleep(0.01)

    async def next(self, outcome: str, count: int = 3) -> list[Asked]:
        """Wait until every series has ``count`` new consecutive results with ``outcome``, and return them."""
        now = self._recorder.at()
        matching: list[Asked] = []

        def all_series_match() -> bool:
            matching.clear()
            series: dict[tuple[str, bool], list[Asked]] = {}
            for result in self.answers():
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
async def asked(
    path: Path,
    kinds: Mapping[str, Kind],
    *,
    every: float = 0.03,
    timeout: float = TIMEOUT,  # noqa: ASYNC109 - applies to each request
    session: bool = True,
) -> AsyncIterator[Asking]:
    """Run probes for the duration of the block.

    Args:
        path: the record file.
        kinds: the probe clients, by probe name.
        every: seconds between requests.
        timeout: seconds before a request fails.
        session: whether to probe over a long-lived connection too.
    """
    with Recorder(path, time.monotonic()) as recorder:
        run = Asking(recorder)
        writer = Writer(recorder, run.trouble.append)
        probes = {name: Probe(name, "of a test", name, every, timeout, None, session) for name in kinds}
        specs = [(probes[name], kind.writes) for name, kind in kinds.items()]
        series: Sequence[Series] = [
            Series(timetable, kinds[timetable.probe], timeout, recorder, writer, run.trouble.append, lambda: None)
            for timetable in timetables(specs, recorder.at() + 0.01)
        ]
        for runner in series:
            runner.start()
        try:
            yield run
        finally:
            await asyncio.gather(*(runner.stop() for runner in series))
            writer.close()
        assert not run.trouble
