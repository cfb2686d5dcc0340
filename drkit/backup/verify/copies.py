"""The verification of a locked copy. Nothing is recorded in the bucket.

A copy consists of *pieces*, each a version of an object in the bucket, and of signed *indexes* that name them. It can
be verified in three depths: list the pieces, download them, or restore the sources from them.

``drkit verify`` lists them, and with ``--deep`` also downloads the newest. If ``--from-vault`` names the copy, it
downloads them, or with ``--deep`` restores them. Errors of the classes in ``DAMAGE`` become findings, also inside
``FindingLog.collect``, and the verification continues.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from drkit.backup.verify.archives import restore_or_read
from drkit.common.findings import Finding
from drkit.common.phases import Phase
from drkit.common.progress import Reporter
from drkit.common.text_format import join_truncated
from drkit.sources.interfaces.finding_log import FindingLog
from drkit.sources.interfaces.source_kind import VerifyCall
from drkit.sources.interfaces.trial_restore import DAMAGE
from drkit.sources.kinds import continuous_archives, kind_of, plain_name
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

_MAX_SHOWN = 3


@dataclass(frozen=True)
class CopyVerification:
    """The checks of one copy. Each raises a ``DrkitError`` only if the bucket cannot be reached."""

    site: Site
    copy: StoredCopy
    findings: FindingLog
    reporter: Reporter
    now: datetime

    def check_versions(self) -> Sequence[CopyIndex]:
        """Check that each version that should still be locked exists, and return the intact indexes, oldest first."""
        copy = self.copy

        # After a break-in, the user sets ignore_after to hide later uploads. This machine's own would look missing.
        recorded = {} if copy.settings.ignore_after else sealed_indexes(copy).read()
        with self.reporter.task(f"listing copy {copy.name}"):
            listing = copy.read_indexes(self.site.verifier, use_cache=False)
            present = set(copy.bucket.versions(copy.root))

        # An untrusted index is not damage. An attacker could lock one for years, and so fail every verification.
        for error in listing.untrusted:
            self.reporter.warn(f"ignored: {error.message}")

        damage = self._find_damage(listing.indexes, recorded, present)
        self._report_damage(damage)
        return [index for index in listing.indexes if index.key not in damage]

    def _find_damage(
        self, indexes: Sequence[CopyIndex], recorded: Mapping[str, datetime], present: Container[ObjectVersion]
    ) -> dict[str, str]:
        """Return what is wrong with each index whose lock has not ended, by key."""
        listed = {index.key for index in indexes}

        damage = {}
        for key, locked_until in recorded.items():
            if locked_until > self.now and key not in listed:
                damage[key] = "is missing or damaged"

        for index in self._still_locked(indexes):
            if problem := self._describe_missing_pieces(index, present):
                damage[index.key] = problem

        return damage

    def _describe_missing_pieces(self, index: CopyIndex, present: Container[ObjectVersion]) -> str:
        """Return what is wrong with an index, or an empty string if the bucket has all its pieces."""
        try:
            missing = [piece.key for piece in self._pieces(index) if piece.location not in present]
        except DAMAGE as error:
            return f"cannot be used: {error.message}"

        if missing:
            return f"names missing objects: {join_truncated(missing, _MAX_SHOWN)}"
        return ""

    def _report_damage(self, damage: Mapping[str, str]) -> None:
        """Report damaged indexes, and record them so that ``drkit backups copy`` does not rely on them.

        A locked copy cannot be repaired. So damage is an error only until ``drkit backups copy`` has stored what is due
        again.
        """
        record = damaged_indexes(self.copy)
        replaced = {key for key, is_replaced in record.read().items() if is_replaced}
        record.write({key: key in replaced for key in damage})

        with self.findings.collect(f"locked versions of copy {self.copy.name}") as problems:
            for key, problem in damage.items():
                message = f"the index {key} {problem}"
                if key in replaced:
                    self.reporter.warn(message)
                else:
                    problems.append(f"{message}; to replace it: drkit backups copy")

    def read_newest(self, indexes: Sequence[CopyIndex], point: str = "") -> None:
        """Download pieces, and compare them with their checksums.

        These are the pieces of ``point``, or else of the newest index with each source, WAL, and the configuration.
        """
        if point:
            of_point = [index for index in indexes if index.point == point]
            newest = of_point[-1:]
        else:
            newest = self._newest_indexes(indexes)

        with Phase(self.reporter, f"reading copy {self.copy.name}", len(newest)) as phase:
            for index in newest:
                self._read(index, phase)

    def _newest_indexes(self, indexes: Sequence[CopyIndex]) -> list[CopyIndex]:
        # Once a lock has ended, the bucket may be deleting the pieces.
        candidates = self._still_locked(indexes) or indexes

        newest_by_subject = {}
        for index in sorted(candidates, key=lambda index: (index.point, index.created)):
            subjects = index.sources or (_describe_contents(index),)
            for subject in subjects:
                newest_by_subject[subject] = index

        distinct = {index.key: index for index in newest_by_subject.values()}
        return list(distinct.values())

    def _read(self, index: CopyIndex, phase: Phase) -> None:
        subject = f"{_describe_contents(index)} in copy {self.copy.name}"

        with self.findings.collect(subject), phase.step(f"reading {subject}", f"read {subject}") as task:
            pieces = dict.fromkeys(self._pieces(index))
            total_bytes = sum(piece.size for piece in pieces)

            bytes_read = 0
            for piece in pieces:
                self.copy.read(piece, decrypt=piece != index.configuration)  # that is stored as it was sealed
                bytes_read += piece.size
                task.update(bytes_read, total_bytes)

    def restore(self, backups: ListedBackups, chosen: Sequence[SelectedSource], *, with_wal: bool) -> None:
        """Restore sources from the copy alone, each into a scratch server."""
        report_to(backups.vaults, self.reporter)

        with Phase(self.reporter, f"testing the backups in copy {self.copy.name}", len(chosen)) as phase:
            for choice in sorted(chosen, key=lambda choice: kind_of(choice.source).verified_last):
                subject = f"{choice.source.name} in copy {self.copy.name}"
                try:
                    self.findings.add(subject, self._restore_source(backups, choice, subject, phase))
                except DAMAGE as error:
                    self.findings.add(subject, [Finding(message=error.message)])

        if with_wal:
            for archive in continuous_archives(self.site.reading_from(backups.vaults), self.reporter):
                archive.verify(backups.catalog, self.findings, self.now, deep=True)

    def _restore_source(
        self, backups: ListedBackups, choice: SelectedSource, subject: str, phase: Phase
    ) -> list[Finding]:
        # The descriptor must come from the bucket too, and not from this machine's cache.
        point = choice.point
        first_vault = next(iter(point.vaults))
        text = read_descriptor_text(backups.vaults[first_vault], descriptor_name(self.site.slug, point.id))
        descriptor = decode_descriptor(text, self.site.verifier, point.summary.sha256)

        entry = next(entry for entry in point.usable(descriptor.sources) if entry.name == choice.source.name)
        with phase.step(f"restoring {subject}", f"test {plain_name(entry.name)}") as task:
            call = VerifyCall(
                entry=entry,
                descriptor=descriptor,
                vault=backups.vaults[entry.vault],
                config=self.site.config,
                reporter=self.reporter,
                task=task,
            )
            return restore_or_read(call)

    def _still_locked(self, indexes: Iterable[CopyIndex]) -> list[CopyIndex]:
        return [index for index in indexes if index.locked_until > self.now]

    def _pieces(self, index: CopyIndex) -> list[Piece]:
        """Return the pieces that an index names. For a linked repository, that downloads the list of its files."""
        pieces = list(index.pieces())

        for file_list in index.linked.values():
            for pieces_of_file in self.copy.repository_files(file_list).values():
                pieces += pieces_of_file

        if index.configuration is not None:
            pieces.append(index.configuration)

        return pieces


def _describe_contents(index: CopyIndex) -> str:
    if index.point:
        return index.point
    if index.configuration:
        return "the stored configuration"
    return "the newest WAL"
