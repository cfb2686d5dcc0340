"""The current state of a recovery point: which archives exist, and which copy of a source to use."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import TypeVar

from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.vault.points.descriptor import CHECKSUMS, RESTORED, Descriptor, Shrinkage, SourceEntry, Summary, Verification

_Result = TypeVar("_Result")


@dataclass(frozen=True)
class Point:
    """A recovery point and the current state of its archives."""

    summary: Summary
    vaults: Mapping[str, str]
    """The id of the descriptor's archive in each vault that holds it."""
    missing_archives: frozenset[tuple[str, str]] = frozenset()
    """(source, vault) of each archive that is missing or was replaced."""
    unreachable_vaults: frozenset[str] = frozenset()
    """The point's vaults that could not be listed or are not configured."""
    pruned_vaults: frozenset[str] = frozenset()
    """The vaults that have pruned their part of the point. Set by ``explain_missing_archives``."""
    acknowledged: frozenset[tuple[str, str]] = frozenset()
    """The ``missing_archives`` that the user has acknowledged."""
    verifications: tuple[Verification, ...] = ()
    """Oldest first. Each may cover only some of the sources."""
    shrinkage: tuple[Shrinkage, ...] = ()
    """The losses that its summary reports and the user has not accepted."""
    excluded: frozenset[tuple[str, str]] = frozenset()
    """Source and vault of the copies that ``--from-vault`` rules out."""
    recovered: Descriptor | None = None
    """The descriptor of a point that a restore has just recovered from the WAL. No vault has it."""

    @property
    def id(self) -> str:
        return self.summary.id

    @property
    def created(self) -> datetime:
        """The start of the backup, in UTC."""
        return self.summary.created

    @property
    def complete(self) -> bool:
        """Whether every source still has a complete archive in at least one vault."""
        return all(self._is_complete(source) for source in self.sources)

    @property
    def incomplete_in(self) -> tuple[str, ...]:
        """The vaults with a failed, partial or missing source."""
        return tuple(sorted({source.vault for source in self.summary.sources if not self._is_complete(source)}))

    @property
    def missing_sources(self) -> tuple[str, ...]:
        """The stored sources that have no archive left."""
        stored = dict.fromkeys(source.name for source in self.summary.stored_sources)
        remaining = {source.name for source in self.copies}
        return tuple(name for name in stored if name not in remaining)

    @property
    def pruned_sources(self) -> tuple[str, ...]:
        """The ``missing_sources`` whose archives were all pruned."""
        unpruned = {source.name for source in self.summary.stored_sources if source.vault not in self.pruned_vaults}
        return tuple(name for name in self.missing_sources if name not in unpruned)

    @property
    def unexplained(self) -> frozenset[tuple[str, str]]:
        """The ``missing_archives`` that were neither pruned nor acknowledged."""
        return frozenset(
            copy for copy in self.missing_archives - self.acknowledged if copy[1] not in self.pruned_vaults
        )

    @property
    def partly_pruned(self) -> bool:
        """Whether the point is incomplete only because of pruning."""
        return bool(self.pruned_sources) and len(self.complete_sources) + len(self.pruned_sources) == len(self.sources)

    @property
    def sources(self) -> tuple[SourceEntry, ...]:
        """The best entry of each source: complete before partial, then reachable before unreachable."""
        best: dict[str, SourceEntry] = {}
        for source in self.summary.sources:
            before = best.get(source.name)
            if before is None or self._rank(source) > self._rank(before):
                best[source.name] = source
        return tuple(best.values())

    @property
    def copies(self) -> tuple[SourceEntry, ...]:
        """The entries of all existing archives, one per source and vault."""
        return tuple(source for source in self.summary.stored_sources if self._is_available(source))

    def complete_in(self, vault: str) -> bool:
        """Return whether the point was sealed complete and has no missing archive in this vault."""
        return self.summary.complete and not any(name == vault for _, name in self.missing_archives)

    @property
    def complete_sources(self) -> tuple[SourceEntry, ...]:
        """The sources that have a complete archive, each once."""
        return tuple(source for source in self.sources if self._is_complete(source))

    @property
    def stored_sources(self) -> tuple[SourceEntry, ...]:
        """The sources that have a complete or partial archive, each once."""
        return tuple(source for source in self.sources if source.stored and self._is_available(source))

    @property
    def restorable_sources(self) -> tuple[SourceEntry, ...]:
        """The complete sources, and the partial ones that a restore completes from older ones.

        drkit may choose these by itself, which it never does with what an undo has saved.
        """
        if self.summary.before_undo:
            return ()
        return tuple(source for source in self.stored_sources if source.ok or source.traits.usable_if_partial)

    def has_group(self, group: str) -> bool:
        """Return whether the backup covered the group ``cluster`` or ``databases``, successfully or not."""
        return not self.summary.before_undo and any(source.traits.group == group for source in self.summary.sources)

    def copies_in(self, vault: str) -> tuple[SourceEntry, ...]:
        """Return the entries of the archives that exist in one vault."""
        return tuple(source for source in self.copies if source.vault == vault)

    @property
    def verified(self) -> Verification | None:
        """The highest level at which all complete sources were verified, with the oldest of their times."""
        return self.verified_except(())

    def verified_except(self, names: Collection[str]) -> Verification | None:
        """Return ``verified`` for the other sources."""
        complete = {source.name for source in self.complete_sources if source.name not in names}
        for level in (RESTORED, CHECKSUMS):
            times = self.verification_times(level)
            if times and complete <= times.keys():
                return Verification(at=min(times.values()), level=level)
        return None

    def verified_in(self, vault: str) -> bool:
        """Return whether every complete source of this vault was verified, in any vault.

        Missing archives count too, so that deleting one cannot change which points retention keeps.
        """
        names = {source.name for source in self.summary.complete_sources if source.vault == vault}
        return (
            bool(names)
            and names <= replace(self, missing_archives=frozenset(), excluded=frozenset()).verification_times().keys()
        )

    def can_record(self, record: Verification) -> bool:
        """Return whether a verification can be recorded without making pruned archives look missing.

        Retention keeps the newest verified point, so a vault that has pruned its part would be expected to have it.
        """
        updated = replace(self, verifications=(*self.verifications, record))
        return not any(updated.verified_in(vault) and not self.verified_in(vault) for vault in self.pruned_vaults)

    def verification_times(self, level: str = CHECKSUMS) -> dict[str, datetime]:
        """Return when each source was last verified at ``level`` or higher, by name.

        Only complete archives that still exist count.
        """
        times: dict[str, datetime] = {}
        for record in self.verifications:
            if record.level in {level, RESTORED}:
                for index, source in enumerate(self.summary.sources):
                    if self._is_complete(source) and (record.sources is None or index in record.sources):
                        times[source.name] = record.at
        return times

    def make_verification(self, at: datetime, level: str, verified: Iterable[SourceEntry]) -> Verification:
        """Return a verification record for these sources."""
        archives = {(source.name, source.vault) for source in verified}
        indexes = [index for index, entry in enumerate(self.summary.sources) if (entry.name, entry.vault) in archives]
        covers_all = archives == {(source.name, source.vault) for source in self.summary.complete_sources}
        return Verification(at=at, level=level, sources=None if covers_all else tuple(indexes))

    def read_times(self, source: SourceEntry) -> list[datetime]:
        """Return when verifications of any level read this copy, an entry of the summary."""
        index = next(index for index, entry in enumerate(self.summary.sources) if entry is source)
        return [
            record.at
            for record in self.verifications
            if (source.ok if record.sources is None else index in record.sources)
        ]

    def usable(self, entries: Iterable[SourceEntry]) -> list[SourceEntry]:
        """Return the entries that are as good as the best copy of their source.

        A partial copy never replaces a complete one. Nor does a copy whose archive id could not be checked.
        """
        best = {source.name: self._rank(source) for source in self.stored_sources}
        return [entry for entry in entries if self._rank(entry) == best.get(entry.name)]

    def with_best_copies(self, descriptor: Descriptor) -> Descriptor:
        """Return the descriptor reduced to the best entry of each source."""
        best = {(source.name, source.vault) for source in self.sources}
        return descriptor.replace(
            sources=tuple(entry for entry in descriptor.sources if (entry.name, entry.vault) in best)
        )

    def _is_available(self, source: SourceEntry) -> bool:
        copy = (source.name, source.vault)
        return copy not in self.missing_archives and copy not in self.excluded

    def _is_complete(self, source: SourceEntry) -> bool:
        return source.ok and self._is_available(source)

    def _rank(self, source: SourceEntry) -> tuple[bool, bool, bool]:
        return (
            self._is_complete(source),
            source.stored and self._is_available(source),
            source.vault not in self.unreachable_vaults,
        )


def regular_points(points: Iterable[Point]) -> list[Point]:
    """Return the points of backups, without those that an undo has saved."""
    return [point for point in points if not point.summary.before_undo]


class SourceCopies(Mapping[str, SourceEntry]):
    """The copy in use for each source name, with fallback to another vault's copy.

    Each vault gets its own dump, with its own checksum and fingerprint. A failed read therefore cannot continue in
    another copy: the work starts again, and all later steps must use that copy's descriptor entry.

    Args:
        entries: all usable copies, in order of preference.
    """

    def __init__(self, entries: Iterable[SourceEntry]) -> None:
        self._all: dict[str, list[SourceEntry]] = {}
        for entry in entries:
            self._all.setdefault(entry.name, []).append(entry)
        self._in_use = {name: copies[0] for name, copies in self._all.items()}

    def __getitem__(self, name: str) -> SourceEntry:
        return self._in_use[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._in_use)

    def __len__(self) -> int:
        return len(self._in_use)

    def is_usable(self, entry: SourceEntry) -> bool:
        """Return whether this copy may be read."""
        return entry in self._all[entry.name]

    def use(self, entry: SourceEntry) -> None:
        """Use this copy of its source from now on."""
        self._in_use[entry.name] = entry

    def with_fallback(self, work: Callable[[], _Result], warn: Callable[[str], None]) -> _Result:
        """Call ``work``, and call it again with the next copy whenever it cannot read an archive.

        Args:
            work: looks its sources up in this mapping, reads them with ``archive_reader``, and can be repeated.
            warn: receives a message for each fallback.

        Raises:
            DrkitError: no copy of a source can be read, or ``work`` failed for another reason.
        """
        failures: dict[str, dict[str, DrkitError]] = {}
        while True:
            try:
                return work()
            except DrkitError as error:
                failed = next(
                    (copy for copies in self._all.values() for copy in copies if copy == error.unreadable), None
                )
                if failed is None or process.is_stopping():
                    raise
                errors = failures.setdefault(failed.name, {})
                errors[failed.vault] = error
                untried = [copy for copy in self._all[failed.name] if copy.vault not in errors]
                if not untried:
                    error.message = "\n".join(failure.message for failure in errors.values())
                    error.transient = any(failure.transient for failure in errors.values())
                    raise
                self.use(untried[0])
                warn(fallback_message(failed.name, failed.vault, untried[0].vault, error))


def fallback_message(subject: str, failed_vault: str, next_vault: str, error: DrkitError) -> str:
    """Return the warning for a fallback to another vault."""
    reason = error.message.partition("\n")[0]
    return f"cannot read {subject} from vault {failed_vault}, using the copy in vault {next_vault}: {reason}"


def superseded_points(points: Sequence[Point]) -> list[Point]:
    """Return the backups of a cluster that a restore has replaced, according to the points with the main signature."""
    current = max((point.summary.restored_by for point in points if not point.summary.delegated), default="")
    return [point for point in points if point.summary.restored_by < current]
