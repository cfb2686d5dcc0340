"""Copy the newest backups, the WAL and the sealed configuration from the vaults to locked buckets.

Each *subject* (one recovery point, some WAL, or the configuration) is an upload of its own. Its files come first,
and then a signed *index* that names them. Readers start from the indexes, so they do not see an interrupted upload.

S3 Object Lock keeps a subject from being deleted for the time in the setting ``keep``. One that is still needed is
uploaded again, under a new lock: a point or the configuration after 12 hours, and WAL when its lock is half over.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial

import pyrage
from pydantic import Field, computed_field

from drkit.backup.recovery_key.key import read_record
from drkit.backup.recovery_key.publish import Effort, keep_published, last_publication
from drkit.backup.recovery_key.store import bucket_directory
from drkit.common import process, state
from drkit.common.clock import Clock
from drkit.common.errors import (
    ConfigurationError,
    DrkitError,
    NoSuchPoint,
    PreflightFailed,
    UsageError,
    VaultLocked,
    VerificationFailed,
)
from drkit.common.phases import Phase
from drkit.common.progress import Reporter, Task
from drkit.common.text_format import format_size
from drkit.common.values import Timestamp, Value
from drkit.config.copy_section import CopyConfig
from drkit.config.sections import WAL
from drkit.sources.interfaces.continuous_archive import ArchivedPart
from drkit.sources.kinds import continuous_archives, expected_sources_if_any, linked_kind_of, plain_name
from drkit.vault.copies.index import PASSPHRASE_FILE, CopiedArchive, CopyIndex, Pieces, RepositoryFiles
from drkit.vault.copies.stored import StoredCopy
from drkit.vault.copies.upload import CopyUpload, abandon_upload, damaged_indexes, interrupted_subjects
from drkit.vault.points import archive_names, signing
from drkit.vault.points.archive_reader import checked_blocks
from drkit.vault.points.catalog import Catalog, open_descriptor, read_descriptor
from drkit.vault.points.descriptor import LinkedArchive, SourceEntry
from drkit.vault.points.model import Point, SourceArchives
from drkit.vault.points.selection import select_newest
from drkit.vault.site import Site

CONFIGURATION = "configuration"
_SAME_RUN = timedelta(hours=12)
"""What was copied so recently is not copied again."""
_LOCK_SECONDS = 600.0
"""How long to wait for another process on this machine that writes to the same copy."""
_WAL_LISTINGS = 3
_ONLY_FILE = ""
"""The path of a file whose archive holds nothing else."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class CopyRequest:
    """Where to copy to. Without ``names``, that is every entry of ``copies``.

    ``only_wal`` is for the scheduled job ``copy-wal``, which copies only WAL and base backups.
    """

    names: Sequence[str] = ()
    only_wal: bool = False


class CopiedItem(Value):
    """A point's id, ``wal`` or ``configuration``, and the bytes that this run has uploaded of it."""

    subject: str
    sent: int
    locked_until: Timestamp


class CopyResult(Value, arbitrary_types_allowed=True):
    """What one bucket has now, and what could not be copied to it."""

    items: list[CopiedItem]
    problems: list[str]
    errors: list[DrkitError] = Field(exclude=True)


class CopyReport(Value):
    """The result for each copy, by name."""

    copies: dict[str, CopyResult]

    @property
    def errors(self) -> list[DrkitError]:
        return [error for result in self.copies.values() for error in result.errors]

    @computed_field  # type: ignore[prop-decorator]
    @property
    def summary(self) -> str:
        """The result in one line, for job records and notifications."""
        sizes = {name: sum(item.sent for item in result.items) for name, result in self.copies.items()}
        return ", ".join(f"{name}: {format_size(size)} uploaded" for name, size in sizes.items())


def copy_backups(site: Site, request: CopyRequest, clock: Clock, reporter: Reporter) -> CopyReport:
    """Bring the copies up to date. A bucket or a subject that fails does not stop the others.

    Raises:
        ConfigurationError: no copy is configured.
        UsageError: the request names an unknown copy.
        PreflightFailed: this machine has no signing key.
    """
    copies = _requested_copies(site, request)

    signer = signing.existing_signer(site.config)
    if signer is None:
        raise PreflightFailed("cannot copy: the signing key is missing", "run the first drkit backup")

    results = {}
    for copy in copies:
        if request.only_wal and not copy.settings.wal:
            _log.info("skipping copy %s: it is configured without WAL", copy.name)
        else:
            results[copy.name] = _CopyRun(site, copy, signer, clock, reporter).run(only_wal=request.only_wal)

    return CopyReport(copies=results)


def copy_configuration(site: Site, clock: Clock, reporter: Reporter) -> list[DrkitError]:
    """Give each copy the sealed configuration that was just published, and return the errors."""
    signer = signing.existing_signer(site.config) if site.copies else None
    if signer is None:
        return []

    errors = []
    for copy in site.copies.values():
        errors += _CopyRun(site, copy, signer, clock, reporter).update_configuration()
    return errors


def _requested_copies(site: Site, request: CopyRequest) -> list[StoredCopy]:
    if not site.copies:
        raise ConfigurationError(
            f"{site.file} has no copies", "add copies: {NAME: {url: …, access_key: …, secret_key: …}}"
        )

    names = request.names or list(site.copies)
    for name in names:
        if name not in site.copies:
            raise UsageError(f"no copy {name} in {site.file}", f"choose one of: {', '.join(site.copies)}")

    return [site.copies[name] for name in names]


def sources_to_copy(site: Site, catalog: Catalog, settings: CopyConfig) -> dict[str, list[SourceEntry]]:
    """Return the sources of each point that a restore would use now, by the point's id.

    A point is copied with all its sources, because some are restored only together. Volumes are the exception: each is
    copied only from the point with its newest backup, and only if ``settings.volumes`` is set.
    """
    newest = select_newest(catalog.points, expected=expected_sources_if_any(site.config))
    chosen = [choice for choice in newest.chosen if settings.volumes or not choice.source.linked]

    points = {choice.point.id: choice.point for choice in chosen}
    volumes = {(choice.point.id, choice.source.name) for choice in chosen if choice.source.linked}

    return {
        point.id: [entry for entry in point.stored_sources if not entry.linked or (point.id, entry.name) in volumes]
        for point in points.values()
    }


def archived_parts(site: Site, reporter: Reporter) -> list[ArchivedPart]:
    """Return all that is archived between backups, such as WAL and base backups."""
    return [part for archive in continuous_archives(site, reporter) for part in archive.parts()]


def prove_lock(copy: StoredCopy, now: datetime) -> None:
    """Store a locked test object, and raise ``PreflightFailed`` if the bucket lets drkit delete it."""
    key = f"{copy.root}lock-test/{archive_names.new_point_id(now)}"
    copy.bucket.prove_lock(key, now)


class _CopyRun:
    """One run for one bucket. It collects its errors instead of raising them."""

    def __init__(self, site: Site, copy: StoredCopy, signer: signing.Signer, clock: Clock, reporter: Reporter) -> None:
        self._site = site
        self._copy = copy
        self._signer = signer
        self._clock = clock
        self._reporter = reporter
        self._keep = timedelta(seconds=copy.settings.keep)

        self._damaged = damaged_indexes(copy).read()
        """The keys of the indexes in which a verification has found damage."""
        self._indexes: Sequence[CopyIndex] = ()
        """The other indexes that the bucket had at the start."""

        self._items: list[CopiedItem] = []
        self._errors: list[DrkitError] = []

    def run(self, *, only_wal: bool) -> CopyResult:
        with self._collecting_errors():
            self._prepare()
            if only_wal:
                self._copy_wal()
            else:
                self._copy_everything()

        problems = [error.message for error in self._errors]
        return CopyResult(items=self._items, problems=problems, errors=self._errors)

    def update_configuration(self) -> list[DrkitError]:
        """Copy only the sealed configuration, and return the errors."""
        with self._collecting_errors():
            self._prepare()
            self._copy_configuration(Effort.IF_CHANGED)

        return self._errors

    def _prepare(self) -> None:
        """Test that the bucket enforces locks, create the encryption key if it is missing, and read the indexes."""
        if self._copy.settings.ignore_after:
            raise ConfigurationError(
                f"copies.{self._copy.name}.ignore_after would hide a new copy",
                "after the restore, remove it, and use a new bucket with new keys",
            )

        prove_lock(self._copy, self._clock.now())
        self._copy.create_key()

        indexes = self._copy.read_indexes(self._site.verifier).indexes
        self._indexes = [index for index in indexes if index.key not in self._damaged]

    def _copy_everything(self) -> None:
        # This comes first, because it has the keys that open all the rest.
        with self._collecting_errors():
            self._copy_configuration(Effort.COMPARE)

        with self._collecting_errors():
            self._copy_points()

        if self._copy.settings.wal:
            with self._collecting_errors():
                self._copy_wal()

        # Nothing that is due depends on the damaged indexes any more, so they count as replaced.
        if self._damaged and not self._errors:
            damaged_indexes(self._copy).write(dict.fromkeys(self._damaged, True))

    # Recovery points

    def _copy_points(self) -> None:
        with self._lock("points"):
            catalog = self._site.read_catalog()
            if catalog.problems:
                self._errors.append(catalog.problems[0])

            points = {point.id: point for point in catalog.points}
            due = self._interrupted_points(points, all_are_listed=not catalog.problems)
            due |= sources_to_copy(self._site, catalog, self._copy.settings)

            def has_volumes(point_id: str) -> bool:
                return any(entry.linked for entry in due[point_id])

            # Volumes can take very long, so the points without any go first.
            for point_id in sorted(due, key=has_volumes):
                sources = due[point_id]
                if self._report_if_current(point_id, partial(_has_sources, point_id, sources)):
                    abandon_upload(self._copy, point_id)
                    continue

                with self._collecting_errors():
                    self._copy_point(catalog, points[point_id], sources)

    def _interrupted_points(self, points: Mapping[str, Point], *, all_are_listed: bool) -> dict[str, list[SourceEntry]]:
        """Return the sources of each point whose upload was interrupted, and forget uploads of removed points.

        Such a point is finished even if there are newer ones. Otherwise, a volume that takes longer than a run would
        never arrive.
        """
        with_volumes = self._copy.settings.volumes

        due = {}
        for point_id in sorted(interrupted_subjects(self._copy) - {WAL}):
            if point_id in points:
                _log.info("copy %s: %s is due, because its upload was interrupted", self._copy.name, point_id)
                due[point_id] = [entry for entry in points[point_id].stored_sources if with_volumes or not entry.linked]
            elif all_are_listed:
                _log.info("copy %s: abandoning the upload of %s: no vault has it any more", self._copy.name, point_id)
                abandon_upload(self._copy, point_id)

        return due

    def _copy_point(self, catalog: Catalog, point: Point, sources: Sequence[SourceEntry]) -> None:
        upload = self._start(point.id)
        descriptor = open_descriptor(point, self._site.vaults, self._site.verifier)
        entries = SourceArchives(point.usable(descriptor.sources))
        phase = Phase(self._reporter, f"copying {point.id} to {self._copy.name}", len(sources))
        contents = _PointContents(self._site, point, upload, phase, self._copy.name)

        volumes_last = sorted(sources, key=lambda source: source.linked is not None)
        with phase:
            for source in volumes_last:
                try:
                    entries.with_fallback(partial(contents.add_source, entries, source.name), self._reporter.warn)
                except DrkitError as error:
                    if not error.unreadable or process.is_stopping():
                        raise
                    self._errors.append(error)  # a source that no vault can supply costs only itself

        if not contents.sources:
            return

        contents.add_descriptor(catalog)
        self._seal(
            point.id,
            upload,
            point=point.id,
            sources=tuple(contents.sources),
            archives=tuple(contents.archives),
            linked=contents.linked,
        )

    # WAL

    def _copy_wal(self) -> None:
        """Copy new archives, and those whose lock is half over while the vault still needs them."""
        limit = self._clock.now() + self._keep / 2
        current = [index for index in self._indexes if index.locked_until > limit]
        copied = {archive.name for index in current for archive in index.archives}

        with self._lock(WAL):
            upload = self._start(WAL)
            archives: list[CopiedArchive] = []
            errors: list[DrkitError] = []

            # The WAL archiver may merge small archives into one after they were listed. Reading such an archive raises
            # NoSuchPoint, and the next listing has the merged one.
            for _ in range(_WAL_LISTINGS):
                parts = archived_parts(self._site, self._reporter)
                due = [part for part in parts if part.entry.archive not in copied]

                added, errors = self._add_wal(upload, due)
                archives += added
                copied |= {archive.name for archive in added}
                if not any(isinstance(error, NoSuchPoint) for error in errors):
                    break

            self._errors += errors
            if archives:
                self._seal(WAL, upload, archives=tuple(archives))

    def _add_wal(
        self, upload: CopyUpload, parts: Sequence[ArchivedPart]
    ) -> tuple[list[CopiedArchive], list[DrkitError]]:
        """Upload archives. Return them, and the errors of the missing and damaged ones, which cost only themselves."""
        vaults = {part.entry.vault: self._site.vaults[part.entry.vault] for part in parts}
        archive_ids = {archive.name: archive.archive_id for vault in vaults.values() for archive in vault.archives()}

        added: list[CopiedArchive] = []
        errors: list[DrkitError] = []
        bytes_copied = 0
        total_bytes = sum(part.entry.size for part in parts)

        with self._reporter.task(f"copying WAL to {self._copy.name}") as task:
            for part in parts:
                try:
                    added.append(self._add_wal_archive(upload, part, archive_ids))
                except (NoSuchPoint, VerificationFailed) as error:
                    errors.append(error)
                    continue

                bytes_copied += part.entry.size
                task.update(bytes_copied, total_bytes)

        return added, errors

    def _add_wal_archive(self, upload: CopyUpload, part: ArchivedPart, archive_ids: Mapping[str, str]) -> CopiedArchive:
        entry = part.entry
        name = entry.archive
        if name not in archive_ids:
            raise NoSuchPoint(f"{name} is missing from vault {entry.vault}", "drkit verify")

        files: dict[str, Pieces] = {}
        with closing(checked_blocks(self._site.vaults[entry.vault], entry, None)) as blocks:
            if entry.size:  # of an empty archive, the signed comment is enough
                files[_ONLY_FILE] = upload.add_file(f"{WAL}/{name}", blocks)

        archive_id = archive_ids[name]
        return CopiedArchive(vault=entry.vault, name=name, archive_id=archive_id, comment=part.comment, files=files)

    # The sealed configuration

    def _copy_configuration(self, effort: Effort) -> None:
        keep_published(self._site, self._reporter, effort)

        record = read_record(self._site.file)
        text = last_publication(record).read().text if record else ""
        if record is None or not text:
            message = f"no recovery key opens copy {self._copy.name}: no configuration is published"
            raise PreflightFailed(message, "drkit init")

        content = f"{text}\n".encode()
        if self._report_if_current(CONFIGURATION, partial(_has_configuration, hashlib.sha256(content).hexdigest())):
            return

        upload = self._start(CONFIGURATION)
        name = archive_names.new_point_id(self._clock.now())
        piece = upload.add_encrypted(f"{bucket_directory(record)}{name}.age", content)
        self._seal(CONFIGURATION, upload, configuration=piece)

    # For all subjects

    @contextmanager
    def _collecting_errors(self) -> Iterator[None]:
        """Record an error of the block and continue, unless drkit is shutting down."""
        try:
            yield
        except DrkitError as error:
            process.check_interrupt()
            self._errors.append(error)

    def _lock(self, subject: str) -> AbstractContextManager[None]:
        """Keep other processes on this machine from uploading the same. Points and WAL do not wait for each other."""

        def busy(holder: str) -> VaultLocked:
            return VaultLocked(f"copy {self._copy.name} is being written by {holder}", "wait for it to finish")

        def note(holder: str) -> None:
            self._reporter.note(f"waiting: {busy(holder).message}")

        return state.exclusive_lock(
            f"copy-{self._copy.identity}-{subject}", "drkit backups copy", _LOCK_SECONDS, busy, note
        )

    def _report_if_current(self, subject: str, has_subject: Callable[[CopyIndex], bool]) -> bool:
        """Return whether the bucket has a subject under a nearly full lock, and add it to the result if so."""
        locked_until = max((index.locked_until for index in self._indexes if has_subject(index)), default=None)
        if locked_until is None or locked_until < self._clock.now() + self._keep - _SAME_RUN:
            return False

        _log.info("copy %s: not uploading %s again: it is locked until %s", self._copy.name, subject, locked_until)
        self._items.append(CopiedItem(subject=subject, sent=0, locked_until=locked_until))
        return True

    def _start(self, subject: str) -> CopyUpload:
        record = read_record(self._site.file)
        recipients = [pyrage.x25519.Recipient.from_str(record.recipient)] if record else []
        return CopyUpload(self._copy, subject, recipients, self._clock.now())

    def _seal(self, subject: str, upload: CopyUpload, **contents: object) -> None:
        """Store the index of an upload. ``contents`` are fields of ``CopyIndex``."""
        index = upload.start_index(self._clock.now()).replace(**contents)
        upload.seal(index, self._signer)
        self._items.append(CopiedItem(subject=subject, sent=upload.sent, locked_until=upload.locked_until))


def _has_sources(point_id: str, sources: Iterable[SourceEntry], index: CopyIndex) -> bool:
    return index.point == point_id and {source.name for source in sources} <= set(index.sources)


def _has_configuration(sha256: str, index: CopyIndex) -> bool:
    return index.configuration is not None and index.configuration.sha256 == sha256


class _PointContents:
    """Uploads the archives of one point. The public attributes collect the fields of its ``CopyIndex``."""

    def __init__(self, site: Site, point: Point, upload: CopyUpload, phase: Phase, copy_name: str) -> None:
        self.sources: list[str] = []
        self.archives: list[CopiedArchive] = []
        self.linked: dict[str, Pieces] = {}

        self._site = site
        self._point = point
        self._upload = upload
        self._phase = phase
        self._copy_name = copy_name

    def add_source(self, entries: SourceArchives, source: str) -> None:
        """Upload a source from the vault that ``entries`` has chosen for it at present."""
        entry = entries[source]
        vault = self._site.vaults[entry.vault]
        name = f"{self._point.id}/{entry.vault}/{archive_names.slug(source)}"

        with self._phase.step(f"copying {source} to {self._copy_name}", f"copy {plain_name(source)}") as task:
            # The vault has only a small record of a linked source, so the progress comes from its repository.
            progress = None if entry.linked else task
            with closing(checked_blocks(vault, entry, progress)) as blocks:
                files = {entry.path: self._upload.add_file(name, blocks)}

            if entry.linked:
                self._add_repository(name, entry, entry.linked, task)

        self.sources.append(source)
        self.archives.append(
            CopiedArchive(vault=entry.vault, name=entry.archive, archive_id=entry.archive_id, files=files)
        )

    def _add_repository(self, name: str, entry: SourceEntry, linked: LinkedArchive, task: Task) -> None:
        """Upload a Borg repository that has only this linked archive, its passphrase, and the list of its files."""
        vault = self._site.vaults[entry.vault]
        files: dict[str, Pieces] = {}

        def add(path: str, content: bytes) -> None:
            # Borg's files are encrypted, so they would not become smaller.
            files[path] = self._upload.add_file(f"{name}/{path}", [content], compress=False)

        add(PASSPHRASE_FILE, vault.linked(linked.repository).passphrase.encode())
        linked_kind_of(entry).export_repository(vault, entry, add, task)

        file_list = RepositoryFiles(files=files).model_dump_json().encode()
        self.linked[linked.archive_id] = self._upload.add_file(f"{name}.files", [file_list])

    def add_descriptor(self, catalog: Catalog) -> None:
        """Upload the descriptor. Also add the signed records that verify the point, or accept shrinkage.

        Such a record is the comment of its archive, so it needs no file.
        """
        text, _ = read_descriptor(self._point, self._site.vaults, self._site.verifier)
        pieces = self._upload.add_file(f"{self._point.id}/descriptor.json", [text])
        descriptor_name = archive_names.descriptor_name(self._site.slug, self._point.id)

        for listing in catalog.listings:
            for archive in listing.archives:
                if archive.name not in listing.comments or not self._concerns_point(archive.name):
                    continue

                copied = CopiedArchive(
                    vault=listing.vault,
                    name=archive.name,
                    archive_id=archive.archive_id,
                    comment=listing.comments[archive.name],
                    files={_ONLY_FILE: pieces} if archive.name == descriptor_name else {},
                )
                self.archives.append(copied)

    def _concerns_point(self, archive: str) -> bool:
        belongs_to_point = archive_names.first_point_id(archive) == self._point.id
        return belongs_to_point or archive_names.is_acceptance(self._site.slug, archive)
