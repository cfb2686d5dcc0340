"""The verification of a locked copy. Nothing is recorded in the bucket."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime

from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.common.text_format import join_truncated
from drkit.interfaces.finding_log import FindingLog
from drkit.interfaces.source_kind import VerifyCall
from drkit.interfaces.trial_restore import DAMAGE
from drkit.sources.kinds import continuous_archives, kind_of
from drkit.vault.copies.bucket import ObjectVersion
from drkit.vault.copies.copied_vault import report_to
from drkit.vault.copies.index import CopyIndex, Piece
from drkit.vault.copies.stored import StoredCopy
from drkit.vault.copies.upload import damaged_indexes, sealed_indexes
from drkit.vault.points.archive_names import descriptor_name
from drkit.vault.points.catalog import read_descriptor_text
from drkit.vault.points.descriptor import decode_descriptor
from drkit.vault.points.selection import SelectedSource
from drkit.vault.site import ListedBackups, Site
from drkit.verify.archives import restore_or_read


@dataclass(frozen=True)
class CopyVerification:
    """The checks of one copy. Each raises a ``DrkitError`` only if the bucket cannot be reached."""

    site: Site
    copy: StoredCopy
    findings: FindingLog
    reporter: Reporter
    now: datetime

    def check_versions(self) -> Sequence[CopyIndex]:
        """Check that each version that should still be locked exists, and return the intact indexes."""
        copy = self.copy
        recorded = {} if copy.settings.ignore_after else sealed_indexes(copy).read()
        with self.reporter.task(f"listing copy {copy.name}"):
            listing = copy.read_indexes(self.site.verifier, use_cache=False)
            present = set(copy.bucket.versions(copy.root))
        for error in listing.untrusted:  # not damage: an attacker's object may be locked for years
            self.reporter.warn(f"ignored: {error.message}")
        listed = {index.key for index in listing.indexes}
        damage = {
            key: "is missing or damaged" for key, until in recorded.items() if until > self.now and key not in listed
        }
        for index in listing.indexes:
            if index.locked_until > self.now and (problem := self._find_missing(index, present)):
                damage[index.key] = problem
        # A locked copy cannot be repaired. So its damage is an error only until the next run has stored what is due.
        record = damaged_indexes(copy)
        replaced = {key for key, is_replaced in record.read().items() if is_replaced}
        record.write({key: key in replaced for key in damage})
        with self.findings.collect(f"locked versions of copy {copy.name}") as problems:
            for key, problem in damage.items():
                message = f"the index {key} {problem}"
                if key in replaced:
                    self.reporter.warn(message)
                else:
                    problems.append(f"{message}; to replace it: drkit copy")
        return [index for index in listing.indexes if index.key not in damage]

    def _find_missing(self, index: CopyIndex, present: Container[ObjectVersion]) -> str:
        try:
            missing = [piece.key for piece in self._pieces(index) if piece.location not in present]
        except DAMAGE as error:
            return f"cannot be used: {error.message}"
        return f"names missing objects: {join_truncated(missing, 3)}" if missing else ""

    def _pieces(self, index: CopyIndex) -> list[Piece]:
        files = (pieces for listing in index.linked.values() for pieces in self.copy.repository_files(listing).values())
        return [*index.pieces(), *(piece for pieces in files for piece in pieces), *filter(None, [index.escrow])]

    def read_newest(self, indexes: Sequence[CopyIndex], point: str = "") -> None:
        """Compare with their checksums the objects of a point, or else the newest of each source, WAL and bundle."""
        if point:
            due = [index for index in indexes if index.point == point][-1:]
        else:
            locked = [index for index in indexes if index.locked_until > self.now]  # others may be expiring
            by_age = sorted(locked or indexes, key=lambda index: (index.point, index.created))
            newest = {subject: index for index in by_age for subject in index.sources or [_contents(index)]}
            due = list({index.key: index for index in newest.values()}.values())
        for index in due:
            subject = f"{_contents(index)} in copy {self.copy.name}"
            with self.findings.collect(subject), self.reporter.task(f"reading {subject}") as task:
                pieces = dict.fromkeys(self._pieces(index))
                done = 0
                total = sum(piece.size for piece in pieces)
                for piece in pieces:
                    self.copy.read(piece, decrypt=piece != index.escrow)
                    done += piece.size
                    task.update(done, total)

    def restore(self, backups: ListedBackups, chosen: Iterable[SelectedSource], *, with_wal: bool) -> None:
        """Restore sources from the copy alone, each into a scratch server."""
        report_to(backups.vaults, self.reporter)
        for choice in sorted(chosen, key=lambda choice: kind_of(choice.source).verified_last):
            subject = f"{choice.source.name} in copy {self.copy.name}"
            try:
                self.findings.add(subject, self._restore_source(backups, choice, subject))
            except DAMAGE as error:
                self.findings.add(subject, [Finding(message=error.message)])
        for archive in continuous_archives(self.site.reading_from(backups.vaults), self.reporter) if with_wal else ():
            archive.verify(backups.catalog, self.findings, self.now, deep=True)

    def _restore_source(self, backups: ListedBackups, choice: SelectedSource, subject: str) -> list[Finding]:
        name = descriptor_name(self.site.slug, choice.point.id)
        text = read_descriptor_text(backups.vaults[next(iter(choice.point.vaults))], name)  # not from the cache
        descriptor = decode_descriptor(text, self.site.verifier, choice.point.summary.sha256)
        entry = next(entry for entry in choice.point.usable(descriptor.sources) if entry.name == choice.source.name)
        with self.reporter.task(f"restoring {subject}") as task:
            vault = backups.vaults[entry.vault]
            config = self.site.config
            return restore_or_read(
                VerifyCall(
                    entry=entry, descriptor=descriptor, vault=vault, config=config, reporter=self.reporter, task=task
                )
            )


def _contents(index: CopyIndex) -> str:
    return index.point or ("the escrow bundle" if index.escrow else "the newest WAL")
