"""The current state of a recovery point: which archives exist, and from which vault to read each source.

``catalog.py`` builds each ``Point`` by comparing the vaults' listings with the point's *summary*. That is the short
form of its descriptor, and says what the backup had stored when it *sealed* the point.

A point's signed summary has one *entry* for each source and vault. A source that is backed up to two vaults has two
entries, whose archives are *duplicates* of each other. An entry is:

- *stored* if the backup has written an archive for it, even a partial one;
- *available* if it is stored, and its archive is neither missing nor ruled out by ``--from-vault``;
- *complete* if it is available and not partial.

An archive in a vault that could not be listed is not known to be missing, so it counts as available.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import NamedTuple, TypeVar

from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.vault.points.descriptor import (
    CHECKSUMS,
    FAILED_TEST,
    RESTORED,
    Descriptor,
    Shrinkage,
    SourceEntry,
    Summary,
    Verification,
)

_Result = TypeVar("_Result")

SourceInVault = tuple[str, str]
"""The names of a source and a vault, which identify an entry within its point: ``("database/shop", "databases")``."""


@dataclass(frozen=True)
class Point:
    """A recovery point and the current state of its archives."""

    summary: Summary
    vaults: Mapping[str, str]
    """The id of the descriptor's archive, by the name of each vault that holds it."""
    missing_archives: frozenset[SourceInVault] = frozenset()
    """The entries whose archive is missing or was replaced."""
    unreachable_vaults: frozenset[str] = frozenset()
    """The point's vaults that could not be listed or are not configured."""
    pruned_vaults: frozenset[str] = frozenset()
    """The vaults that have pruned their part of the point. Set by ``explain_missing_archives``."""
    acknowledged: frozenset[SourceInVault] = frozenset()
    """The ``missing_archives`` that the user has given up with ``drkit status accept``."""
    verifications: tuple[Verification, ...] = ()
    """Oldest first. Each may cover only some of the sources."""
    shrinkage: tuple[Shrinkage, ...] = ()
    """The summary's reports that a source has lost most of its content, unless the user has accepted them."""
    excluded: frozenset[SourceInVault] = frozenset()
    """The entries that ``--from-vault`` rules out."""
    recovered: Descriptor | None = None
    """The descriptor of a point that a restore has just recovered from the WAL. No vault has such a point."""

    @property
    def id(self) -> str:
        return self.summary.id

    @property
    def created(self) -> datetime:
        """The start of the backup, in UTC."""
        return self.summary.created

    def has_group(self, group: str) -> bool:
        """Return whether the backup covered the group ``cluster`` or ``databases``, successfully or not."""
        if self.summary.before_undo:
            return False

        return any(entry.traits.group == group for entry in self.summary.sources)

    # What can be read

    @property
    def available_entries(self) -> tuple[SourceEntry, ...]:
        """The entries that still have an archive, duplicates included."""
        return tuple(entry for entry in self.summary.sources if self._is_available(entry))

    def entries_in(self, vault: str) -> tuple[SourceEntry, ...]:
        """Return the entries that still have an archive in one vault, complete or partial."""
        return tuple(entry for entry in self.available_entries if entry.vault == vault)

    @property
    def sources(self) -> tuple[SourceEntry, ...]:
        """The best entry of each source, even if it has failed: complete before partial, then reachable before not."""
        best: dict[str, SourceEntry] = {}
        for entry in self.summary.sources:
            best_so_far = best.get(entry.name)
            if best_so_far is None or self._rank(entry) > self._rank(best_so_far):
                best[entry.name] = entry

        return tuple(best.values())

    @property
    def complete_sources(self) -> tuple[SourceEntry, ...]:
        """The sources that have a complete archive, each once."""
        return tuple(source for source in self.sources if self._is_complete(source))

    @property
    def stored_sources(self) -> tuple[SourceEntry, ...]:
        """The sources that still have a complete or partial archive, each once."""
        return tuple(source for source in self.sources if self._is_available(source))

    @property
    def restorable_sources(self) -> tuple[SourceEntry, ...]:
        """The sources that a restore may choose by itself. A point that an undo has saved is used only by its id."""
        return () if self.summary.before_undo else self.usable_sources

    @property
    def usable_sources(self) -> tuple[SourceEntry, ...]:
        """The complete sources, and the partial ones that a restore completes from older backups."""
        return tuple(source for source in self.stored_sources if source.ok or source.traits.usable_if_partial)

    def usable(self, entries: Iterable[SourceEntry]) -> list[SourceEntry]:
        """Return the available entries that are as good as the best entry of their source.

        So a partial archive never replaces a complete one. Nor does an archive in an unreachable vault, whose id could
        not be checked, replace one that was listed.
        """
        best_ranks = {source.name: self._rank(source) for source in self.stored_sources}
        return [entry for entry in entries if self._rank(entry) == best_ranks.get(entry.name)]

    def with_best_entries(self, descriptor: Descriptor) -> Descriptor:
        """Return the point's descriptor without duplicates: each source has the entry that ``sources`` chooses."""
        best = {(source.name, source.vault) for source in self.sources}
        entries = tuple(entry for entry in descriptor.sources if (entry.name, entry.vault) in best)
        return descriptor.replace(sources=entries)

    def _is_available(self, entry: SourceEntry) -> bool:
        key = (entry.name, entry.vault)
        return entry.stored and key not in self.missing_archives and key not in self.excluded

    def _is_complete(self, entry: SourceEntry) -> bool:
        return entry.ok and self._is_available(entry)

    def _rank(self, entry: SourceEntry) -> tuple[bool, bool, bool]:
        """Return a sort key that is greater for the better of two duplicates."""
        is_reachable = entry.vault not in self.unreachable_vaults
        return self._is_complete(entry), self._is_available(entry), is_reachable

    # What is missing

    @property
    def complete(self) -> bool:
        """Whether every source still has a complete archive in at least one vault."""
        return all(self._is_complete(source) for source in self.sources)

    def complete_in(self, vault: str) -> bool:
        """Return whether the point was sealed complete and has no missing archive in this vault."""
        damaged_vaults = {vault_name for _, vault_name in self.missing_archives}
        return self.summary.complete and vault not in damaged_vaults

    @property
    def incomplete_in(self) -> tuple[str, ...]:
        """The sorted names of the vaults with a failed, partial or missing source."""
        vaults = {entry.vault for entry in self.summary.sources if not self._is_complete(entry)}
        return tuple(sorted(vaults))

    @property
    def missing_sources(self) -> tuple[str, ...]:
        """The names of the stored sources that have no archive left."""
        stored = dict.fromkeys(entry.name for entry in self.summary.stored_sources)
        available = {entry.name for entry in self.available_entries}
        return tuple(name for name in stored if name not in available)

    @property
    def pruned_sources(self) -> tuple[str, ...]:
        """The ``missing_sources`` whose archives were all pruned."""
        unpruned = {entry.name for entry in self.summary.stored_sources if entry.vault not in self.pruned_vaults}
        return tuple(name for name in self.missing_sources if name not in unpruned)

    @property
    def partly_pruned(self) -> bool:
        """Whether the point is incomplete only because of pruning."""
        pruned = self.pruned_sources
        if not pruned:
            return False

        return len(self.complete_sources) + len(pruned) == len(self.sources)

    @property
    def unexplained(self) -> frozenset[SourceInVault]:
        """The ``missing_archives`` that were neither pruned nor acknowledged."""
        unacknowledged = self.missing_archives - self.acknowledged
        return frozenset((source, vault) for source, vault in unacknowledged if vault not in self.pruned_vaults)

    # What was verified

    @property
    def verified(self) -> Verification | None:
        """The highest level at which all complete sources were verified, with the oldest of their times, or None.

        ``CHECKSUMS`` means that the archives were read. ``RESTORED`` is higher: they were also restored as a test.
        """
        return self.verified_except(())

    def verified_except(self, names: Collection[str]) -> Verification | None:
        """Return ``verified``, but require no verification of the sources with these names."""
        required = {source.name for source in self.complete_sources if source.name not in names}

        for level in (RESTORED, CHECKSUMS):
            times = self.verification_times(level)
            if times and required <= times.keys():
                return Verification(at=min(times.values()), level=level)

        return None

    def verified_in(self, vault: str) -> bool:
        """Return whether every source that was sealed complete in this vault was verified, here or in another vault.

        Missing archives count too, so that deleting one cannot change which points retention keeps.
        """
        required = {entry.name for entry in self.summary.complete_sources if entry.vault == vault}
        if not required:
            return False

        as_sealed = replace(self, missing_archives=frozenset(), excluded=frozenset())
        return required <= as_sealed.verification_times().keys()

    def can_record(self, record: Verification) -> bool:
        """Return whether a verification can be recorded without making pruned archives look missing.

        Retention keeps the newest verified point. If the record made this point verified in a vault that has already
        pruned its part, that vault would be expected to have it.
        """
        updated = replace(self, verifications=(*self.verifications, record))
        return not any(updated.verified_in(vault) and not self.verified_in(vault) for vault in self.pruned_vaults)

    def verification_times(self, level: str = CHECKSUMS) -> dict[str, datetime]:
        """Return when each source was last verified at ``level`` or higher, by name.

        Only complete archives that still exist count, and none that has failed its last test restore.
        """
        times: dict[str, datetime] = {}
        for record in self.verifications:
            if record.level not in {level, RESTORED}:
                continue

            for index, entry in enumerate(self.summary.sources):
                if self._is_complete(entry) and record.covers(index, entry):
                    times[entry.name] = record.at

        results = self.test_results()
        return {name: at for name, at in times.items() if results.get(name, True)}

    def read_times(self, source: SourceEntry) -> list[datetime]:
        """Return when verifications of any level read an archive, oldest first.

        Args:
            source: one of the objects in ``summary.sources``. An equal entry from elsewhere is not found.
        """
        index = next(index for index, entry in enumerate(self.summary.sources) if entry is source)
        reads = (record for record in self.verifications if record.level != FAILED_TEST)

        return [record.at for record in reads if record.covers(index, source)]

    def test_results(self) -> dict[str, bool]:
        """Return whether each source has passed its last test restore, by name. Untested sources are left out."""
        tests = [record for record in self.verifications if record.level in {RESTORED, FAILED_TEST}]

        results = {}
        for record in tests:
            for index, entry in enumerate(self.summary.sources):
                if self._is_available(entry) and record.covers(index, entry):
                    results[entry.name] = record.level == RESTORED

        return results

    def make_verification(self, at: datetime, level: str, verified: Iterable[SourceEntry]) -> Verification:
        """Return the record that these entries were verified. The caller signs and stores it."""
        covered = {(entry.name, entry.vault) for entry in verified}
        complete = {(entry.name, entry.vault) for entry in self.summary.complete_sources}
        if covered == complete:
            return Verification(at=at, level=level, sources=None)

        indexes = [index for index, entry in enumerate(self.summary.sources) if (entry.name, entry.vault) in covered]
        return Verification(at=at, level=level, sources=tuple(indexes))


def regular_points(points: Iterable[Point]) -> list[Point]:
    """Return the points of backups, without those in which ``drkit undo`` has saved what it then overwrote."""
    return [point for point in points if not point.summary.before_undo]


class FailedTest(NamedTuple):
    """The newest backup of a source that was tested, and has failed, and the newest one that has passed."""

    failed: Point
    passed: Point | None


def failed_tests(points: Sequence[Point]) -> dict[str, FailedTest]:
    """Return the sources whose newest tested backup has failed, by name. ``points`` are newest first.

    The damage is usually in the live data, so the untested backups after that one have it too.
    """
    failed: dict[str, Point] = {}
    passed: dict[str, Point] = {}

    for point in regular_points(points):
        for name, has_passed in point.test_results().items():
            if has_passed:
                passed.setdefault(name, point)
            elif name not in passed:
                failed.setdefault(name, point)

    return {name: FailedTest(point, passed.get(name)) for name, point in failed.items()}


def superseded_points(points: Sequence[Point]) -> list[Point]:
    """Return the backups of a cluster that a restore has replaced.

    ``restored_by`` is the id of the restore that built a point's cluster, and is empty for the original cluster. The
    ids sort by time, so the greatest is that of the current cluster.
    """
    last_restore = max((point.summary.restored_by for point in points), default="")

    return [point for point in points if point.summary.restored_by < last_restore]


class SourceArchives(Mapping[str, SourceEntry]):
    """The entry of the archive in use for each source name, with fallback to a duplicate in another vault.

    Each vault gets its own dump, with its own checksum and fingerprint. A failed read therefore cannot continue in a
    duplicate: the work starts again, and all later steps must use the duplicate's entry.

    Args:
        entries: all usable entries, in order of preference.
    """

    def __init__(self, entries: Iterable[SourceEntry]) -> None:
        self._usable: dict[str, list[SourceEntry]] = {}
        self._in_use: dict[str, SourceEntry] = {}

        for entry in entries:
            self._usable.setdefault(entry.name, []).append(entry)
            self._in_use.setdefault(entry.name, entry)

    def __getitem__(self, name: str) -> SourceEntry:
        return self._in_use[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._in_use)

    def __len__(self) -> int:
        return len(self._in_use)

    def usable(self, name: str) -> list[SourceEntry]:
        """Return the entries that may be read for a source, one for each of its vaults."""
        return list(self._usable[name])

    def has_fallback(self, name: str) -> bool:
        """Return whether a source has a less preferred archive than the one in use."""
        return self._in_use[name] in self._usable[name][:-1]

    def is_usable(self, entry: SourceEntry) -> bool:
        """Return whether the entry's archive may be read. Raise ``KeyError`` for an unknown source."""
        return entry in self._usable[entry.name]

    def use(self, entry: SourceEntry) -> None:
        """Use this entry for its source from now on, even if it is not a usable one."""
        self._in_use[entry.name] = entry

    def with_fallback(self, work: Callable[[], _Result], warn: Callable[[str], None]) -> _Result:
        """Call ``work``, and call it again with the next duplicate whenever it cannot read an archive.

        Args:
            work: looks its sources up in this mapping, reads them with ``archive_reader``, and can be repeated.
            warn: receives a message for each fallback.

        Raises:
            DrkitError: a source cannot be read from any vault, or ``work`` failed for another reason.
        """
        errors_by_source: dict[str, dict[str, DrkitError]] = {}
        while True:
            try:
                return work()
            except DrkitError as error:
                failed = self._unreadable_entry(error)
                if failed is None or process.is_stopping():
                    raise

                errors_by_vault = errors_by_source.setdefault(failed.name, {})
                errors_by_vault[failed.vault] = error

                untried = [entry for entry in self._usable[failed.name] if entry.vault not in errors_by_vault]
                if not untried:
                    error.message = "\n".join(failure.message for failure in errors_by_vault.values())
                    error.transient = any(failure.transient for failure in errors_by_vault.values())
                    raise

                duplicate = untried[0]
                self.use(duplicate)
                warn(fallback_message(failed.name, failed.vault, duplicate.vault, error))

    def _unreadable_entry(self, error: DrkitError) -> SourceEntry | None:
        """Return the usable entry that the error is about, or None if the error has another cause."""
        for entries in self._usable.values():
            for entry in entries:
                if entry == error.unreadable:
                    return entry

        return None


def fallback_message(subject: str, failed_vault: str, next_vault: str, error: DrkitError) -> str:
    """Return the warning for a fallback to another vault, with the error's first line as the reason."""
    reason, _, _ = error.message.partition("\n")
    return f"cannot read {subject} from vault {failed_vault}, using the archive in vault {next_vault}: {reason}"
