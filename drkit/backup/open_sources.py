"""Open the sources of one vault in order, while a backup stores them. ``store_sources.py`` is the caller.

A source's size is not known in advance, so opening it includes reading its beginning, the *head*. If the source ends
there, it is *small*: it is closed at once and later shares an archive with others. Otherwise it is *large* and stays
open.

To save time, a source may be opened before its turn, in one of two ways:

- *Prefetching*: while a large source is stored, the next source is opened. If that one is large too, and has to wait
  for too long, it is closed, and opened again on its turn.
- *Reading ahead*: the sources of a kind that is ``read_in_parallel``, such as the files of nodes, are read several at
  once. One that turns out to be large is closed, and opened again on its turn.
"""

from __future__ import annotations

import io
import logging
import os
import select
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Protocol, TypeVar
from weakref import WeakValueDictionary

from drkit.backup.descriptor_budget import require_valid_details
from drkit.common import process
from drkit.common.clock import Clock
from drkit.common.errors import DrkitError, SourceFailed
from drkit.common.isolated_work import run_isolated
from drkit.common.stall_timer import StallTimer
from drkit.config.model import Config
from drkit.sources.interfaces.source import Source
from drkit.sources.kinds import kind_of

SMALL_SOURCE_BYTES = 8 * 1024**2
"""The size of the largest small source. Transferring it takes about as long as one Borg call does without any data."""
MAX_PREFETCH_SECONDS = 10.0
"""How long a large source that was opened early may wait for its turn.

A dump blocks ALTER TABLE in its database, and a waiting ALTER TABLE blocks all other queries on the table.
"""
PARALLEL_READS = 16

_BLOCK_BYTES = 256 * 1024
_POLL_MILLISECONDS = 200
_MAX_SOURCE_GB = 2000.0
"""An endless source must not hold up the others."""
_BYTES_PER_GB = 1e9
_MAX_CREDITED_BYTES = 10**9
"""Larger sources get more time in ``finish``, up to this size. Without a cap, junk could delay a backup for hours."""

T = TypeVar("T")
_log = logging.getLogger(__name__)


class SourceReader:
    """The only caller of a source during a backup. Each call has a deadline, and fails with ``SourceFailed``.

    Call ``read_head`` first. From then on, the reader is an ``ArchiveInput``: the vault reads the rest of the source
    from ``fileno``, and calls ``finish`` before it commits the archive.
    """

    def __init__(self, source: Source, config: Config) -> None:
        self.stall_timer = StallTimer(config.stall_timeout)
        self.details: dict[str, Any] = {}
        """Valid after ``finish``."""

        self._source = source
        self._config = config
        self._resources = ExitStack()
        self._size = 0

    def read_head(self) -> bytes:
        """Open the source. Read to its end, or until it has yielded more than a small source can have."""
        return self._run(self._open_and_read_head)

    def _open_and_read_head(self) -> bytes:
        with ExitStack() as stack:
            self._stream = stack.enter_context(self._source.open())
            self.stall_timer.note_progress()

            readable = select.poll()
            readable.register(self.fileno(), select.POLLIN)

            head = io.BytesIO()
            while head.tell() <= SMALL_SOURCE_BYTES:
                process.pause(0)  # raises after a shutdown or a cancellation
                if not readable.poll(_POLL_MILLISECONDS):
                    continue

                block = os.read(self.fileno(), _BLOCK_BYTES)
                if not block:
                    break
                head.write(block)
                self.note_size(head.tell())

            self._resources = stack.pop_all()

        return head.getvalue()

    def note_size(self, size: int) -> None:
        """Record how many bytes of the source have been read so far. Raise ``SourceFailed`` if they are too many."""
        if size > _MAX_SOURCE_GB * _BYTES_PER_GB:
            raise SourceFailed(
                f"stopped after {_MAX_SOURCE_GB:g} GB",
                "find out why its dump does not end",
                final=True,
            )

        self.stall_timer.note_progress(max(0, size - self._size))
        self._size = size

    def fileno(self) -> int:
        return self._stream.fileno()

    def finish(self) -> None:
        """Raise ``SourceFailed`` unless the data is complete, and its details are fit for the descriptor."""
        credited_bytes = min(self._size, _MAX_CREDITED_BYTES)
        self.stall_timer.seconds = self._config.stall_seconds(credited_bytes)
        self._run(self._stream.finish)

        self.details = self._run(self._stream.details)
        require_valid_details(self._source, self.details)

    def close(self) -> None:
        """Release the source. Data that is complete stays valid even if that fails."""
        try:
            run_isolated(StallTimer(self._config.stall_timeout), self._resources.close)
        except DrkitError:
            self.stall_timer.cancel()

    def _run(self, work: Callable[[], T]) -> T:
        try:
            return run_isolated(self.stall_timer, work)
        except SourceFailed:
            raise
        except DrkitError as error:
            # The caller would take any other class of error for a failure of the vault.
            # A final error, such as a missing program, is not retried.
            is_final = error.final or not error.transient
            raise SourceFailed(error.message, error.hint, transient=error.transient, final=is_final) from error


@dataclass(frozen=True, kw_only=True)
class SmallSource:
    """A source that was read completely and closed."""

    source: Source
    content: bytes
    details: dict[str, Any]
    started: datetime
    ended: datetime


@dataclass(frozen=True, kw_only=True)
class LargeSource:
    """An open source, whose ``resources`` must be closed whether or not it is used."""

    source: Source
    head: bytes
    """The bytes that were already read from ``stream``."""
    stream: SourceReader
    resources: ExitStack
    """The stream, and the lock that keeps other vaults from reading the source."""
    started: datetime
    waiting_since: float
    """When the head had been read, in monotonic seconds."""


class PrepareArchive(Protocol):
    """Starts preparing the archive into which a source will go."""

    def __call__(self, source: Source, *, large: bool) -> None: ...


class SourceOpener:
    """Opens sources in a thread. A *position* is an index into ``sources``. The caller must ``close`` the opener.

    Args:
        source_locks: one lock for each source name, shared by all vaults.
        prepare: called as soon as it is known whether a source is large, or on its turn if it was read ahead.
    """

    def __init__(
        self,
        sources: Sequence[Source],
        source_locks: Mapping[str, threading.Lock],
        clock: Clock,
        prepare: PrepareArchive,
        config: Config,
    ) -> None:
        self._sources = sources
        self._source_locks = source_locks
        self._clock = clock
        self._prepare = prepare
        self._config = config

        self._closed = threading.Event()
        self._readers = WeakValueDictionary[str, SourceReader]()
        """The readers by source name, so that ``close`` can cancel them."""

        self._pool = ThreadPoolExecutor(max_workers=1, thread_name_prefix="open source")
        self._prefetched: dict[int, Future[SmallSource | LargeSource]] = {}
        self._deferred: set[int] = set()
        """The positions of sources that waited too long and are opened again on their turn."""

        self._ahead_pool = ThreadPoolExecutor(max_workers=PARALLEL_READS, thread_name_prefix="read ahead")
        self._ahead: dict[int, Future[SmallSource | None]] = {}
        """The sources that are read ahead, by position. The result is None for a large one."""
        self._next_ahead = 0

    def open(self, position: int) -> SmallSource | LargeSource:
        """Return the source if it was opened early, or open it now. Another call opens it again.

        Raises:
            SourceFailed: the source cannot be read.
        """
        self._read_ahead(position)

        if position in self._ahead:
            small = self._ahead.pop(position).result()
            if small is not None:
                self._prepare(small.source, large=False)
                return small

        opening = self._prefetched.pop(position, None)
        if opening is None:
            opening = self._pool.submit(self._open, self._sources[position])
        return opening.result()

    def prefetch(self, position: int) -> None:
        """Start opening a source if it exists. Call this repeatedly, so that it is closed if it waits too long."""
        if position >= len(self._sources) or position in self._deferred or self._is_parallel(position):
            return

        source = self._sources[position]
        if position not in self._prefetched:
            self._prefetched[position] = self._pool.submit(self._open, source)
        elif self._has_waited_too_long(self._prefetched[position]):
            _log.info("closing %s until its turn: it has waited for %g s", source.name, MAX_PREFETCH_SECONDS)
            self._deferred.add(position)
            self._pool.submit(_close_unused, self._prefetched.pop(position))

    def close(self) -> None:
        """Cancel and close the sources that were opened early, and whose turn has not come."""
        self._closed.set()
        for position in (*self._prefetched, *self._ahead):
            if reader := self._readers.get(self._sources[position].name):
                reader.stall_timer.cancel()

        self._ahead_pool.shutdown(cancel_futures=True)
        self._pool.shutdown()

        while self._prefetched:
            _, opening = self._prefetched.popitem()
            _close_unused(opening)

    def _is_parallel(self, position: int) -> bool:
        return kind_of(self._sources[position]).read_in_parallel

    def _read_ahead(self, position: int) -> None:
        """Start reading the parallel sources from this one on. No source is read ahead twice."""
        start = max(position, self._next_ahead)
        end = min(position + PARALLEL_READS, len(self._sources))

        for later in range(start, end):
            if not self._is_parallel(later):
                return
            self._ahead[later] = self._ahead_pool.submit(self._read_if_small, self._sources[later])
            self._next_ahead = later + 1

    def _read_if_small(self, source: Source) -> SmallSource | None:
        opened = self._open(source, is_ahead=True)
        if isinstance(opened, SmallSource):
            return opened

        opened.resources.close()
        return None

    def _has_waited_too_long(self, opening: Future[SmallSource | LargeSource]) -> bool:
        if not opening.done() or opening.exception() is not None:
            return False

        opened = opening.result()
        if isinstance(opened, SmallSource):
            return False  # it is closed already

        return self._clock.monotonic() - opened.waiting_since > MAX_PREFETCH_SECONDS

    def _open(self, source: Source, *, is_ahead: bool = False) -> SmallSource | LargeSource:
        """Open a source as soon as no other vault is reading it.

        k3s takes one snapshot at a time, and two dumps would double a database's load. All vaults process the sources
        in the same order, which prevents deadlocks.
        """
        with ExitStack() as stack:
            stack.enter_context(self._source_locks[source.name])
            started = self._clock.now()

            # Register the reader before the test, so that a concurrent ``close`` either cancels it or is noticed here.
            reader = stack.enter_context(closing(SourceReader(source, self._config)))
            self._readers[source.name] = reader
            if self._closed.is_set():
                raise SourceFailed("the source is no longer needed")

            head = reader.read_head()
            is_large = len(head) > SMALL_SOURCE_BYTES
            if not is_ahead:
                self._prepare(source, large=is_large)

            if is_large:
                return LargeSource(
                    source=source,
                    head=head,
                    stream=reader,
                    resources=stack.pop_all(),
                    started=started,
                    waiting_since=self._clock.monotonic(),
                )

            reader.finish()
            ended = self._clock.now()
            return SmallSource(source=source, content=head, details=reader.details, started=started, ended=ended)


def _close_unused(opening: Future[SmallSource | LargeSource]) -> None:
    if opening.exception() is not None:
        return

    opened = opening.result()
    if isinstance(opened, LargeSource):
        opened.resources.close()
