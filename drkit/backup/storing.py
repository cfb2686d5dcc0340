"""Sequential storing of sources in one vault, with retries.

Borg allows one writer. To hide start-up time, the next source and its Borg process start while one is being stored.
"""

from __future__ import annotations

import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit import process
from drkit.backup.opening import gone
from drkit.clock import to_text
from drkit.errors import ConnectionCut, DrkitError, NoRepository, PreflightFailed, SourceFailed, StartAgain, VaultFull
from drkit.observe.text import few, first_lines
from drkit.points import descriptor as descriptors
from drkit.points import names
from drkit.points.descriptor import SourceEntry

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from concurrent.futures import Future
    from contextlib import AbstractContextManager
    from threading import Lock

    from drkit.clock import Clock
    from drkit.observe.progress import Reporter
    from drkit.sources.port import Source, SourceStream
    from drkit.vault.port import Vault

PAUSES = (1.0, 2.0, 4.0, 8.0, 15.0)
"""Seconds to wait before each retry after a transient error, such as PostgreSQL's crash recovery."""
AHEAD_SECONDS = 10.0
"""How long a source that was started early may wait for its turn.

A dump blocks ALTER TABLE in its database, and a waiting ALTER TABLE blocks all other queries on the table.
"""
CLOCK_TOLERANCE_SECONDS = 120
_PREPARED = 2
"""How many archives to prepare while one is stored. Small sources finish faster than Borg starts."""
_NAMED = 3
_PASSED_OVER = (SourceFailed, PreflightFailed, ConnectionCut)
"""Failures that concern one source; after any other error the vault is not tried again in this run."""


class Storing:
    """The writer for one vault. Call ``store_all`` once; the attributes then describe the outcome."""

    def __init__(
        self,
        vault: Vault,
        cluster: str,
        point: str,
        sources: Sequence[Source],
        turns: Mapping[str, Lock],
        clock: Clock,
        reporter: Reporter,
    ) -> None:
        self.vault = vault
        self.archives: list[str] = []
        """The archives stored so far, for a rollback."""
        self.fatal: DrkitError | None = None
        """The error that made the vault unusable for this run."""
        self.tried = 0
        self.passes = True
        """Whether all errors so far were transient."""
        self.warnings: list[str] = []
        self._cluster, self._point, self._sources, self._turns = cluster, point, sources, turns
        self._clock, self._reporter = clock, reporter
        self._preparer = ThreadPoolExecutor(1, f"prepare {vault.name}")
        self._preparing: list[Future[None]] = []
        self._opener = ThreadPoolExecutor(1, f"open for {vault.name}")
        self._opening: dict[int, Future[_Opened]] = {}
        self._held_back: set[int] = set()
        """The positions of sources that waited too long and are restarted on their turn."""

    @property
    def full(self) -> bool:
        return isinstance(self.fatal, VaultFull)

    @property
    def unusable(self) -> bool:
        """Whether the vault itself failed on the first source."""
        return self.fatal is not None and not self.full and self.tried == 1

    def prepare_first(self) -> None:
        """Start preparing the first archive in the background."""
        self._prepare(1)

    def close(self) -> None:
        """Discard prepared archives that were not used."""
        self._preparer.shutdown(cancel_futures=True)
        self.vault.drop_prepared()

    def store_all(self) -> list[SourceEntry]:
        """Store all sources and return an entry for each, whether stored or failed."""
        entries: list[SourceEntry] = []
        try:
            for position in range(len(self._sources)):
                self._open(position)
                self._prepare(position + 1)
                self._preparing[position].result()
                self.tried += 1
                entries.append(self._store(position))
                if self.fatal is not None:
                    break
        finally:
            self._opener.shutdown()
            for unused in self._opening.values():
                _close_unused(unused)
            self.close()
        entries += [self.failure(source, self.fatal, "") for source in self._sources[len(entries) :] if self.fatal]
        return entries

    def _look_ahead(self, position: int) -> None:
        """Start the next source. Called once data is flowing, so that the current source is not delayed."""
        self._hold_back(position + 1)
        if position + 1 not in self._held_back:
            self._open(position + 1)
        self._prepare(position + 1 + _PREPARED)

    def _hold_back(self, position: int) -> None:
        opening = self._opening.get(position)
        if opening is None or not opening.done() or opening.exception() is not None:
            return
        if self._clock.monotonic() - opening.result().since > AHEAD_SECONDS:
            self._held_back.add(position)
            self._opener.submit(_close_unused, self._opening.pop(position))

    def _open(self, position: int) -> None:
        if position < len(self._sources) and position not in self._opening:
            self._opening[position] = self._opener.submit(self._begin, self._sources[position])

    def _begin(self, source: Source) -> _Opened:
        """Open a source as soon as no other vault is reading it.

        k3s takes one snapshot at a time, and two dumps would double a database's load. All vaults process the sources
        in the same order, which prevents deadlocks.
        """
        lock = self._turns[source.name]
        lock.acquire()
        try:
            context = source.open()
            return _Opened(context, context.__enter__(), lock, self._clock.monotonic())
        except BaseException:
            lock.release()
            raise

    def _prepare(self, upto: int) -> None:
        self._preparing += [
            self._preparer.submit(self._prepare_one, source) for source in self._sources[len(self._preparing) : upto]
        ]

    def failure(self, source: Source, error: DrkitError, started: str) -> SourceEntry:
        """Warn the user of a failed source and return its descriptor entry."""
        self.passes = self.passes and error.passes
        hint = f" ({error.hint})" if error.hint else ""
        if not process.ending():
            self._reporter.warn(f"{self._called(source)}: {error.message}{hint}")
        return SourceEntry(
            name=source.name,
            kind=source.kind,
            vault=self.vault.name,
            status=descriptors.FAILED,
            started=started,
            ended=to_text(self._clock.now()),
            error=error.message,
        )

    def _called(self, source: Source) -> str:
        return f"{source.name} in vault {self.vault.name}" if len(source.vaults) > 1 else source.name

    def _archive(self, source: Source) -> str:
        return str(names.ArchiveName(self._cluster, self._point, names.slug(source.name)))

    def _prepare_one(self, source: Source) -> None:
        with suppress(DrkitError, KeyboardInterrupt):  # store() runs into the same error and reports it
            self.vault.prepare(self._archive(source), file_name=source.file_name)

    def _store(self, position: int) -> SourceEntry:
        """Store one source, and set ``fatal`` if the vault should not be tried again in this run."""
        source, opening = self._sources[position], self._opening.pop(position)
        started = to_text(self._clock.now())
        try:
            for attempt in range(len(PAUSES) + 1):
                try:
                    opened = self._begin(source) if attempt else opening.result()
                    return self._stored(position, opened, started)
                except StartAgain as error:
                    if attempt == len(PAUSES):
                        raise
                    self._reporter.note(f"{self._called(source)}: {error.message}; retrying")
                process.pause(PAUSES[attempt])
        except NoRepository as error:
            self.fatal = gone(self.vault, error)
            return self.failure(source, self.fatal, started)
        except DrkitError as error:
            if not isinstance(error, _PASSED_OVER):
                self.fatal = error
            return self.failure(source, error, started)
        except Exception as error:  # noqa: BLE001 - a defect in one source must not keep the others from being saved
            self._reporter.warn("".join(traceback.format_exception(error)))
            return self.failure(source, SourceFailed(f"unexpected: {error!r}"), started)
        raise AssertionError  # the loop returns or raises

    def _stored(self, position: int, opened: _Opened, started: str) -> SourceEntry:
        source = self._sources[position]
        name = self._archive(source)

        def progress(count: int) -> None:
            self._look_ahead(position)
            task.update(count)

        with opened as stream, self._reporter.task(self._called(source)) as task:
            stored = self.vault.store(name, stream, file_name=source.file_name, progress=progress)
            self.archives.append(name)
            details = stream.details()
        self._tell(source, details)
        error = _what_lacks(details)
        if error:
            self._reporter.warn(f"{self._called(source)}: {error}")
        return SourceEntry(
            name=source.name,
            kind=source.kind,
            vault=self.vault.name,
            status=descriptors.PARTIAL if error else descriptors.OK,
            archive=name,
            archive_id=stored.archive.archive_id,
            file=source.file_name,
            size=stored.size,
            sha256=stored.sha256,
            added=stored.added,
            started=started,
            ended=to_text(self._clock.now()),
            error=error,
            details=details,
        )

    def _tell(self, source: Source, details: Mapping[str, Any]) -> None:
        warnings = list(details.get("warnings", ()))
        offset = details.get("clock_offset_seconds")
        if isinstance(offset, int) and abs(offset) > CLOCK_TOLERANCE_SECONDS:
            warnings.append(f"the clock of {source.name}'s server and this machine's differ by {abs(offset)} s")
        for text in warnings:
            self.warnings.append(text)
            self._reporter.warn(text)


def _what_lacks(details: Mapping[str, Any]) -> str:
    """Return the error message of a partial source, or an empty string for a complete one."""
    unreadable: Mapping[str, str] = details.get("lacking") or {}
    by_reason: dict[str, list[str]] = {}
    for name, reason in sorted(unreadable.items()):
        by_reason.setdefault(reason, []).append(name)
    reasons = [f"{few(items, _NAMED)}: {reason}" for reason, items in by_reason.items()]
    return f"some items could not be read: {'; '.join(first_lines(reasons, _NAMED))}" if reasons else ""


@dataclass
class _Opened:
    """A started source, which must be closed whether or not it is used."""

    context: AbstractContextManager[SourceStream]
    stream: SourceStream
    turn: Lock
    since: float
    """Monotonic time."""

    def __enter__(self) -> SourceStream:
        return self.stream

    def __exit__(self, *_: object) -> None:
        try:
            self.context.__exit__(None, None, None)
        finally:
            self.turn.release()


def _close_unused(opening: Future[_Opened]) -> None:
    with suppress(DrkitError), opening.result():
        pass
