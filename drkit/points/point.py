"""A recovery point as the vaults have it now: which archives are there, and which of several is drawn on. Pure."""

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
    """A recovery point as the vaults have it now."""

    summary: Summary
    vaults: Mapping[str, str]
    """The vaults that hold its descriptor, and the id of the archive with it there."""
    gone: frozenset[tuple[str, str]] = frozenset()
    """Source and vault where the archive is gone, or is another than the one that was sealed."""
    silent: frozenset[str] = frozenset()
    """The vaults with a part of it that did not answer, or are not configured."""
    thinned: frozenset[str] = frozenset()
    """The vaults whose retention has removed their part of it, where somebody asked (``vanished.judged``)."""
    accepted: frozenset[tuple[str, str]] = frozenset()
    """Likewise those of ``gone`` of which the user knows."""
    verifications: tuple[Verification, ...] = ()
    """Oldest first. They add up: one that took a few sources says nothing of the others."""
    shrinkage: tuple[Shrinkage, ...] = ()
    """The losses that its summary reports and the user has not accepted."""
    excluded: frozenset[tuple[str, str]] = frozenset()
    """Source and vault of the copies that ``--from-vault`` rules out."""

    @property
    def id(self) -> str:
        """The point's id."""
        return self.summary.id

    @property
    def created(self) -> datetime:
        """When its run began, UTC."""
        return from_text(self.summary.created)

    @property
    def complete(self) -> bool:
        """Whether every source was sealed whole and is still there, in one vault at least."""
        return all(self._whole(source) for source in self.sources)

    @property
    def incomplete_in(self) -> tuple[str, ...]:
        """The vaults whose own part of it is not whole."""
        return tuple(sorted({source.vault for source in self.summary.sources if not self._whole(source)}))

    @property
    def missing(self) -> tuple[str, ...]:
        """Sources that were sealed and of which no archive is left."""
        stored = dict.fromkeys(source.name for source in self.summary.stored_sources)
        left = {source.name for source in self.copies}
        return tuple(name for name in stored if name not in left)

    @property
    def removed(self) -> tuple[str, ...]:
        """Those of ``missing`` that retention removed, and nothing else."""
        kept = {source.name for source in self.summary.stored_sources if source.vault not in self.thinned}
        return tuple(name for name in self.missing if name not in kept)

    @property
    def lost(self) -> frozenset[tuple[str, str]]:
        """Those of ``gone`` that neither retention nor the user can explain."""
        return frozenset(each for each in self.gone - self.accepted if each[1] not in self.thinned)

    @property
    def thinned_out(self) -> bool:
        """Whether it lacks something, and all of that was removed by retention."""
        return bool(self.removed) and len(self.whole_sources) + len(self.removed) == len(self.sources)

    @property
    def sources(self) -> tuple[SourceEntry, ...]:
        """Each source once, by the best there is of it: whole before in part, and in a vault that answers."""
        best: dict[str, SourceEntry] = {}
        for source in self.summary.sources:
            before = best.get(source.name)
            if before is None or self._worth(source) > self._worth(before):
                best[source.name] = source
        return tuple(best.values())

    @property
    def copies(self) -> tuple[SourceEntry, ...]:
        """Every archive of it that is there: of a source in two vaults both."""
        return tuple(source for source in self.summary.stored_sources if self._is_there(source))

    def complete_in(self, vault: str) -> bool:
        """Whether every source was sealed whole, and those in this vault are still there.

        What became of its other parts is for other vaults' retention to say.
        """
        return self.summary.complete and not any(where == vault for _, where in self.gone)

    @property
    def whole_sources(self) -> tuple[SourceEntry, ...]:
        """The sources that can be restored from it, each once."""
        return tuple(source for source in self.sources if self._whole(source))

    @property
    def stored_sources(self) -> tuple[SourceEntry, ...]:
        """These, and those of which it has a part alone."""
        return tuple(source for source in self.sources if source.stored and self._is_there(source))

    def part(self, vault: str) -> tuple[SourceEntry, ...]:
        """What is there of it in one vault."""
        return tuple(source for source in self.copies if source.vault == vault)

    @property
    def verified(self) -> Verification | None:
        """How deeply all that is whole in it was verified, and since when; None where anything never was."""
        whole = {source.name for source in self.whole_sources}
        for level in (RESTORED, CHECKSUMS):
            proofs = self.proofs(level)
            if proofs and whole <= proofs.keys():
                return Verification(min(proofs.values()), level)
        return None

    def verified_in(self, vault: str) -> bool:
        """Whether every source that was sealed whole in this vault was verified, if only by its archive in another.

        What is gone by now counts as well: retention must not come to other points because something vanished.
        """
        own = {source.name for source in self.summary.whole_sources if source.vault == vault}
        return bool(own) and own <= replace(self, gone=frozenset(), excluded=frozenset()).proofs().keys()

    def may_note(self, record: Verification) -> bool:
        """Whether a proof of it may be noted: retention keeps what was verified last, whole, where it has any of it.

        A vault that has removed its part would be missing it from then on.
        """
        noted = replace(self, verifications=(*self.verifications, record))
        return not any(noted.verified_in(vault) and not self.verified_in(vault) for vault in self.thinned)

    def proofs(self, level: str = CHECKSUMS) -> dict[str, str]:
        """When each source was last verified, so deeply at least, by a whole archive that is still there.

        RFC 3339, UTC, by the source's name; those that never were are left out.
        """
        found: dict[str, str] = {}
        for record in self.verifications:
            if record.level in {level, RESTORED}:
                for place, source in enumerate(self.summary.sources):
                    if self._whole(source) and (record.sources is None or place in record.sources):
                        found[source.name] = record.at
        return found

    def verification(self, at: str, level: str, taken: Iterable[SourceEntry]) -> Verification:
        """The record that these of its sources were verified."""
        archives = {(source.name, source.vault) for source in taken}
        places = [place for place, each in enumerate(self.summary.sources) if (each.name, each.vault) in archives]
        every = archives == {(source.name, source.vault) for source in self.summary.whole_sources}
        return Verification(at, level, None if every else tuple(places))

    def read_times(self, source: SourceEntry) -> list[str]:
        """Return when verifications of any level read this copy, an entry of the summary."""
        place = self.summary.sources.index(source)
        return [
            record.at
            for record in self.verifications
            if (source.ok if record.sources is None else place in record.sources)
        ]

    def usable(self, entries: Iterable[SourceEntry]) -> list[SourceEntry]:
        """Return those of its entries that are as good as the best copy of their source.

        A partial copy never replaces a complete one. Nor does a copy whose archive id could not be checked.
        """
        best = {source.name: self._worth(source) for source in self.stored_sources}
        return [entry for entry in entries if self._worth(entry) == best.get(entry.name)]

    def drawn_on(self, descriptor: Descriptor) -> Descriptor:
        """Its descriptor with each source once, as ``sources`` has them."""
        best = {(source.name, source.vault) for source in self.sources}
        return replace(
            descriptor, sources=tuple(each for each in descriptor.sources if (each.name, each.vault) in best)
        )

    def _is_there(self, source: SourceEntry) -> bool:
        copy = (source.name, source.vault)
        return copy not in self.gone and copy not in self.excluded

    def _whole(self, source: SourceEntry) -> bool:
        return source.ok and self._is_there(source)

    def _worth(self, source: SourceEntry) -> tuple[bool, bool, bool]:
        return self._whole(source), source.stored and self._is_there(source), source.vault not in self.silent
