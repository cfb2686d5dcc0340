"""Opening the sources of one vault: in order, and at most one ahead of its turn.

The exception is a kind that is ``read_in_parallel``, such as the files of nodes: its small sources are read ahead,
several at once.

A source's size is not known in advance, so opening it includes reading its beginning. If the source ends there, it is
*small*: it is closed at once and later shares an archive with others. Otherwise it is *large* and stays open.
"""

from __future__ import annotations

import io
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
from drkit.common.watchdog import Watchdog
from drkit.config.model import Config
from drkit.interfaces.source import Source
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
_MAX_CREDITED_BYTES = 10**9
"""A large source gets more time to finish, but must not be able to buy the whole night with junk."""
T = TypeVar("T")


class SourceReader:
    """The only caller of a source during a backup. Each call has a deadline, and fails with ``SourceFailed``."""

    def __init__(self, source: Source, config: Config) -> None:
        self.watchdog = Watchdog(config.stall_timeout)
        self.details: dict[str, Any] = {}
        """Valid after ``finish``."""
        self._source = source
        self._config = config
        self._resources = ExitStack()
        self._size = 0

    def read_head(self) -> bytes:
        """Open the source. Read to its end, or until it has yielded more than a small source can have."""
        return self._run(self._read_head)

    def _read_head(self) -> bytes:
        with ExitStack() as stack:
            self._stream = stack.enter_context(self._source.open())
            self.watchdog.note_progress()
            head = io.BytesIO()
            poll = select.poll()
            poll.register(self.fileno(), select.POLLIN)
            while head.tell() <= SMALL_SOURCE_BYTES:
                process.pause(0)  # ends on a shutdown or a cancellation
                if poll.poll(_POLL_MILLISECONDS):
                    if not head.write(os.read(self.fileno(), _BLOCK_BYTES)):
                        break
                    self.note_size(head.tell())
            self._resources = stack.pop_all()
        return head.getvalue()

    def note_size(self, size: int) -> None:
        """Record how many bytes of the source have been read. Raise ``SourceFailed`` if they are too many."""
        if size > self._config.max_source_gb * 1e9:
            raise SourceFailed(
                f"stopped after {self._config.max_source_gb:g} GB",
                "if the source really is that large, raise max_source_gb in drkit.yaml",
                final=True,
            )
        self.watchdog.note_progress(max(0, size - self._size))
        self._size = size

    def fileno(self) -> int:
        return self._stream.fileno()

    def finish(self) -> None:
        self.watchdog.seconds = self._config.stall_seconds(min(self._size, _MAX_CREDITED_BYTES))
        self._run(self._stream.finish)
        self.details = self._run(self._stream.details)
        require_valid_details(self._source, self.details)

    def close(self) -> None:
        """Release the source. Data that is complete stays valid even if that fails."""
        try:
            run_isolated(Watchdog(self._config.stall_timeout), self._resources.close)
        except DrkitError:
            self.watchdog.cancel()

    def _run(self, work: Callable[[], T]) -> T:
        try:
            return run_isolated(self.watchdog, work)
        except SourceFailed:
            raise
        except DrkitError as error:  # any other class would count as a failure of the vault
            is_final = error.final or not error.transient  # such as a missing program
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
    started: datetime
    waiting_since: float
    """Monotonic time."""


class PrepareArchive(Protocol):
    """Starts preparing the archive into which a source will go."""

    def __call__(self, source: Source, *, large: bool) -> None: ...


class SourceOpener:
    """Opens sources in a thread. The caller must ``close`` it.

    Args:
        source_locks: one lock for each source name, shared by all vaults.
        prepare: called in that thread as soon as it is known whether a source is large.
    """

    def __init__(
        self,
        sources: Sequence[Source],
        source_locks: Mapping[str, threading.Lock],
        clock: Clock,
        prepare: PrepareArchive,
        config: Config,
    ) -> None:
        self._config = config
        self._reading = WeakValueDictionary[str, SourceReader]()
        self._ahead_pool = ThreadPoolExecutor(PARALLEL_READS, "read ahead")
        self._ahead: dict[int, Future[SmallSource | None]] = {}
        self._next_ahead = 0
        self._sources = sources
        self._source_locks = source_locks
        self._clock = clock
        self._prepare = prepare
        self._pool = ThreadPoolExecutor(1, "open source")
        self._closed = threading.Event()
        self._prefetched: dict[int, Future[SmallSource | LargeSource]] = {}
        self._deferred: set[int] = set()
        """The positions of sources that waited too long and are opened again on their turn."""

    def open(self, position: int) -> SmallSource | LargeSource:
        """Return the prefetched source, or open it now.

        Raises:
            SourceFailed: the source cannot be read.
        """
        self._read_ahead(position)
        if (early := self._ahead.pop(position, None)) and (small := early.result()):
            self._prepare(small.source, large=False)
            return small
        opening = self._prefetched.pop(position, None) or self._pool.submit(self._open, self._sources[position])
        return opening.result()

    def prefetch(self, position: int) -> None:
        """Start opening a source if it exists. Call this repeatedly, so that it is closed if it waits too long."""
        if position >= len(self._sources) or position in self._deferred or self._is_parallel(position):
            return
        if position not in self._prefetched:
            self._prefetched[position] = self._pool.submit(self._open, self._sources[position])
        elif self._has_waited_too_long(self._prefetched[position]):
            self._deferred.add(position)
            self._pool.submit(_close_unused, self._prefetched.pop(position))

    def close(self) -> None:
        """Close a source that was prefetched in vain."""
        self._closed.set()
        for position in (*self._prefetched, *self._ahead):
            if reader := self._reading.get(self._sources[position].name):
                reader.watchdog.cancel()
        self._ahead_pool.shutdown(cancel_futures=True)
        self._pool.shutdown()
        while self._prefetched:
            _close_unused(self._prefetched.popitem()[1])

    def _is_parallel(self, position: int) -> bool:
        return kind_of(self._sources[position]).read_in_parallel

    def _read_ahead(self, position: int) -> None:
        """Start reading the parallel sources from this one on. None is read ahead twice."""
        for later in range(max(position, self._next_ahead), min(position + PARALLEL_READS, len(self._sources))):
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
        return isinstance(opened, LargeSource) and self._clock.monotonic() - opened.waiting_since > MAX_PREFETCH_SECONDS

    def _open(self, source: Source, *, is_ahead: bool = False) -> SmallSource | LargeSource:
        """Open a source as soon as no other vault is reading it.

        k3s takes one snapshot at a time, and two dumps would double a database's load. All vaults process the sources
        in the same order, which prevents deadlocks.
        """
        with ExitStack() as stack:
            stack.enter_context(self._source_locks[source.name])
            started = self._clock.now()
            stream = self._reading[source.name] = stack.enter_context(closing(SourceReader(source, self._config)))
            if self._closed.is_set():
                raise SourceFailed("the source is no longer needed")
            head = stream.read_head()
            large = len(head) > SMALL_SOURCE_BYTES
            if not is_ahead:
                self._prepare(source, large=large)
            if not large:
                stream.finish()
                details = stream.details
                ended = self._clock.now()
                return SmallSource(source=source, content=head, details=details, started=started, ended=ended)
            return LargeSource(
                source=source,
                head=head,
                stream=stream,
                resources=stack.pop_all(),
                started=started,
                waiting_since=self._clock.monotonic(),
            )


def _close_unused(opening: Future[SmallSource | LargeSource]) -> None:
    if opening.exception() is None and isinstance(opened := opening.result(), LargeSource):
        opened.resources.close()
