"""Open-loop scheduling: requests are sent and recorded at fixed times, regardless of earlier results.

Each request runs in its own task and is canceled ``timeout`` seconds after it was due. So at most ``timeout / every``
requests of a series are in flight, and none waits for another.

A session sends its requests one after another over a single connection. A request that is due while the session is busy
is recorded as skipped. Queueing it would add the wait to all later responses and make a slow target look dead. A
session fails whenever a real client would see an error:

- If the connection breaks, the current request fails and the next one reconnects.
- If the peer closes the connection between requests, the next SQL or TCP request fails with ``session ended``. HTTP and
  DNS clients reconnect transparently (RFC 9110, 9.2.2; RFC 7766, 6.2.3).
- A timeout closes the connection, because a late response would be mistaken for the next one.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from drkit.drill.probes.doors import said
from drkit.drill.probes.port import Failed
from drkit.drill.record import FAILED, OK, UNKNOWN, Asked, NotAsked

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.drill.probes.port import Kind, Line, Reply
    from drkit.drill.probes.timetable import Timetable
    from drkit.drill.probes.writer import Writer
    from drkit.drill.record import Recorder

ENDED = "session ended"
_RESOLUTION = 1e-6
"""The record stores times to the microsecond."""


class _Question:
    """A request in flight, which tracks whether it may have taken effect."""

    def __init__(self) -> None:
        self.line: Line | None = None

    @property
    def in_doubt(self) -> bool:
        return self.line is not None and self.line.in_doubt


class Series:
    """The sender of one series of requests.

    Args:
        timeout: seconds from a request's due time until it fails.
        recorder: used only as a clock.
        on_error: called with a fatal error of the prober itself.
        on_started: called when the first request is sent.
    """

    def __init__(
        self,
        timetable: Timetable,
        kind: Kind,
        timeout: float,
        recorder: Recorder,
        writer: Writer,
        on_trouble: Callable[[BaseException], None],
        on_left: Callable[[], None],
    ) -> None:
        self._timetable, self._kind, self._timeout = timetable, kind, timeout
        self._recorder, self._writer = recorder, writer
        self._on_trouble, self._on_left = on_trouble, on_left
        self._loop = asyncio.get_running_loop()
        self._ask = self._ask_session if timetable.session else self._ask_anew
        self._number = 0
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._newest: tuple[int, asyncio.Task[None]] | None = None
        self._turn = asyncio.Lock()
        self._kept: Line | None = None

    def start(self) -> None:
        """Schedule the first request."""
        self._timer = self._loop.call_at(self._when(0), self._leave)

    async def stop(self) -> None:
        """Stop sending, and wait until the requests in flight finish or time out."""
        if self._timer is not None:
            self._timer.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        if self._kept is not None:
            self._kept.close()

    def _when(self, number: int) -> float:
        """Return a request's due time on the event loop's monotonic clock."""
        return self._recorder.start + self._timetable.due(number)

    def _leave(self) -> None:
        # If the event loop was delayed, send all overdue requests now, with their original due times.
        while self._when(self._number) <= self._loop.time() + _RESOLUTION:
            blocker = self._busy_with()
            if blocker is None:
                self._newest = self._number, self._begin(self._number)
            else:
                due = self._timetable.due(self._number)
                self._writer.put(NotAsked(self._recorder.at(), self._timetable.probe, self._number, due, blocker))
            self._number += 1
        self._timer = self._loop.call_at(self._when(self._number), self._leave)

    def _begin(self, number: int) -> asyncio.Task[None]:
        task = self._loop.create_task(self._question(number))
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _busy_with(self) -> int | None:
        """Return the number of the request that occupies the session, unless it has just timed out."""
        if self._newest is None or not self._timetable.session:
            return None
        number, task = self._newest
        timed_out = self._when(number) + self._timeout <= self._loop.time() + _RESOLUTION
        return None if timed_out or task.done() else number

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_trouble(error)

    async def _question(self, number: int) -> None:
        sent = self._recorder.at()
        if number == 0:
            self._on_left()
        row = self._timetable.row_of(number)
        outcome, reason, reply, pending = OK, "", None, _Question()
        try:
            async with asyncio.timeout_at(self._when(number) + self._timeout):
                reply = await self._ask(pending, row)
        except (Failed, OSError, EOFError) as error:
            outcome, reason = UNKNOWN if pending.in_doubt else FAILED, said(error)
        entry = Asked(
            self._recorder.at(),
            self._timetable.probe,
            number,
            self._timetable.due(number),
            sent,
            outcome,
            self._timetable.session,
            reason,
            row,
            "" if reply is None else reply.server,
            None if reply is None else reply.timeline,
        )
        # The record of an acknowledged write must survive a crash of this machine.
        self._writer.put(entry, durably=row is not None and outcome == OK)

    async def _ask_anew(self, asked: _Question, row: int | None) -> Reply:
        asked.line = await self._kind.open()
        try:
            return await asked.line.ask(row)
        finally:
            asked.line.close()

    async def _ask_session(self, asked: _Question, row: int | None) -> Reply:
        async with self._turn:
            if self._kept is not None and self._kept.ended:
                self._drop()
                if not self._kind.reopens:
                    raise Failed(ENDED)
            if self._kept is None:
                self._kept = await self._kind.open()
            asked.line = self._kept
            try:
                return await self._kept.ask(row)
            except BaseException:
                self._drop()
                raise

    def _drop(self) -> None:
        if self._kept is not None:
            self._kept.close()
            self._kept = None
