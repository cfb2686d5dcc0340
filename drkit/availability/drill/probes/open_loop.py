"""Open-loop scheduling: requests are sent and recorded at fixed times, regardless of earlier results.

A probe sends one *series* of requests over new connections, and optionally a second one over a *session*. The series'
``Timetable`` says when each request is *due*. The requests are sent by the *prober*, a child process of the drill. Only
``unrecorded_writes`` runs in the parent, after the prober has died.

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
from typing import TYPE_CHECKING, NamedTuple

from drkit.availability.drill.probes.client import (
    EMPTY_REPLY,
    ProbeClient,
    ProbeConnection,
    ProbeReply,
    RequestFailed,
    failure_kind,
    failure_reason,
)
from drkit.availability.drill.record import FAILED, OK, UNKNOWN, ProbeResult, RecordEntry, Recorder, SkippedRequest
from drkit.common.values import Value

if TYPE_CHECKING:
    from drkit.availability.drill.resolved_scenario import Probe


SESSION_ENDED = "session ended"
_UNRECORDED_REASON = "the prober exited before recording the result"

_RESOLUTION_SECONDS = 1e-6
"""The record stores times to the microsecond."""
_BATCH_SECONDS = 0.02
"""How long the writer collects entries. Waking its thread for each one would cost as much as the request."""


@dataclass(frozen=True)
class Timetable:
    """The schedule of one series. Requests are numbered from 0, and times are seconds since the start of the record.

    Attributes:
        session: whether the series uses a long-lived connection.
        first: when the first request is due.
        every: the interval between requests.
        row: the first row number and the increment: ``(1, 3)`` writes 1, 4, 7 and so on. None if it writes nothing.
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

        first_row, increment = self.row
        return first_row + number * increment

    def count_due(self, at: float) -> int:
        """Return how many requests are due by time ``at``."""
        last_number = math.floor((at - self.first) / self.every)
        return max(0, last_number + 1)


class _Series(NamedTuple):
    probe: Probe
    session: bool
    writes: bool


def build_timetables(probes: Sequence[tuple[Probe, bool]], start: float) -> list[Timetable]:
    """Return the timetables of all series.

    Args:
        probes: each probe, and whether it writes.
        start: the earliest due time, in seconds since the start of the record.
    """
    all_series = []
    for probe, writes in probes:
        all_series.append(_Series(probe, session=False, writes=writes))
        if probe.session:
            all_series.append(_Series(probe, session=True, writes=writes))

    writer_count = sum(series.writes for series in all_series)
    next_first_row = 0

    timetables = []
    for index, (probe, session, writes) in enumerate(all_series):
        # Start times are staggered within one interval, so that series with equal intervals never send at once.
        first = round(start + probe.every * index / len(all_series), 6)

        # The writing series take row numbers in turn, so that each number is unique in the drill.
        row: tuple[int, int] | None = None
        if writes:
            row = (next_first_row, writer_count)
            next_first_row += 1

        timetables.append(Timetable(probe.name, session=session, first=first, every=probe.every, row=row))

    return timetables


class ProberNotice(Value):
    """A message from the prober to its parent. One of the fields is set.

    Attributes:
        series: all timetables, sent before the first request.
        started: the time by which every series had sent a request, in seconds since the start of the record.
        broken_tunnel: the name of a tunnel that the parent should reopen.
    """

    series: tuple[Timetable, ...] = ()
    started: float | None = None
    broken_tunnel: str = ""


class _PendingRequest:
    """A request in flight. It keeps its connection, which knows after a failure whether it may have taken effect."""

    def __init__(self) -> None:
        self.connection: ProbeConnection | None = None

    @property
    def in_doubt(self) -> bool:
        return self.connection is not None and self.connection.in_doubt


class SeriesRunner:
    """The sender of one series of requests. Create it inside the running event loop.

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
        self._timer: asyncio.TimerHandle | None = None
        self._next_number = 0

        self._tasks: set[asyncio.Task[None]] = set()
        self._newest_task: asyncio.Task[None] | None = None
        self._newest_number = 0

        self._send = self._send_on_session if timetable.session else self._send_on_new_connection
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

    def _send_due_requests(self) -> None:
        # If the event loop was delayed, send all overdue requests now, with their original due times.
        while self._has_passed(self._due_time(self._next_number)):
            if self._is_session_busy():
                self._skip_request(self._next_number)
            else:
                self._start_request(self._next_number)
            self._next_number += 1

        self._timer = self._loop.call_at(self._due_time(self._next_number), self._send_due_requests)

    def _due_time(self, number: int) -> float:
        """Return a request's due time on the event loop's monotonic clock."""
        return self._recorder.start + self._timetable.due(number)

    def _has_passed(self, loop_time: float) -> bool:
        return loop_time <= self._loop.time() + _RESOLUTION_SECONDS

    def _is_session_busy(self) -> bool:
        """Return whether the newest request still occupies the session. One that has just timed out does not."""
        if self._newest_task is None or not self._timetable.session:
            return False

        timed_out = self._has_passed(self._due_time(self._newest_number) + self._timeout)
        return not timed_out and not self._newest_task.done()

    def _skip_request(self, number: int) -> None:
        entry = SkippedRequest(
            at=self._recorder.at(),
            probe=self._timetable.probe,
            number=number,
            due=self._timetable.due(number),
            blocked_by=self._newest_number,
        )
        self._writer.put(entry)

    def _start_request(self, number: int) -> None:
        task = self._loop.create_task(self._run_request(number))
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

        self._newest_task = task
        self._newest_number = number

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return

        error = task.exception()
        if error is not None:
            self._on_error(error)

    async def _run_request(self, number: int) -> None:
        sent = self._recorder.at()
        if number == 0:
            self._on_started()

        row = self._timetable.row_of(number)
        pending = _PendingRequest()
        reply = EMPTY_REPLY
        try:
            async with asyncio.timeout_at(self._due_time(number) + self._timeout):
                reply = await self._send(pending, row)
        except (RequestFailed, OSError, EOFError) as error:  # a timeout is an OSError too
            outcome = UNKNOWN if pending.in_doubt else FAILED
            reason = failure_reason(error)  # raises if this machine is the cause, which stops the prober
            failure = failure_kind(error)
        else:
            outcome = OK
            reason = ""
            failure = None

        entry = ProbeResult(
            at=self._recorder.at(),
            probe=self._timetable.probe,
            number=number,
            due=self._timetable.due(number),
            sent=sent,
            outcome=outcome,
            session=self._timetable.session,
            message=reason,
            failure=failure,
            row=row,
            server=reply.server,
            timeline=reply.timeline,
        )

        # The record of an acknowledged write must survive a crash of this machine.
        is_acknowledged_write = row is not None and outcome == OK
        self._writer.put(entry, durably=is_acknowledged_write)

    async def _send_on_new_connection(self, pending: _PendingRequest, row: int | None) -> ProbeReply:
        pending.connection = await self._client.open()
        try:
            return await pending.connection.request(row)
        finally:
            pending.connection.close()

    async def _send_on_session(self, pending: _PendingRequest, row: int | None) -> ProbeReply:
        # A request that has just timed out may not have closed its connection yet. The lock waits for that.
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
            except BaseException:  # includes the cancellation by a timeout
                self._close_session()
                raise

    def _close_session(self) -> None:
        if self._session is not None:
            self._session.close()
            self._session = None


_QueuedEntry = tuple[RecordEntry, bool]
"""An entry, and whether it must be synced to disk."""


class RecordWriter:
    """A thread that writes entries in order, so that a slow disk delays no request.

    Args:
        on_error: called from the thread if a write fails. The thread then ends.
    """

    def __init__(self, recorder: Recorder, on_error: Callable[[OSError], None]) -> None:
        self._recorder = recorder
        self._on_error = on_error
        self._queue: SimpleQueue[_QueuedEntry | None] = SimpleQueue()  # None marks the end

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
                entries = [entry for entry, _ in batch]
                durably = any(needs_sync for _, needs_sync in batch)  # one fsync covers the whole batch
                self._recorder.write(*entries, durably=durably)
        except OSError as error:
            self._on_error(error)

    def _next_batch(self) -> list[_QueuedEntry]:
        """Wait for queued entries and return them. Return an empty list once all are taken after ``close``."""
        batch: list[_QueuedEntry] = []
        while True:
            queued = self._queue.get()
            if queued is None:
                self._queue.put(None)  # the next call must find the end too
                return batch

            if not batch:
                time.sleep(_BATCH_SECONDS)
            batch.append(queued)

            if self._queue.empty():
                return batch


def unrecorded_writes(
    entries: Iterable[RecordEntry], series: Sequence[Timetable], until: float
) -> Iterator[ProbeResult]:
    """Yield an entry with unknown outcome for each write that was due but not recorded.

    A prober that died may have sent these writes. Without the entries, the judge would report their rows as unexpected.

    Args:
        until: when the prober exited, in seconds since the start of the record.
    """
    requests = (entry for entry in entries if isinstance(entry, ProbeResult | SkippedRequest))
    recorded = {(request.probe, request.session, request.number) for request in requests}

    writers = [timetable for timetable in series if timetable.row is not None]
    for timetable in writers:
        for number in range(timetable.count_due(until)):
            if (timetable.probe, timetable.session, number) in recorded:
                continue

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
