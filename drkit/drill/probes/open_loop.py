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
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import KW_ONLY, dataclass
from queue import SimpleQueue
from typing import TYPE_CHECKING

from drkit.common.values import Value
from drkit.drill.probes.client import ProbeClient, ProbeConnection, ProbeReply, RequestFailed, failure_reason
from drkit.drill.record import FAILED, OK, UNKNOWN, ProbeResult, RecordEntry, Recorder, SkippedRequest

if TYPE_CHECKING:
    from drkit.drill.resolved_scenario import Probe


SESSION_ENDED = "session ended"
_RESOLUTION_SECONDS = 1e-6
"""The record stores times to the microsecond."""

_UNRECORDED_REASON = "the prober exited before recording the result"


_BATCH_SECONDS = 0.02
"""Entries are batched, because waking the thread for each one would cost as much as the request."""


class _PendingRequest:
    """A request in flight, which tracks whether it may have taken effect."""

    def __init__(self) -> None:
        self.connection: ProbeConnection | None = None

    @property
    def in_doubt(self) -> bool:
        return self.connection is not None and self.connection.in_doubt


@dataclass(frozen=True)
class Timetable:
    """The schedule of one series. Times are in seconds since the start of the record.

    Attributes:
        session: whether the series uses a long-lived connection.
        first: when the first request is due.
        every: the interval between requests.
        row: the first row number and the increment, if the probe writes.
    """

    probe: str
    _: KW_ONLY
    session: bool
    first: float
    every: float
    row: tuple[int, int] | None = None

    def due(self, number: int) -> float:
        """Return when a request is due."""
        return round(self.first + number * self.every, 6)

    def row_of(self, number: int) -> int | None:
        """Return the row number that a request writes, if any."""
        if self.row is None:
            return None
        first, step = self.row
        return first + number * step

    def count_due(self, at: float) -> int:
        """Return how many requests are due by time ``at``."""
        return max(0, math.floor((at - self.first) / self.every) + 1)


class ProberNotice(Value):
    """A message from the prober to its parent. One of the fields is set."""

    series: tuple[Timetable, ...] = ()
    started: float | None = None
    """The time by which every series had sent a request."""
    broken_tunnel: str = ""


class RecordWriter:
    """A thread that writes entries in order, so that a slow disk delays no request.

    Args:
        on_error: called from the thread if a write fails.
    """

    def __init__(self, recorder: Recorder, on_error: Callable[[OSError], None]) -> None:
        self._recorder = recorder
        self._on_error = on_error
        self._queue: SimpleQueue[tuple[RecordEntry, bool] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="writer")
        self._thread.start()

    def put(self, entry: RecordEntry, *, durably: bool = False) -> None:
        """Queue an entry. With ``durably``, its batch is synced to disk."""
        self._queue.put((entry, durably))

    def close(self) -> None:
        """Wait until all entries are written."""
        self._queue.put(None)
        self._thread.join()

    def _run(self) -> None:
        try:
            while batch := self._next_batch():
                # One fsync covers the whole batch.
                durably = any(needs_sync for _, needs_sync in batch)
                self._recorder.write(*(entry for entry, _ in batch), durably=durably)
        except OSError as error:
            self._on_error(error)

    def _next_batch(self) -> list[tuple[RecordEntry, bool]]:
        """Wait for queued entries and return them. Return an empty list after ``close``."""
        batch: list[tuple[RecordEntry, bool]] = []
        while True:
            if (item := self._queue.get()) is None:
                self._queue.put(None)
                return batch
            if not batch:
                time.sleep(_BATCH_SECONDS)
            batch.append(item)
            if self._queue.empty():
                return batch


class SeriesRunner:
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
        client: ProbeClient,
        timeout: float,
        recorder: Recorder,
        writer: RecordWriter,
        on_error: Callable[[BaseException], None],
        on_started: Callable[[], None],
    ) -> None:
        self._timetable = timetable
        self._client = client
        self._timeout = timeout
        self._recorder = recorder
        self._writer = writer
        self._on_error = on_error
        self._on_started = on_started
        self._loop = asyncio.get_running_loop()
        self._send = self._send_on_session if timetable.session else self._send_on_new_connection
        self._next_number = 0
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._newest: tuple[int, asyncio.Task[None]] | None = None
        self._session_lock = asyncio.Lock()
        self._session: ProbeConnection | None = None

    def start(self) -> None:
        """Schedule the first request."""
        self._timer = self._loop.call_at(self._due_time(0), self._send_due_requests)

    async def stop(self) -> None:
        """Stop sending, and wait until the requests in flight finish or time out."""
        if self._timer is not None:
            self._timer.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        if self._session is not None:
            self._session.close()

    def _due_time(self, number: int) -> float:
        """Return a request's due time on the event loop's monotonic clock."""
        return self._recorder.start + self._timetable.due(number)

    def _send_due_requests(self) -> None:
        # If the event loop was delayed, send all overdue requests now, with their original due times.
        while self._due_time(self._next_number) <= self._loop.time() + _RESOLUTION_SECONDS:
            blocker = self._blocking_request()
            if blocker is None:
                self._newest = self._next_number, self._start_request(self._next_number)
            else:
                due = self._timetable.due(self._next_number)
                self._writer.put(
                    SkippedRequest(self._recorder.at(), self._timetable.probe, self._next_number, due, blocker)
                )
            self._next_number += 1
        self._timer = self._loop.call_at(self._due_time(self._next_number), self._send_due_requests)

    def _start_request(self, number: int) -> asyncio.Task[None]:
        task = self._loop.create_task(self._run_request(number))
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _blocking_request(self) -> int | None:
        """Return the number of the request that occupies the session, unless it has just timed out."""
        if self._newest is None or not self._timetable.session:
            return None
        number, task = self._newest
        timed_out = self._due_time(number) + self._timeout <= self._loop.time() + _RESOLUTION_SECONDS
        return None if timed_out or task.done() else number

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_error(error)

    async def _run_request(self, number: int) -> None:
        sent = self._recorder.at()
        if number == 0:
            self._on_started()
        row = self._timetable.row_of(number)
        outcome = OK
        reason = ""
        reply = None
        pending = _PendingRequest()
        try:
            async with asyncio.timeout_at(self._due_time(number) + self._timeout):
                reply = await self._send(pending, row)
        except (RequestFailed, OSError, EOFError) as error:
            outcome = UNKNOWN if pending.in_doubt else FAILED
            reason = failure_reason(error)
        entry = ProbeResult(
            at=self._recorder.at(),
            probe=self._timetable.probe,
            number=number,
            due=self._timetable.due(number),
            sent=sent,
            outcome=outcome,
            session=self._timetable.session,
            message=reason,
            row=row,
            server="" if reply is None else reply.server,
            timeline=None if reply is None else reply.timeline,
        )
        # The record of an acknowledged write must survive a crash of this machine.
        self._writer.put(entry, durably=row is not None and outcome == OK)

    async def _send_on_new_connection(self, pending: _PendingRequest, row: int | None) -> ProbeReply:
        pending.connection = await self._client.open()
        try:
            return await pending.connection.request(row)
        finally:
            pending.connection.close()

    async def _send_on_session(self, pending: _PendingRequest, row: int | None) -> ProbeReply:
        async with self._session_lock:
            if self._session is not None and self._session.ended:
                self._close_session()
                if not self._client.reconnects:
                    raise RequestFailed(SESSION_ENDED)
            if self._session is None:
                self._session = await self._client.open()
            pending.connection = self._session
            try:
                return await self._session.request(row)
            except BaseException:
                self._close_session()
                raise

    def _close_session(self) -> None:
        if self._session is not None:
            self._session.close()
            self._session = None


def build_timetables(probes: Sequence[tuple[Probe, bool]], start: float) -> list[Timetable]:
    """Return the timetables of all series.

    Start times are staggered within one interval, so that series with equal intervals never send at once. Row numbers
    are unique across all series.

    Args:
        probes: each probe, and whether it writes.
        start: the earliest due time, in seconds since the start of the record.
    """
    series = [
        (probe, session, writes)
        for probe, writes in probes
        for session in ((False, True) if probe.session else (False,))
    ]
    writers = [index for index, (_, _, writes) in enumerate(series) if writes]
    timetables = []
    for index, (probe, session, writes) in enumerate(series):
        first = round(start + probe.every * index / len(series), 6)
        row = (writers.index(index), len(writers)) if writes else None
        timetables.append(Timetable(probe.name, session=session, first=first, every=probe.every, row=row))
    return timetables


def unrecorded_writes(
    entries: Iterable[RecordEntry], series: Sequence[Timetable], until: float
) -> Iterator[ProbeResult]:
    """Yield an entry with unknown outcome for each write that was due but not recorded.

    Without these entries, the judge would report the rows as unexpected.

    Args:
        until: when the prober exited, in seconds since the start of the record.
    """
    writers = {(timetable.probe, timetable.session): timetable for timetable in series if timetable.row is not None}
    recorded: dict[tuple[str, bool], set[int]] = {key: set() for key in writers}
    for entry in entries:
        if isinstance(entry, ProbeResult | SkippedRequest) and (entry.probe, entry.session) in recorded:
            recorded[entry.probe, entry.session].add(entry.number)
    for key, timetable in writers.items():
        for number in range(timetable.count_due(until)):
            if number not in recorded[key]:
                due = timetable.due(number)
                yield ProbeResult(
                    at=until,
                    probe=timetable.probe,
                    number=number,
                    due=due,
                    sent=due,
                    outcome=UNKNOWN,
                    session=timetable.session,
                    message=_UNRECORDED_REASON,
                    row=timetable.row_of(number),
                )
