"""``drkit copy``: copy the newest backups, the WAL and the escrow bundle from the vaults to locked buckets."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial

from pydantic import Field, computed_field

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
from drkit.common.progress import Reporter
from drkit.common.text_format import format_size
from drkit.common.values import Timestamp, Value
from drkit.config.copy_section import CopyConfig
from drkit.config.sections import WAL
from drkit.escrow import bundle
from drkit.escrow.export_bundle import read_exported_bundle
from drkit.interfaces.continuous_archive import ArchivedPart
from drkit.sources.kinds import continuous_archives, expected_sources_if_any, linked_kind_of
from drkit.vault.copies.index import PASSPHRASE_FILE, CopiedArchive, CopyIndex, Pieces, RepositoryFiles
from drkit.vault.copies.stored import StoredCopy
from drkit.vault.copies.upload import CopyUpload, abandon_upload, damaged_indexes, interrupted_subjects
from drkit.vault.points import archive_names, signing
from drkit.vault.points.archive_reader import checked_blocks
from drkit.vault.points.catalog import Catalog, open_descriptor, read_descriptor
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.model import Point, SourceArchives
from drkit.vault.points.selection import select_newest
from drkit.vault.site import Site

ESCROW = "escrow"
_SAME_RUN = timedelta(hours=12)
"""What was copied so recently is not copied again."""
_LOCK_SECONDS = 600.0
_WAL_LISTINGS = 3


@dataclass(frozen=True, kw_only=True)
class CopyRequest:
    """Where to copy to. Without ``names``, that is every entry of ``copies``."""

    names: Sequence[str] = ()
    only_wal: bool = False


class CopiedItem(Value):
    """A point's id, ``wal`` or ``escrow``, and the bytes that this run has uploaded of it."""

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
        PreflightFailed: this machine has no signing key.
    """
    if not site.copies:
        raise ConfigurationError(
            f"{site.file} has no copies", "add copies: {NAME: {url: …, access_key: …, secret_key: …}}"
        )
    if unknown := [name for name in request.names if name not in site.copies]:
        raise UsageError(f"no copy {unknown[0]} in {site.file}", f"choose one of: {', '.join(site.copies)}")
    signer = signing.existing_signer(site.config)
    if signer is None:
        raise PreflightFailed("cannot copy: the signing key is missing", "run the first drkit backup")
    copies = (site.copies[name] for name in request.names or site.copies)
    return CopyReport(
        copies={
            copy.name: _CopyRun(site, copy, signer, clock, reporter).run(only_wal=request.only_wal)
            for copy in copies
            if copy.settings.wal or not request.only_wal
        }
    )


def sources_to_copy(site: Site, catalog: Catalog, settings: CopyConfig) -> dict[str, list[SourceEntry]]:
    """Return the sources of each point that a restore would use now, by the point's id.

    A point is copied with all its sources, because some are restored only together. Only volumes are left out.
    """
    chosen = select_newest(catalog.points, expected=expected_sources_if_any(site.config)).chosen
    volumes = {(choice.point.id, choice.source.name) for choice in chosen if settings.volumes}
    points = {choice.point.id: choice.point for choice in chosen if settings.volumes or not choice.source.linked}
    return {
        point.id: [entry for entry in point.stored_sources if not entry.linked or (point.id, entry.name) in volumes]
        for point in points.values()
    }


class _CopyRun:
    def __init__(self, site: Site, copy: StoredCopy, signer: signing.Signer, clock: Clock, reporter: Reporter) -> None:
        self._site = site
        self._copy = copy
        self._signer = signer
        self._clock = clock
        self._reporter = reporter
        self._keep = timedelta(seconds=copy.settings.keep)
        self._indexes: Sequence[CopyIndex] = ()
        self._damaged = damaged_indexes(copy).read()
        self._items: list[CopiedItem] = []
        self._errors: list[DrkitError] = []

    def run(self, *, only_wal: bool) -> CopyResult:
        with self._collecting_errors():
            self._prepare()
            subjects = [self._copy_wal] if self._copy.settings.wal else []
            for copy_subject in subjects if only_wal else (self._copy_points, *subjects, self._copy_escrow):
                with self._collecting_errors():
                    copy_subject()
            if self._damaged and not (only_wal or self._errors):
                damaged_indexes(self._copy).write(dict.fromkeys(self._damaged, True))
        return CopyResult(items=self._items, problems=[error.message for error in self._errors], errors=self._errors)

    @contextmanager
    def _collecting_errors(self) -> Iterator[None]:
        try:
            yield
        except DrkitError as error:
            process.check_interrupt()
            self._errors.append(error)

    def _prepare(self) -> None:
        if self._copy.settings.ignore_after:
            raise ConfigurationError(
                f"copies.{self._copy.name}.ignore_after would hide a new copy",
                "after the restore, remove it, and use a new bucket with new keys",
            )
        prove_lock(self._copy, self._clock.now())
        self._copy.create_key()
        indexes = self._copy.read_indexes(self._site.verifier).indexes
        self._indexes = [index for index in indexes if index.key not in self._damaged]

    def _lock(self, subject: str) -> AbstractContextManager[None]:
        def busy(holder: str) -> VaultLocked:
            return VaultLocked(f"copy {self._copy.name} is being written by {holder}", "wait for it to finish")

        def note(holder: str) -> None:
            self._reporter.note(f"waiting: {busy(holder).message}")

        return state.exclusive_lock(f"copy-{self._copy.identity}-{subject}", "drkit copy", _LOCK_SECONDS, busy, note)

    def _start(self, subject: str) -> CopyUpload:
        recipients = bundle.parse_recipients(self._site.config.escrow.recipients)
        return CopyUpload(self._copy, subject, recipients, self._clock.now())

    def _seal(self, subject: str, upload: CopyUpload, **contents: object) -> None:
        upload.seal(upload.start_index(self._clock.now()).replace(**contents), self._signer)
        self._items.append(CopiedItem(subject=subject, sent=upload.sent, locked_until=upload.locked_until))

    def _is_current(self, subject: str, has_subject: Callable[[CopyIndex], bool]) -> bool:
        """Return whether the bucket has a subject under a nearly full lock, and report it if so."""
        until = max((index.locked_until for index in self._indexes if has_subject(index)), default=None)
        if until is None or until < self._clock.now() + self._keep - _SAME_RUN:
            return False
        self._items.append(CopiedItem(subject=subject, sent=0, locked_until=until))
        return True

    def _copy_points(self) -> None:
        """Finish interrupted points too: a volume that takes longer than a run would otherwise never arrive."""
        with self._lock("points"):
            catalog = self._site.read_catalog()
            self._errors += catalog.problems[:1]
            listed = {point.id: point for point in catalog.points}
            settings = self._copy.settings
            interrupted = interrupted_subjects(self._copy) - {WAL}
            due = {}
            for point_id in sorted(interrupted & listed.keys()):
                due[point_id] = [
                    item for item in listed[point_id].stored_sources if settings.volumes or not item.linked
                ]
            for point_id in interrupted - listed.keys() if not catalog.problems else ():
                abandon_upload(self._copy, point_id)
            due |= sources_to_copy(self._site, catalog, settings)
            for point_id, sources in sorted(due.items(), key=lambda item: any(entry.linked for entry in item[1])):
                if self._is_current(point_id, partial(_has_sources, point_id, sources)):
                    abandon_upload(self._copy, point_id)
                else:
                    with self._collecting_errors():
                        self._copy_point(catalog, listed[point_id], sources)

    def _copy_point(self, catalog: Catalog, point: Point, sources: Iterable[SourceEntry]) -> None:
        site = self._site
        upload = self._start(point.id)
        copies = SourceArchives(point.usable(open_descriptor(point, site.vaults, site.verifier).sources))
        contents = _PointContents(site, point, upload, self._reporter, self._copy.name)
        for source in sorted(sources, key=lambda source: source.linked is not None):
            try:
                copies.with_fallback(partial(contents.add_source, copies, source.name), self._reporter.warn)
            except DrkitError as error:
                if not error.unreadable or process.is_stopping():
                    raise
                self._errors.append(error)  # a source that the vaults cannot give costs only itself
        if contents.archives:
            archives = (*contents.archives, *contents.add_descriptor(catalog))
            self._seal(
                point.id,
                upload,
                point=point.id,
                sources=tuple(contents.sources),
                archives=archives,
                linked=contents.linked,
            )

    def _copy_wal(self) -> None:
        """Copy new archives, and those whose lock is half over while the vault still needs them."""
        limit = self._clock.now() + self._keep / 2
        current = [index for index in self._indexes if index.locked_until > limit]
        known = {archive.name for index in current for archive in index.archives}
        with self._lock(WAL):
            upload = self._start(WAL)
            added = list[CopiedArchive]()
            errors = list[DrkitError]()
            for _ in range(_WAL_LISTINGS):  # the archiver may merge batches after a listing
                known |= {archive.name for archive in added}
                parts = [part for part in archived_parts(self._site, self._reporter) if part.entry.archive not in known]
                errors = self._add_wal(upload, parts, added)
                if not any(isinstance(error, NoSuchPoint) for error in errors):
                    break
            self._errors += errors
            if added:
                self._seal(WAL, upload, archives=tuple(added))

    def _add_wal(
        self, upload: CopyUpload, parts: Sequence[ArchivedPart], added: list[CopiedArchive]
    ) -> list[DrkitError]:
        """Return the errors of missing and damaged archives, which cost only themselves."""
        vaults = {part.entry.vault: self._site.vaults[part.entry.vault] for part in parts}
        ids = {archive.name: archive.archive_id for vault in vaults.values() for archive in vault.archives()}
        errors = list[DrkitError]()
        done = 0
        total = sum(part.entry.size for part in parts)
        with self._reporter.task(f"copying WAL to {self._copy.name}") as task:
            for entry, comment in parts:
                if entry.archive not in ids:
                    errors.append(NoSuchPoint(f"{entry.archive} is missing from vault {entry.vault}", "drkit verify"))
                    continue
                try:
                    with closing(checked_blocks(vaults[entry.vault], entry, None)) as blocks:
                        files = {"": upload.add_file(f"{WAL}/{entry.archive}", blocks)} if entry.size else {}
                except (NoSuchPoint, VerificationFailed) as error:
                    errors.append(error)
                    continue
                archive = CopiedArchive(vault=entry.vault, name=entry.archive, archive_id=ids[entry.archive])
                added.append(archive.replace(comment=comment, files=files))
                done += entry.size
                task.update(done, total)
        return errors

    def _copy_escrow(self) -> None:
        content = read_exported_bundle(self._site.config, self._site.file)
        if not content:
            raise PreflightFailed(
                f"copy {self._copy.name} has no escrow bundle: none was exported here since the copy was configured",
                "drkit keys export, then drkit copy",
            )
        sha256 = hashlib.sha256(content).hexdigest()
        if not self._is_current(ESCROW, lambda index: index.escrow is not None and index.escrow.sha256 == sha256):
            upload = self._start(ESCROW)
            name = archive_names.new_point_id(self._clock.now())
            self._seal(ESCROW, upload, escrow=upload.add_encrypted(f"{ESCROW}/{name}.escrow.age", content))


def prove_lock(copy: StoredCopy, now: datetime) -> None:
    """Raise ``PreflightFailed`` if the bucket lets drkit delete a locked version."""
    copy.bucket.prove_lock(f"{copy.root}lock-test/{archive_names.new_point_id(now)}", now)


def archived_parts(site: Site, reporter: Reporter) -> list[ArchivedPart]:
    """Return all that is archived between backups."""
    return [part for archive in continuous_archives(site, reporter) for part in archive.parts()]


def _has_sources(point_id: str, sources: Iterable[SourceEntry], index: CopyIndex) -> bool:
    return index.point == point_id and {source.name for source in sources} <= set(index.sources)


class _PointContents:
    """The archives of one point, as they are uploaded."""

    def __init__(self, site: Site, point: Point, upload: CopyUpload, reporter: Reporter, copy: str) -> None:
        self._site = site
        self._point = point
        self._upload = upload
        self._reporter = reporter
        self._copy = copy
        self.sources: list[str] = []
        self.archives: list[CopiedArchive] = []
        self.linked: dict[str, Pieces] = {}

    def add_source(self, copies: SourceArchives, source: str) -> None:
        entry = copies[source]
        vault = self._site.vaults[entry.vault]
        name = f"{self._point.id}/{entry.vault}/{archive_names.slug(source)}"
        with self._reporter.task(f"copying {source} to {self._copy}") as task:
            with closing(checked_blocks(vault, entry, None if entry.linked else task)) as blocks:
                files = {entry.path: self._upload.add_file(name, blocks)}
            if entry.linked:
                repository: dict[str, Pieces] = {}

                def add(path: str, content: bytes) -> None:
                    repository[path] = self._upload.add_file(f"{name}/{path}", [content], compress=False)

                add(PASSPHRASE_FILE, vault.linked(entry.linked.repository).passphrase.encode())
                linked_kind_of(entry).export_repository(vault, entry, add, task)
                listing = RepositoryFiles(files=repository).model_dump_json().encode()
                self.linked[entry.linked.archive_id] = self._upload.add_file(f"{name}.files", [listing])
        self.sources.append(source)
        self.archives.append(
            CopiedArchive(vault=entry.vault, name=entry.archive, archive_id=entry.archive_id, files=files)
        )

    def add_descriptor(self, catalog: Catalog) -> Iterator[CopiedArchive]:
        """Upload the descriptor. Also yield the signed records that verify the point, or accept its shrinkage."""
        site = self._site
        point = self._point
        descriptor = archive_names.descriptor_name(site.slug, point.id)
        text, _ = read_descriptor(point, site.vaults, site.verifier)
        pieces = self._upload.add_file(f"{point.id}/descriptor.json", [text])
        for listing in catalog.listings:
            for archive in listing.archives:
                is_own = archive_names.first_point_id(archive.name) == point.id
                if archive.name in listing.comments and (
                    is_own or archive_names.is_acceptance(site.slug, archive.name)
                ):
                    yield CopiedArchive(
                        vault=listing.vault,
                        name=archive.name,
                        archive_id=archive.archive_id,
                        comment=listing.comments[archive.name],
                        files={"": pieces} if archive.name == descriptor else {},
                    )
