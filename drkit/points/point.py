"""The current state of a recovery point: which archives exist, and which copy of a source to use."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from drkit.clock import from_text
from drkit.points.descriptor import CHECKSUMS, RESTORED, Verification

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import datetime

    from drkit.points.descriptor import Descriptor, Shrinkage, SourceEntry, Summary


@dataclass(frozen=True)
class Point:
    """A recovery point and the current state of its archives."""

    summary: Summary
    vaults: Mapping[str, str]
    """The id of the descriptor's archive in each vault that holds it."""
    gone: frozenset[tuple[str, str]] = frozenset()
    """(source, vault) of each archive that is missing or was replaced."""
    silent: frozenset[str] = frozenset()
    """The point's vaults that could not be listed or are not configured."""
    thinned: frozenset[str] = frozenset()
    """The vaults that have pruned their part of the point. Set by ``explain_missing_archives``."""
    accepted: frozenset[tuple[str, str]] = frozenset()
    """The ``missing_archives`` that the user has acknowledged."""
    verifications: tuple[Verification, ...] = ()
    """Oldest first. Each may cover only some of the sources."""
    shrinkage: tuple[Shrinkage, ...] = ()
    """The losses that its summary reports and the user has not accepted."""
    excluded: frozenset[tuple[str, str]] = frozenset()
    """Source and vault of the copies that ``--from-vault`` rules out."""

    @property
    def id(self) -> str:
        return self.summary.id

    @property
    def created(self) -> datetime:
        """The start of the backup, in UTC."""
        return from_text(self.summary.created)

    @property
    def complete(self) -> bool:
        """Whether every source still has a complete archive in at least one vault."""
        return all(self._whole(source) for source in self.sources)

    @property
    def incomplete_in(self) -> tuple[str, ...]:
        """The vaults with a failed, partial or missing source."""
        return tuple(sorted({source.vault for source in self.summary.sources if not self._whole(source)}))

    @property
    def missing(self) -> tuple[str, ...]:
        """The stored sources that have no archive left."""
        stored = dict.fromkeys(source.name for source in self.summary.stored_sources)
        remaining = {source.name for source in self.copies}
        return tuple(name for name in stored if name not in remaining)

    @property
    def removed(self) -> tuple[str, ...]:
        """The ``missing_sources`` whose archives were all pruned."""
        kept = {source.name for source in self.summary.stored_sources if source.vault not in self.thinned}
        return tuple(name for name in self.missing if name not in kept)

    @property
    def lost(self) -> frozenset[tuple[str, str]]:
        """The ``missing_archives`` that were neither pruned nor acknowledged."""
        return frozenset(copy for copy in self.gone - self.accepted if copy[1] not in self.thinned)

    @property
    def thinned_out(self) -> bool:
        """Whether the point is incomplete only because of pruning."""
        return bool(self.removed) and len(self.whole_sources) + len(self.removed) == len(self.sources)

    @property
    def sources(self) -> tuple[SourceEntry, ...]:
        """The best entry of each source: complete before partial, then reachable before unreachable."""
        best: dict[str, SourceEntry] = {}
        for source in self.summary.sources:
            before = best.get(source.name)
            if before is None or self._worth(source) > self._worth(before):
                best[source.name] = source
        return tuple(best.values())

    @property
    def copies(self) -> tuple[SourceEntry, ...]:
        """The entries of all existing archives, one per source and vault."""
        return tuple(source for source in self.summary.stored_sources if self._is_there(source))

    def complete_in(self, vault: str) -> bool:
        """Return whether the point was sealed complete and has no missing archive in this vault."""
        return self.summary.complete and not any(name == vault for _, name in self.gone)

    @property
    def whole_sources(self) -> tuple[SourceEntry, ...]:
        """The sources that have a complete archive, each once."""
        return tuple(source for source in self.sources if self._whole(source))

    @property
    def stored_sources(self) -> tuple[SourceEntry, ...]:
        """The sources that have a complete or partial archive, each once."""
        return tuple(source for source in self.sources if source.stored and self._is_there(source))

    def part(self, vault: str) -> tuple[SourceEntry, ...]:
        """Return the entries of the archives that exist in one vault."""
        return tuple(source for source in self.copies if source.vault == vault)

    @property
    def verified(self) -> Verification | None:
        """The highest level at which all complete sources were verified, with the oldest of their times."""
        complete = {source.name for source in self.whole_sources}
        for level in (RESTORED, CHECKSUMS):
            times = self.proofs(level)
            if times and complete <= times.keys():
                return Verification(min(times.values()), level)
        return None

    def verified_in(self, vault: str) -> bool:
        """Return whether every complete source of this vault was verified, in any vault.

        Missing archives count too, so that deleting one cannot change which points retention keeps.
        """
        names = {source.name for source in self.summary.whole_sources if source.vault == vault}
        return bool(names) and names <= replace(self, gone=frozenset(), excluded=frozenset()).proofs().keys()

    def may_note(self, record: Verification) -> bool:
        """Return whether a verification can be recorded without making pruned archives look missing.

        Retention keeps the newest verified point, so a vault that has pruned its part would be expected to have it.
        """
        updated = replace(self, verifications=(*self.verifications, record))
        return not any(updated.verified_in(vault) and not self.verified_in(vault) for vault in self.thinned)

    def proofs(self, level: str = CHECKSUMS) -> dict[str, str]:
        """Return when each source was last verified at ``level`` or higher (RFC 3339, UTC), by name.

        Only complete archives that still exist count.
        """
        times: dict[str, str] = {}
        for record in self.verifications:
            if record.level in {level, RESTORED}:
                for index, source in enumerate(self.summary.sources):
                    if self._whole(source) and (record.sources is None or index in record.sources):
                        times[source.name] = record.at
        return times

    def verification(self, at: str, level: str, taken: Iterable[SourceEntry]) -> Verification:
        """Return a verification record for these sources."""
        archives = {(source.name, source.vault) for source in taken}
        indexes = [index for index, entry in enumerate(self.summary.sources) if (entry.name, entry.vault) in archives]
        covers_all = archives == {(source.name, source.vault) for source in self.summary.whole_sources}
        return Verification(at, level, None if covers_all else tuple(indexes))

    def read_times(self, source: SourceEntry) -> list[str]:
        """Return when verifications of any level read this copy, an entry of the summary."""
        index = self.summary.sources.index(source)
        return [
            record.at
            for record in self.verifications
            if (source.ok if record.sources is None else index in record.sources)
        ]

    def usable(self, entries: Iterable[SourceEntry]) -> list[SourceEntry]:
        """Return those of its entries that are as good as the best copy of their source.

        A partial copy never replaces a complete one. Nor does a copy whose archive id could not be checked.
        """
        best = {source.name: self._worth(source) for source in self.stored_sources}
        return [entry for entry in entries if self._worth(entry) == best.get(entry.name)]

    def drawn_on(self, descriptor: Descriptor) -> Descriptor:
        """Return the descriptor reduced to the best entry of each source."""
        best = {(source.name, source.vault) for source in self.sources}
        return replace(
            descriptor, sources=tuple(entry for entry in descriptor.sources if (entry.name, entry.vault) in best)
        )

    def _is_there(self, source: SourceEntry) -> bool:
        copy = (source.name, source.vault)
        return copy not in self.gone and copy not in self.excluded

    def _whole(self, source: SourceEntry) -> bool:
        return source.ok and self._is_there(source)

    def _worth(self, source: SourceEntry) -> tuple[bool, bool, bool]:
        return self._whole(source), source.stored and self._is_there(source), source.vault not in self.silent
