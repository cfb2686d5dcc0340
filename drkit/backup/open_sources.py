"""Opening the sources of one vault: in order, and at most one ahead of its turn.

A source's size is not known in advance, so opening it includes reading its beginning. If the source ends there, it is
*small*: it is closed at once and later shares an archive with others. Otherwise it is *large* and stays open.
"""

from __future__ import annotations

import io
import os
import select
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Protocol

from drkit.common import process
from drkit.common.clock import Clock
from drkit.common.errors import DrkitError, SourceFailed
from drkit.steps.source import Source, SourceStream
from drkit.vault.vault import STALL_SECONDS

SMALL_SOURCE_BYTES = 8 * 1024**2
"""The size of the largest small source. Transferring it takes about as long as one Borg call does without any data."""
MAX_PREFETCH_SECONDS = 10.0
"""How long a large source that was opened early may wait for its turn.

A dump blocks ALTER TABLE in its database, and a waiting ALTER TABLE blocks all other queries on the table.
"""
_BLOCK_BYTES = 256 * 1024
_POLL_MILLISECONDS = 200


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
    stream: SourceStream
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
    ) -> None:
        self._sources, self._source_locks, self._clock, self._prepare = sources, source_locks, clock, prepare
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
        opening = self._prefetched.pop(position, None) or self._pool.submit(self._open, self._sources[position])
        return opening.result()

    def prefetch(self, position: int) -> None:
        """Start opening a source if it exists. Call this repeatedly, so that it is closed if it waits too long."""
        if position >= len(self._sources) or position in self._deferred:
            return
        if position not in self._prefetched:
            self._prefetched[position] = self._pool.submit(self._open, self._sources[position])
        elif self._has_waited_too_long(self._prefetched[position]):
            self._deferred.add(position)
            self._pool.submit(_close_unused, self._prefetched.pop(position))

    def close(self) -> None:
        """Close a source that was prefetched in vain."""
        self._closed.set()
        self._pool.shutdown()
        while self._prefetched:
            _close_unused(self._prefetched.popitem()[1])

    def _has_waited_too_long(self, opening: Future[SmallSource | LargeSource]) -> bool:
        if not opening.done() or opening.exception() is not None:
            return False
        opened = opening.result()
        return isinstance(opened, LargeSource) and self._clock.monotonic() - opened.waiting_since > MAX_PREFETCH_SECONDS

    def _open(self, source: Source) -> SmallSource | LargeSource:
        """Open a source as soon as no other vault is reading it.

        k3s takes one snapshot at a time, and two dumps would double a database's load. All vaults process the sources
        in the same order, which prevents deadlocks.
        """
        with ExitStack() as stack:
            stack.enter_context(self._source_locks[source.name])
            started = self._clock.now()
            stream = stack.enter_context(source.open())
            head = self._read_head(stream.fileno())
            large = len(head) > SMALL_SOURCE_BYTES
            self._prepare(source, large=large)
            if not large:
                stream.finish()
                details, ended = stream.details(), self._clock.now()
                return SmallSource(source=source, content=head, details=details, started=started, ended=ended)
            return LargeSource(
                source=source,
                head=head,
                stream=stream,
                resources=stack.pop_all(),
                started=started,
                waiting_since=self._clock.monotonic(),
            )

    def _read_head(self, fd: int) -> bytes:
        """Read to the end of the stream, or until it has yielded more than a small source can have."""
        head, last_data_at = io.BytesIO(), time.monotonic()
        poll = select.poll()
        poll.register(fd, select.POLLIN)
        while head.tell() <= SMALL_SOURCE_BYTES:
            if process.is_stopping():
                raise KeyboardInterrupt
            if self._closed.is_set():
                raise SourceFailed("the source is no longer needed")
            if poll.poll(_POLL_MILLISECONDS):
                if not (block := os.read(fd, _BLOCK_BYTES)):
                    break
                head.write(block)
                last_data_at = time.monotonic()
            elif time.monotonic() - last_data_at > STALL_SECONDS:
                raise SourceFailed(f"no data received for {STALL_SECONDS:.0f} s", "test the connection: drkit check")
        return head.getvalue()


def _close_unused(opening: Future[SmallSource | LargeSource]) -> None:
    if opening.exception() is None and isinstance(opened := opening.result(), LargeSource):
        with suppress(DrkitError):
            opened.resources.close()
