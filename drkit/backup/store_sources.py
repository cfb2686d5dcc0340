"""Sequential storing of sources in one vault, with retries.

Borg allows one writer. To hide start-up time, the next source and its Borg process start while one is being stored.
"""

from __future__ import annotations

import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

from drkit.backup.prepare_vaults import missing_repository_error
from drkit.common import process
from drkit.common.clock import format_timestamp
from drkit.common.errors import (
    DrkitError,
    NoRepository,
    PreflightFailed,
    SourceFailed,
    SourceInterrupted,
    VaultConnectionLost,
    VaultFull,
)
from drkit.common.text_format import first_lines, join_truncated
from drkit.points import archive_names
from drkit.points.descriptor import FAILED, OK, PARTIAL, SourceEntry

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from concurrent.futures import Future
    from contextlib import AbstractContextManager
    from threading import Lock

    from drkit.backup.sources.source import Source, SourceStream
    from drkit.common.clock import Clock
    from drkit.common.progress import Reporter
    from drkit.common.source_details import SourceDetails
    from drkit.vault.vault import Vault


RETRY_DELAYS = (1.0, 2.0, 4.0, 8.0, 15.0)
"""Seconds to wait before each retry after a transient error, such as PostgreSQL's crash recovery."""
MAX_PREFETCH_SECONDS = 10.0
"""How long a source that was started early may wait for its turn.

A dump blocks ALTER TABLE in its database, and a waiting ALTER TABLE blocks all other queries on the table.
"""
CLOCK_TOLERANCE_SECONDS = 120
_PREPARE_AHEAD = 2
"""How many archives to prepare while one is stored. Small sources finish faster than Borg starts."""
_MAX_SHOWN = 3
_SOURCE_ERRORS = (SourceFailed, PreflightFailed, VaultConnectionLost)
"""Failures that concern one source; after any other error the vault is not tried again in this run."""


class VaultWriter:
    """The writer for one vault. Call ``store_all`` once; the attributes then describe the outcome."""

    def __init__(
        self,
        vault: Vault,
        cluster: str,
        point: str,
        sources: Sequence[Source],
        source_locks: Mapping[str, Lock],
        clock: Clock,
        reporter: Reporter,
    ) -> None:
        self.vault = vault
        self.archives: list[str] = []
        """The archives stored so far, which an interrupted run removes."""
        self.vault_error: DrkitError | None = None
        """The error that made the vault unusable for this run."""
        self.error_to_report: DrkitError | None = None
        """The error that failed all remaining sources. The run reports it once."""
        self.attempted = 0
        self.transient = True
        """Whether all errors so far were transient."""
        self.warnings: list[str] = []
        self._cluster, self._point, self._sources, self._source_locks = cluster, point, sources, source_locks
        self._clock, self._reporter = clock, reporter
        self._preparer = ThreadPoolExecutor(1, f"prepare {vault.name}")
        self._preparing: list[Future[None]] = []
        self._opener = ThreadPoolExecutor(1, f"open for {vault.name}")
        self._opening: dict[int, Future[_OpenSource]] = {}
        self._deferred: set[int] = set()
        """The positions of sources that waited too long and are restarted on their turn."""

    @property
    def full(self) -> bool:
        return isinstance(self.vault_error, VaultFull)

    @property
    def unusable(self) -> bool:
        """Whether the vault itself failed on the first source."""
        return self.vault_error is not None and not self.full and self.attempted == 1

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
                self.attempted += 1
                entries.append(self._store_with_retries(position))
                if self.vault_error is not None:
                    break
        finally:
            self._opener.shutdown()
            for unused in self._opening.values():
                _close_unused(unused)
            self.close()
        entries += [
            self.report_failure(source, self.vault_error, "")
            for source in self._sources[len(entries) :]
            if self.vault_error
        ]
        return entries

    def _prefetch(self, position: int) -> None:
        """Start the next source. Called once data is flowing, so that the current source is not delayed."""
        self._defer_if_stale(position + 1)
        if position + 1 not in self._deferred:
            self._open(position + 1)
        self._prepare(position + 1 + _PREPARE_AHEAD)

    def _defer_if_stale(self, position: int) -> None:
        opening = self._opening.get(position)
        if opening is None or not opening.done() or opening.exception() is not None:
            return
        if self._clock.monotonic() - opening.result().opened_at > MAX_PREFETCH_SECONDS:
            self._deferred.add(position)
            self._opener.submit(_close_unused, self._opening.pop(position))

    def _open(self, position: int) -> None:
        if position < len(self._sources) and position not in self._opening:
            self._opening[position] = self._opener.submit(self._start_source, self._sources[position])

    def _start_source(self, source: Source) -> _OpenSource:
        """Open a source as soon as no other vault is reading it.

        k3s takes one snapshot at a time, and two dumps would double a database's load. All vaults process the sources
        in the same order, which prevents deadlocks.
        """
        lock = self._source_locks[source.name]
        lock.acquire()
        try:
            context = source.open()
            return _OpenSource(context, context.__enter__(), lock, self._clock.monotonic())
        except BaseException:
            lock.release()
            raise

    def _prepare(self, count: int) -> None:
        self._preparing += [
            self._preparer.submit(self._prepare_one, source) for source in self._sources[len(self._preparing) : count]
        ]

    def report_failure(self, source: Source, error: DrkitError, started: str) -> SourceEntry:
        """Warn the user of a failed source and return its descriptor entry."""
        self.transient = self.transient and error.transient
        if error is self.vault_error or not started:
            self.error_to_report = error
        elif not process.is_stopping():
            self._reporter.warn(f"{self._label(source)}: {error.message_with_hint}")
        return SourceEntry(
            name=source.name,
            kind=source.kind,
            vault=self.vault.name,
            status=FAILED,
            started=started,
            ended=format_timestamp(self._clock.now()),
            error=error.message,
        )

    def _label(self, source: Source) -> str:
        return f"{source.name} in vault {self.vault.name}" if len(source.vaults) > 1 else source.name

    def _archive_name(self, source: Source) -> str:
        return str(archive_names.ArchiveName(self._cluster, self._point, archive_names.slug(source.name)))

    def _prepare_one(self, source: Source) -> None:
        with suppress(DrkitError, KeyboardInterrupt):  # store() runs into the same error and reports it
            self.vault.prepare(self._archive_name(source), file_name=source.file_name)

    def _store_with_retries(self, position: int) -> SourceEntry:
        """Store one source, and set ``vault_error`` if the vault should not be tried again in this run."""
        source, opening = self._sources[position], self._opening.pop(position)
        started = format_timestamp(self._clock.now())
        try:
            for attempt in range(len(RETRY_DELAYS) + 1):
                try:
                    opened = self._start_source(source) if attempt else opening.result()
                    return self._store_once(position, opened, started)
                except SourceInterrupted as error:
                    if attempt == len(RETRY_DELAYS):
                        raise
                    self._reporter.note(f"{self._label(source)}: {error.message}; retrying")
                process.pause(RETRY_DELAYS[attempt])
        except NoRepository as error:
            self.vault_error = missing_repository_error(self.vault, error)
            return self.report_failure(source, self.vault_error, started)
        except DrkitError as error:
            if not isinstance(error, _SOURCE_ERRORS):
                self.vault_error = error
            return self.report_failure(source, error, started)
        except Exception as error:  # noqa: BLE001 - a defect in one source must not keep the others from being saved
            self._reporter.warn("".join(traceback.format_exception(error)))
            return self.report_failure(source, SourceFailed(f"unexpected: {error!r}"), started)
        raise AssertionError  # the loop returns or raises

    def _store_once(self, position: int, opened: _OpenSource, started: str) -> SourceEntry:
        source = self._sources[position]
        name = self._archive_name(source)

        def progress(count: int) -> None:
            self._prefetch(position)
            task.update(count)

        with opened as stream, self._reporter.task(self._label(source)) as task:
            stored = self.vault.store(name, stream, file_name=source.file_name, progress=progress)
            self.archives.append(name)
            details = cast("SourceDetails", stream.details())
        self._report_warnings(source, details)
        error = _describe_unreadable(details)
        if error:
            self._reporter.warn(f"{self._label(source)}: {error}")
        return SourceEntry(
            name=source.name,
            kind=source.kind,
            vault=self.vault.name,
            status=PARTIAL if error else OK,
            archive=name,
            archive_id=stored.archive.archive_id,
            file=source.file_name,
            size=stored.size,
            sha256=stored.sha256,
            added=stored.added,
            started=started,
            ended=format_timestamp(self._clock.now()),
            error=error,
            details=details,
        )

    def _report_warnings(self, source: Source, details: SourceDetails) -> None:
        warnings = list(details.get("warnings", ()))
        offset = details.get("clock_offset_seconds")
        if isinstance(offset, int) and abs(offset) > CLOCK_TOLERANCE_SECONDS:
            warnings.append(f"the clock of {source.name}'s server and this machine's differ by {abs(offset)} s")
        for text in warnings:
            self.warnings.append(text)
            self._reporter.warn(text)


def _describe_unreadable(details: SourceDetails) -> str:
    """Return the error message of a partial source, or an empty string for a complete one."""
    unreadable: Mapping[str, str] = details.get("unreadable") or {}
    by_reason: dict[str, list[str]] = {}
    for name, reason in sorted(unreadable.items()):
        by_reason.setdefault(reason, []).append(name)
    reasons = [f"{join_truncated(items, _MAX_SHOWN)}: {reason}" for reason, items in by_reason.items()]
    return f"some items could not be read: {'; '.join(first_lines(reasons, _MAX_SHOWN))}" if reasons else ""


@dataclass
class _OpenSource:
    """A started source, which must be closed whether or not it is used."""

    context: AbstractContextManager[SourceStream]
    stream: SourceStream
    lock: Lock
    opened_at: float
    """Monotonic time."""

    def __enter__(self) -> SourceStream:
        return self.stream

    def __exit__(self, *_: object) -> None:
        try:
            self.context.__exit__(None, None, None)
        finally:
            self.lock.release()


def _close_unused(opening: Future[_OpenSource]) -> None:
    with suppress(DrkitError), opening.result():
        pass
