"""Storing the sources of one vault, with retries.

Borg allows one writer, and each call costs about a second. A large source is streamed into its own archive, while the
next source is being opened. Small sources are collected in memory and stored as the files of a shared archive.

What happens if a source, such as a database dump, is interrupted:

- Its data is never kept. ``SourceStream.finish`` raises an error unless the data is complete, and both a small source
  and the archive of a large one are accepted only after that call. If drkit itself dies, Borg discards the archive.
- The source is read again from its start, as often as ``drkit.backup.source_retries`` allows for the error.
- After the last attempt, the source's entry has the status ``FAILED``, and the others continue.
  That includes a source that makes no progress, and one that does not fit into the vault.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from datetime import datetime
from functools import partial
from threading import Lock
from typing import Any

from drkit.backup.open_sources import LargeSource, SmallSource, SourceOpener
from drkit.backup.source_retries import source_backoff
from drkit.common import process
from drkit.common.clock import Clock
from drkit.common.errors import (
    DrkitError,
    NoRepository,
    PreflightFailed,
    SourceFailed,
    VaultConnectionLost,
    VaultFull,
    VaultUnreachable,
)
from drkit.common.phases import Phase
from drkit.common.progress import Reporter, Task, unexpected_error
from drkit.common.retries import Backoff, retry
from drkit.common.text_format import first_lines, join_truncated, shorten
from drkit.config.model import Config
from drkit.sources.interfaces.linked_source import TransferredSource
from drkit.sources.interfaces.source import Details, DispensableSource, Source
from drkit.sources.kinds import kind_of, plain_name
from drkit.vault.base import StoredFiles, Vault
from drkit.vault.local_state import missing_repository_error
from drkit.vault.points import archive_names
from drkit.vault.points.descriptor import DESCRIPTOR_FILE, FAILED, OK, PARTIAL, SourceEntry
from drkit.vault.points.missing_archives import recorded_archives

SHARED_ARCHIVE_BYTES = 16 * 1024**2
"""The small sources in memory are stored once they reach this size."""
_MAX_SHOWN = 3
_MAX_WARNINGS = 50
_SOURCE_ERRORS = (SourceFailed, PreflightFailed, VaultConnectionLost, VaultFull)
"""Failures that concern one source. After any other ``DrkitError``, the vault is not tried again in this run.

A lost connection can be opened again, and a smaller source may still fit into a full vault. But if a shared archive
cannot be stored, the vault is given up whatever the error.
"""

_log = logging.getLogger(__name__)


class VaultWriter:
    """The writer for one vault. Pass each of its sources to ``store``; ``entries`` then describes the outcome.

    Call ``close`` after the point is sealed, because the writer also prepares the archive of the descriptor.

    Attributes:
        archives: the names of the archives stored so far, which an interrupted run removes.
        warnings: those of the stored sources, for the descriptor.
        attempted: whether ``store`` was called. It is not called if the vault could not be prepared.
        vault_error: the error that made the vault unusable for this run.
        error_to_report: the error that failed all remaining sources. The run reports it once.
        phase: the caller enters it around the calls of ``store``.
        errors: why each failed source has failed, by name.
    """

    def __init__(
        self,
        vault: Vault,
        point: str,
        sources: Sequence[Source],
        source_locks: Mapping[str, Lock],
        clock: Clock,
        reporter: Reporter,
        *,
        config: Config,
    ) -> None:
        self.vault = vault
        self.archives: list[str] = []
        self.warnings: list[str] = []
        self.attempted = False
        self.vault_error: DrkitError | None = None
        self.error_to_report: DrkitError | None = None
        self.errors: dict[str, DrkitError] = {}

        self._cluster = archive_names.slug(config.cluster.name)
        self._point = point
        self._sources = sources
        self._clock = clock
        self._reporter = reporter
        self.phase = Phase(reporter, f"backing up to vault {vault.name}", len(sources))
        self._create_opener = partial(
            SourceOpener, source_locks=source_locks, clock=clock, prepare=self._prepare, config=config
        )

        self._entries: dict[str, SourceEntry] = {}
        self._unstored: list[SmallSource] = []
        self._shared_number = 1
        """The number in the name of the next shared archive."""
        self._previous_has_failed = False
        """Whether a source has used up its retries since the last success. The next one then gets fewer."""
        self._maybe_committed: set[str] = set()
        """The archives whose connection was lost, perhaps only after the commit."""

    @property
    def vault_is_full(self) -> bool:
        return isinstance(self.vault_error, VaultFull)

    @property
    def ran_out_of_space(self) -> bool:
        """Whether the next run has to remove unsealed archives, or Borg's checkpoints."""
        return any(isinstance(error, VaultFull) for error in self.errors.values())

    @property
    def unusable(self) -> bool:
        """Whether the vault itself failed before it had stored anything."""
        return self.vault_error is not None and not self.vault_is_full and not self.archives

    def prepare_first(self) -> None:
        """Start preparing the first source's archive, assuming that it is large unless it was small last time."""
        recorded = recorded_archives(self.vault, self._cluster).read().archives
        names = [name for name in map(archive_names.parse_archive_name, recorded) if name]
        last_point = max((name.point for name in names), default=None)
        last_parts = {name.part for name in names if name.point == last_point}

        first = self._sources[0]
        had_own_archive = archive_names.slug(first.name) in last_parts
        self._prepare(first, large=last_point is None or had_own_archive)

    def close(self) -> None:
        """Discard prepared archives that were not used."""
        self.vault.drop_prepared()

    def store(self, sources: Sequence[Source]) -> None:
        """Read the next sources, in the order that the writer was given. The small ones are stored with the last."""
        self.attempted = True

        with closing(self._create_opener(sources)) as opener:
            for position, source in enumerate(sources):
                if self.vault_error is not None:
                    return

                self._back_up_with_retries(source, partial(self._back_up, source, opener, position))

                is_last = source.name == self._sources[-1].name
                if is_last and self._unstored and self.vault_error is None:
                    self._prepare_descriptor()

                unstored_bytes = sum(len(small.content) for small in self._unstored)
                if is_last or unstored_bytes >= SHARED_ARCHIVE_BYTES:
                    self._store_small_sources()

    def entries(self) -> list[SourceEntry]:
        """Return an entry for each source, stored or failed, unless ``_reason_to_omit`` applies."""
        if self.vault_error is not None:
            self.close()
            for source in self._sources:
                if source.name not in self._entries:
                    self._entries[source.name] = self.report_failure(source, self.vault_error)

        return [self._entries[source.name] for source in self._sources if source.name in self._entries]

    # One source

    def _back_up_with_retries(self, source: Source, back_up: Callable[[Task], None]) -> None:
        """Store a large source, keep a small one for later, or record the failure."""
        label = self._label(source)
        plain_label = plain_name(source.name) + label.removeprefix(source.name)
        started = self._clock.now()

        def note(message: str) -> None:
            self._reporter.note(f"{label}: {message}")

        try:
            with self.phase.step(label, f"back up {plain_label}") as task:
                retry(partial(back_up, task), partial(self._backoff_for, source), report=note)
        except _SOURCE_ERRORS as error:
            self._give_up_source(source, error, started)
        except DrkitError as error:
            vault_error = self._give_up_vault(error)
            self._entries[source.name] = self.report_failure(source, vault_error, started)
        except Exception as error:  # noqa: BLE001 - a defect must not keep the other sources from being saved
            self._entries[source.name] = self.report_failure(source, unexpected_error(error), started)
        else:
            self._previous_has_failed = False

    def _backoff_for(self, source: Source, error: DrkitError) -> Backoff | None:
        if _reason_to_omit(source, error):
            return None
        return source_backoff(error, follows_failure=self._previous_has_failed)

    def _back_up(self, source: Source, opener: SourceOpener, position: int, task: Task) -> None:
        # An earlier attempt may have left an archive under the name that this one needs.
        name = self._own_archive_name(source)
        if name in self._maybe_committed:
            self.vault.delete([name])
            self._maybe_committed.remove(name)

        opened = opener.open(position)
        if isinstance(opened, LargeSource):
            self._entries[source.name] = self._store_large(opened, task, partial(opener.prefetch, position + 1))
        else:
            task.update(source.transfer.size if isinstance(source, TransferredSource) else len(opened.content))
            self._unstored.append(opened)

    # Archives

    def _own_archive_name(self, source: Source) -> str:
        return str(archive_names.ArchiveName(self._cluster, self._point, archive_names.slug(source.name)))

    def _shared_archive_name(self) -> str:
        part = f"{archive_names.SMALL_SOURCES}{self._shared_number}"
        return str(archive_names.ArchiveName(self._cluster, self._point, part))

    def _prepare(self, source: Source, *, large: bool) -> None:
        """Start Borg for the source's archive now, so that it is ready when the data is."""
        with suppress(DrkitError, KeyboardInterrupt):  # storing runs into the same error and reports it
            if large:
                self.vault.prepare(self._own_archive_name(source), file_name=source.file_name)
            else:
                self.vault.prepare_files(self._shared_archive_name())

    def _prepare_descriptor(self) -> None:
        """Start Borg for the descriptor, so that it is ready when the last small sources are stored."""
        with suppress(DrkitError):  # sealing runs into the same error and reports it
            self.vault.prepare(archive_names.descriptor_name(self._cluster, self._point), file_name=DESCRIPTOR_FILE)

    def _store_large(self, large: LargeSource, task: Task, prefetch_next: Callable[[], None]) -> SourceEntry:
        source = large.source
        stream = large.stream
        name = self._own_archive_name(source)

        def progress(size: int) -> None:
            # The next source is opened only once data is flowing, so that it does not delay this one.
            prefetch_next()
            task.update(size)
            stream.note_size(size)

        store = partial(self.vault.store, name, stream, file_name=source.file_name, head=large.head, progress=progress)
        with closing(large.resources):
            try:
                stored = stream.stall_timer.run_here(store)
            except VaultUnreachable:  # includes VaultConnectionLost
                self._maybe_committed.add(name)
                raise
            self.archives.append(name)

        entry = self._describe(source, stream.details, large.started, self._clock.now())
        return entry.replace(
            archive=name,
            archive_id=stored.archive.archive_id,
            size=stored.size,
            sha256=stored.sha256,
            added=stored.added,
        )

    def _store_small_sources(self) -> None:
        """Store the small sources that were read so far, or set ``vault_error``."""
        sources = self._unstored
        self._unstored = []
        if not sources or self.vault_error is not None:
            return

        files = {_path_in_shared_archive(small.source): small.content for small in sources}
        sizes = [len(content) for content in files.values()]
        place = f"vault {self.vault.name}"
        try:
            with self.phase.extra_step(f"storing small sources in {place}", f"the upload to {place}") as task:
                stored = retry(partial(self._store_files, files), source_backoff, report=self._reporter.note)
                task.update(sum(sizes))
        except DrkitError as error:
            self._give_up_vault(error)
            return

        # The vault's growth is known only for the entire archive.
        shares = split_in_proportion(stored.added, sizes)
        for small, added in zip(sources, shares, strict=True):
            self._entries[small.source.name] = self._describe_small(small, stored, added)

    def _store_files(self, files: Mapping[str, bytes]) -> StoredFiles:
        # Each attempt gets a new name, because a failed one may have lost its connection only after the commit.
        name = self._shared_archive_name()
        self._shared_number += 1

        try:
            stored = self.vault.store_files(name, files)
        except DrkitError:
            self.close()  # the prepared archives share the connection that may have failed
            raise

        self.archives.append(name)
        return stored

    # Failures

    def _give_up_source(self, source: Source, error: DrkitError, started: datetime) -> None:
        if reason := _reason_to_omit(source, error):
            self._reporter.note(f"{self._label(source)} is left out, because {reason}: {error.message}")
            return

        was_retryable = source_backoff(error) is not None
        if was_retryable:
            self._previous_has_failed = True

        self._entries[source.name] = self.report_failure(source, error, started)

    def _give_up_vault(self, error: DrkitError) -> DrkitError:
        """Set ``vault_error``, and return it."""
        _log.info("storing nothing more in vault %s: it failed with %s", self.vault.name, type(error).__name__)
        if isinstance(error, NoRepository):
            self.vault_error = missing_repository_error(self.vault, error)
        else:
            self.vault_error = error

        return self.vault_error

    def report_failure(self, source: Source, error: DrkitError, started: datetime | None = None) -> SourceEntry:
        """Warn the user of a failed source and return its descriptor entry.

        Args:
            started: when the first attempt began. None for a source that only shares the fate of its vault.
        """
        self.errors[source.name] = error

        is_error_of_vault = error is self.vault_error or started is None
        if is_error_of_vault:
            self.error_to_report = error
        elif not process.is_stopping():
            self._reporter.warn(f"{self._label(source)}: {error.message_with_hint}")

        entry = self._new_entry(source, started, self._clock.now())
        return entry.replace(status=FAILED, error=shorten(error.message))

    # Entries of the descriptor

    def _describe_small(self, small: SmallSource, stored: StoredFiles, added: int) -> SourceEntry:
        source = small.source
        entry = self._describe(source, small.details, small.started, small.ended).replace(
            archive=stored.archive.name,
            archive_id=stored.archive.archive_id,
            path=_path_in_shared_archive(source),
            size=len(small.content),
            sha256=hashlib.sha256(small.content).hexdigest(),
            added=added,
        )

        # Of a volume, only a small record was stored here. Its entry gets the size and the times of the transfer.
        if isinstance(source, TransferredSource):
            return source.complete(entry)
        return entry

    def _describe(self, source: Source, details: dict[str, Any], started: datetime, ended: datetime) -> SourceEntry:
        """Report the warnings of a stored source, and return its entry without the archive's fields."""
        entry = self._new_entry(source, started, ended).replace(file=source.file_name, details=details)

        gaps = [f"{plain_name(source.name)}: {gap}" for gap in Details.of(entry).gaps.values()]
        warnings = [*kind_of(entry).warnings(entry), *gaps]
        for warning in map(shorten, first_lines(warnings, _MAX_WARNINGS)):
            self.warnings.append(warning)
            self._reporter.warn(warning)

        unreadable = Details.of(entry).unreadable
        if not unreadable:
            return entry

        error = shorten(_describe_unreadable(unreadable))
        self._reporter.warn(f"{self._label(source)}: {error}")
        return entry.replace(status=PARTIAL, error=error)

    def _new_entry(self, source: Source, started: datetime | None, ended: datetime) -> SourceEntry:
        return SourceEntry(
            name=source.name,
            kind=source.kind,
            traits=kind_of(source).traits,
            vault=self.vault.name,
            status=OK,
            started=started.replace(microsecond=0) if started else None,
            ended=ended.replace(microsecond=0),
        )

    def _label(self, source: Source) -> str:
        if len(source.vaults) > 1:
            return f"{source.name} in vault {self.vault.name}"
        return source.name


def _path_in_shared_archive(source: Source) -> str:
    return f"{archive_names.slug(source.name)}/{source.file_name}"


def _reason_to_omit(source: Source, error: DrkitError) -> str:
    """Return why the point is complete without a failed source, such as one that no longer exists; else empty."""
    if isinstance(error, SourceFailed) and isinstance(source, DispensableSource):
        return source.reason_to_omit()
    return ""


def split_in_proportion(total: int, weights: Sequence[int]) -> list[int]:
    """Return whole shares that add up to ``total``. If all weights are zero, the last share gets everything."""
    total_weight = max(1, sum(weights))
    shares = [total * weight // total_weight for weight in weights[:-1]]
    return [*shares, total - sum(shares)]


def _describe_unreadable(unreadable: Mapping[str, str]) -> str:
    """Return the error message of a partial source, given the reason for each item that is missing from it."""
    by_reason: dict[str, list[str]] = {}
    for name, reason in sorted(unreadable.items()):
        by_reason.setdefault(reason, []).append(name)

    reasons = [f"{join_truncated(items, _MAX_SHOWN)}: {reason}" for reason, items in by_reason.items()]
    shown = "; ".join(first_lines(reasons, _MAX_SHOWN))
    return f"some items could not be read: {shown}"
