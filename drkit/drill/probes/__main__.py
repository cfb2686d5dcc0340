"""The prober process, started by ``drkit.drill.probes.prober`` as ``python -P -m drkit.drill.probes``.

It exchanges JSON lines with its parent. Stdin carries the configuration, then the addresses of reopened tunnels. End of
input stops the prober, which also covers the death of the parent. Stdout carries the timetables, the time by which all
series had started, and the names of broken tunnels.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import resource
import sys
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from drkit.drill.probes import wanted
from drkit.drill.probes.doors import Ways
from drkit.drill.probes.kinds import kind_of
from drkit.drill.probes.port import OwnTrouble
from drkit.drill.probes.schedule import Series
from drkit.drill.probes.timetable import timetables
from drkit.drill.probes.writer import Writer
from drkit.drill.record import Recorder, Used
from drkit.errors import DrkitError
from drkit.masking import mask, register

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.drill.probes.port import Kind
    from drkit.drill.probes.wanted import Order

LARGEST_ORDER = 16 * 1024 * 1024
_READY_SECONDS = 0.2
"""Delay before the first request, so that the event loop is idle by then."""
_USED_SECONDS = 1.0
_GARBAGE = (500, 4, 200)
"""Collect garbage often and in small steps, because a collection delays all requests."""


def _tell(**words: Any) -> None:
    os.write(1, (json.dumps(words, separators=(",", ":")) + "\n").encode())


def _go_first() -> None:
    """Switch to real-time scheduling if permitted. Requests delayed by CPU contention invalidate a run.

    Threads started later inherit the priority. They need it because this thread waits for them to release the GIL.
    """
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1))


def _slept() -> float:
    """Return the seconds spent suspended since boot, which the monotonic clock does not count."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) - time.monotonic()


class _Probing:
    """The runner of all series."""

    def __init__(self, order: Order, recorder: Recorder) -> None:
        self._loop = asyncio.get_running_loop()
        self._recorder = recorder
        self._trouble: asyncio.Future[None] = self._loop.create_future()
        self._ways = Ways(dict(order.ways), lambda tunnel: _tell(broken=tunnel))
        clients = {spec.probe.name: kind_of(spec, self._ways, order.control) for spec in order.askings}
        _go_first()
        self._writer = Writer(recorder, self._fail_from_outside)
        self._series = self._made(order, clients)
        self._missing = len(self._series)
        self._began = (time.process_time(), time.monotonic(), _slept())
        self._timer: asyncio.TimerHandle | None = None

    def _made(self, order: Order, kinds: Mapping[str, Kind]) -> list[Series]:
        probes = {spec.probe.name: spec.probe for spec in order.askings}
        write_flags = [(spec.probe, kinds[spec.probe.name].writes) for spec in order.askings]
        schedule = timetables(write_flags, self._recorder.at() + _READY_SECONDS)
        _tell(series=[vars(timetable) for timetable in schedule])
        return [
            Series(
                timetable,
                kinds[timetable.probe],
                probes[timetable.probe].timeout,
                self._recorder,
                self._writer,
                self._fail,
                self._one_left,
            )
            for timetable in schedule
        ]

    def _one_left(self) -> None:
        self._missing -= 1
        if not self._missing:
            _tell(begun=self._recorder.at())

    def _fail(self, error: BaseException) -> None:
        if not self._trouble.done():
            self._trouble.set_exception(error)

    def _fail_from_outside(self, error: BaseException) -> None:
        self._loop.call_soon_threadsafe(self._fail, error)

    def _say_used(self) -> None:
        cpu, wall, suspended = self._began
        usage = Used(
            self._recorder.at(),
            round(time.process_time() - cpu, 6),
            round(time.monotonic() - wall, 6),
            round(max(0.0, _slept() - suspended), 3),
        )
        self._writer.put(usage)
        self._timer = self._loop.call_later(_USED_SECONDS, self._say_used)

    async def run(self, reader: asyncio.StreamReader) -> None:
        """Send requests until stdin closes or a fatal error occurs."""
        for series in self._series:
            series.start()
        self._timer = self._loop.call_later(_USED_SECONDS, self._say_used)
        listening = asyncio.create_task(self._listen(reader))
        await asyncio.wait((listening, self._trouble), return_when=asyncio.FIRST_COMPLETED)
        if self._timer is not None:
            self._timer.cancel()
        if listening.done():
            listening.result()
        listening.cancel()
        await asyncio.gather(*(series.stop() for series in self._series))

    async def _listen(self, reader: asyncio.StreamReader) -> None:
        while line := await reader.readline():
            message = json.loads(line)
            address = message["begins"]
            self._ways.now[message["way"]] = None if address is None else (address[0], address[1])

    def finish(self) -> None:
        """Flush the record and raise the fatal error, if there was one."""
        self._writer.close()
        if self._trouble.done():
            self._trouble.result()
        self._trouble.cancel()


async def _main() -> None:
    reader = asyncio.StreamReader(limit=LARGEST_ORDER)
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    config = wanted.from_json(json.loads(await reader.readline()))
    for secret in wanted.registered(config):
        register(secret)
    with Recorder(config.record, config.start) as recorder:
        runner = _Probing(config, recorder)
        gc.collect()
        gc.freeze()
        gc.set_threshold(*_GARBAGE)
        try:
            await runner.run(reader)
        finally:
            runner.finish()


def main() -> int:
    """Run the prober. Return 0 after a clean stop, or 1 with the reason on stderr."""
    # Each pending request holds a file descriptor. If all targets hang, there are thousands.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    try:
        asyncio.run(_main())
    except (OwnTrouble, DrkitError, OSError, ValueError) as error:
        print(mask(str(error)), file=sys.stderr)  # noqa: T201 - read by the parent
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
