"""Carries retention out: whole parts of points go, descriptor first, and then the room is freed.

Before anything is written it is seen that nothing was removed by somebody else: what a box that only appends still has
of it would be gone for good with the first write under a key of full access.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import ExitStack
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING

from drkit.backup import leftovers, opening
from drkit.errors import NoRepository, NoSuchPoint, PreflightFailed, VerificationFailed
from drkit.observe.text import first_lines
from drkit.points import catalogue as catalogues
from drkit.points import gone, names, pins, retention, rollback, shrinkage, vanished
from drkit.points.catalogue import VaultListing
from drkit.providers.hcloud import snapshots
from drkit.restore.engine import journal
from drkit.vault.lock import hold

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import datetime

    from drkit.clock import Clock
    from drkit.config.model import Config, Keep
    from drkit.observe.progress import Reporter
    from drkit.points.catalogue import Catalogue
    from drkit.points.pins import Pins
    from drkit.points.point import Point
    from drkit.points.signing import Verifier
    from drkit.points.vanished import Looked
    from drkit.vault.port import Archive, Vault

HINT = (
    "somebody may have deleted behind drkit's back, and the next write with full access makes that final: leave the "
    "repository as it is. What a box that only appends was told to delete is still there, and is had back by rolling "
    "back: copy the repository, find in its file `transactions` the last transaction N before the damage, and move "
    "hints.*, index.*, integrity.* and every file in data/ with a number above N away: drkit runbook "
    "archives-vanished. Where you know why it is gone: drkit prune --accept-vanished POINT"
)
_SHOWN = 20
_REMEMBERED = 150
"""Removed points that are remembered though no vault tells of them any more: other machines may, for some days."""
_AHEAD = timedelta(hours=1)
_DRAWN = "a restore that was cut short draws on it"
_RESUMED_WITHIN = timedelta(days=14)
"""Who has not gone on with a restore by then does not mean to."""


@dataclass(frozen=True)
class Pruned:
    """What retention means for one vault: the points kept, with the reason, and those removed."""

    vault: str
    kept: dict[str, str]
    removed: list[str]


@dataclass(frozen=True)
class _Part:
    """A vault that is being pruned, and what is there and should be."""

    vault: Vault
    rules: Keep
    listing: VaultListing
    pins: Pins
    looked: Looked


class Prune:
    """One run over all vaults. Make it, call ``execute`` once."""

    def __init__(
        self, config: Config, vaults: Mapping[str, Vault], verifier: Verifier, clock: Clock, reporter: Reporter
    ) -> None:
        self._config = config
        self._cluster = names.slug(config.cluster.name)
        self._vaults = vaults
        self._verifier = verifier
        self._clock = clock
        self._reporter = reporter

    def execute(self, *, carry_out: bool, accepted: Collection[str] = ()) -> list[Pruned]:
        """Apply each vault's retention to its parts of the points.

        Args:
            carry_out: whether to remove anything; else this is what would be removed.
            accepted: points of which archives may be gone or changed; that is remembered.

        Raises:
            VerificationFailed: archives that were sealed are gone or changed, or a descriptor cannot be trusted. What
                is not understood is not deleted, and nothing was removed in any vault.
            NoSuchPoint: nothing vanished of a point that was accepted.
            DrkitError: a vault does not answer; a point might have its only whole copy there, so nothing is removed.
        """
        with ExitStack() as stack:
            if carry_out:
                self._lock(stack, "drkit prune")
            parts, catalogue = self._see(accepted)
            results = []
            unfinished = journal.drawn_on(self._clock.now() - _RESUMED_WITHIN)
            for part in parts:
                here = [point for point in catalogue.points if part.vault.name in point.vaults]
                drawn = {point.id: _DRAWN for point in here if point.id in unfinished}
                kept = {**drawn, **ahead(here, self._clock.now()), **retention.keep(here, part.rules, part.vault.name)}
                results.append(Pruned(part.vault.name, kept, [point.id for point in here if point.id not in kept]))
            if carry_out:
                self._snapshot(parts)
                for part, result in zip(parts, results, strict=True):
                    listed = {point.id for point in catalogue.points if {*point.vaults} - {part.vault.name}}
                    self._remove(part, result.removed, listed)
            return results

    def drop(self, point_id: str) -> None:
        """Remove one point from all vaults, whether or not retention keeps it.

        Raises:
            PreflightFailed: the point is the only good copy of something, or an interrupted restore needs it.
            DrkitError: as ``execute`` does.
        """
        with ExitStack() as stack:
            self._lock(stack, "drkit points drop")
            parts, catalogue = self._see(())
            point = catalogue.find(point_id)
            if point.id in journal.drawn_on(self._clock.now() - _RESUMED_WITHIN):
                raise PreflightFailed(
                    f"cannot drop {point.id}: an interrupted restore needs it", "finish it: drkit restore --resume"
                )
            _require_dispensable(point, catalogue.points, gone.configured(self._config))
            self._snapshot(parts)
            for part in parts:
                if part.vault.name in point.vaults or point.part(part.vault.name):
                    self._remove(part, [point.id], {other.id for other in catalogue.points})

    def _lock(self, stack: ExitStack, command: str) -> None:
        for name, vault in self._vaults.items():
            stack.enter_context(hold(vault, command, self._config.vaults[name].lock_wait, self._reporter))

    def _snapshot(self, parts: Iterable[_Part]) -> None:
        in_use = [part.vault.name for part in parts if part.listing.archives]
        snapshots.before_pruning(self._config, in_use, self._clock.now(), self._reporter)

    def _see(self, accepted: Collection[str]) -> tuple[list[_Part], Catalogue]:
        listings = self._listings()
        catalogue = catalogues.assemble(self._cluster, listings, self._verifier)
        for problem in catalogue.problems:
            raise type(problem)(problem.message, HINT if isinstance(problem, VerificationFailed) else problem.hint)
        known, unreadable = self._with_new_descriptors(
            catalogue, {each.vault: pins.read(self._vaults[each.vault], self._cluster) for each in listings}
        )
        rules = self._config.retention
        looked = vanished.look(self._cluster, listings, known, rules, self._verifier)
        missed = [each for found in looked.values() for each in found.vanished]
        unknown = set(accepted) - {each.point for each in missed}
        if unknown:
            raise NoSuchPoint(f"nothing vanished of {', '.join(sorted(unknown))}", "see what did: drkit prune --plan")
        wrong = [*(str(each) for each in missed if each.point not in accepted), *unreadable]
        if wrong:
            listed = "\n".join(f"  {line}" for line in first_lines(wrong, _SHOWN))
            raise VerificationFailed(
                f"archives that were sealed are gone or changed; nothing was removed\n{listed}", HINT
            )
        for each in missed:
            self._reporter.warn(f"accepted: {each}")
        return [
            _Part(
                self._vaults[each.vault],
                rules[each.vault],
                each,
                replace(known[each.vault], accepted=_accepted(looked[each.vault])),
                looked[each.vault],
            )
            for each in listings
        ], catalogue

    def _listings(self) -> list[VaultListing]:
        """What every vault holds. One that was never made is empty."""
        asked = catalogues.ask(self._cluster, self._vaults)
        if not asked.listings:
            raise next(iter(asked.failed.values()))
        found = [self._without_foreign_rollbacks(listing) for listing in asked.listings]
        for name, error in asked.failed.items():
            vault = self._vaults[name]
            if not isinstance(error, NoRepository):
                raise error
            if leftovers.newest_sealed(vault, self._cluster) or pins.read(vault, self._cluster).archives:
                raise opening.gone(vault, error)
            found.append(VaultListing(name, (), {}))
        return found

    def _without_foreign_rollbacks(self, listing: VaultListing) -> VaultListing:
        """A prune key means that the machine which signs is not trusted to delete, nor to excuse missing archives."""
        if self._config.vaults[listing.vault].ssh.prune_key is None:
            return listing
        own = pins.read(self._vaults[listing.vault], self._cluster).rollbacks
        comments = {
            name: comment
            for name, comment in listing.comments.items()
            if comment in own or not rollback.is_record(self._cluster, name)
        }
        return replace(listing, comments=comments)

    def _with_new_descriptors(
        self, catalogue: Catalogue, known: Mapping[str, Pins]
    ) -> tuple[dict[str, Pins], list[str]]:
        """What this machine knows and what new descriptors say; and what is wrong with those, in each of its vaults."""
        said: defaultdict[str, list[Mapping[str, Sequence[str]]]] = defaultdict(list)
        wrong = []
        with self._reporter.task("reading new descriptors"):
            for point in catalogue.points:
                name = str(names.ArchiveName(self._cluster, point.id, names.DESCRIPTOR))
                for vault, archive_id in point.vaults.items():
                    if known[vault].archives.get(name) == archive_id:
                        continue
                    try:
                        only_there = replace(point, vaults={vault: archive_id})
                        descriptor = catalogues.open_descriptor(only_there, self._vaults, self._verifier)
                        for where, earlier in descriptor.earlier.items():
                            said[where].append(earlier)
                    except VerificationFailed as error:
                        wrong.append(f"vault {vault}, {error.message}")
        return {vault: pins.heard(own, said[vault]) for vault, own in known.items()}, wrong

    def _remove(self, part: _Part, points: Sequence[str], elsewhere: Collection[str]) -> None:
        vault = part.vault
        if not part.listing.archives:
            return
        archives = part.listing.archives
        going = in_order(self._cluster, archives, points)
        going += not_due(leftovers.debris(self._cluster, archives, (), self._clock.now()), part.looked)
        # Before the first one goes: what is cut short here removes no more than the next one does not miss.
        # What an earlier prune was kept from removing is there again, and guarded again.
        there = names.sealed(self._cluster, (each.name for each in archives))
        removed = worth_knowing([*(each for each in part.pins.removed if each not in there), *points], elsewhere)
        left = pins.of(self._cluster, part.listing, going, replace(part.pins, removed=removed))
        pins.write(vault, self._cluster, left)
        if going:
            with self._reporter.task(f"vault {vault.name}: removing {len(going)} archives"):
                vault.delete(going)
        self._see_that_all_is_there(vault, left)
        with self._reporter.task(f"vault {vault.name}: freeing room"):
            vault.compact()

    def _see_that_all_is_there(self, vault: Vault, left: Pins) -> None:
        """Raises where something else went meanwhile: there is only compaction left to make that final."""
        present = {archive.name: archive.archive_id for archive in vault.archives()}
        wrong = [name for name, archive_id in left.archives.items() if present.get(name) != archive_id]
        if wrong:
            listed = "\n".join(f"  {name}" for name in first_lines(wrong, _SHOWN))
            raise VerificationFailed(
                f"vault {vault.name}: archives vanished or changed while drkit pruned; no room was freed\n{listed}",
                HINT,
            )


def _require_dispensable(point: Point, points: Sequence[Point], configured: gone.Configured) -> None:
    refusal = f"cannot drop {point.id}"
    for vault in point.vaults:
        if reason := shrinkage.protected(points, vault).get(point.id):
            raise PreflightFailed(f"{refusal}: {reason}", "review and accept the change first: drkit status")
    others = [other for other in points if other.id != point.id]
    complete = {source.name for other in others for source in other.whole_sources}
    only_verified_here = point.proofs().keys() - {name for other in others for name in other.proofs()}
    for source in point.whole_sources:
        if gone.is_gone(source.name, source.kind, points, configured):
            continue
        if source.name not in complete:
            raise PreflightFailed(
                f"{refusal}: it is the only complete backup of {source.name}", "run drkit backup first"
            )
        if source.name in only_verified_here:
            raise PreflightFailed(
                f"{refusal}: it is the only verified backup of {source.name}",
                "verify another point: drkit verify POINT",
            )


def worth_knowing(removed: Sequence[str], elsewhere: Collection[str]) -> list[str]:
    """Of removed points those that another vault still tells of, and of the others the last few. Pure."""
    unheard = {*[each for each in removed if each not in elsewhere][:-_REMEMBERED]}
    return [each for each in removed if each not in unheard]


def ahead(points: Iterable[Point], now: datetime) -> dict[str, str]:
    """Points that no rule can judge: a clock was wrong, and weeks of them may be dated as if of one minute. Pure."""
    return {point.id: "dated ahead of this machine's clock" for point in points if point.created > now + _AHEAD}


def _accepted(looked: Looked) -> dict[str, str]:
    """What needs not be missed any more; all that vanished is accepted by now."""
    return {**looked.accepted, **{each.archive: each.archive_id for each in looked.vanished}}


def not_due(debris: Iterable[str], looked: Looked) -> list[str]:
    """Of what lies there without a descriptor: that which belongs to no point that is sealed elsewhere. Pure."""
    return [name for name in debris if not ((parts := names.parse(name)) and parts.point in looked.due)]


def in_order(cluster: str, archives: Iterable[Archive], points: Iterable[str]) -> list[str]:
    """The archives of these points, each point's descriptor first: half removed, it is no point. Pure."""
    going = set(points)
    parsed = [(archive.name, parts) for archive in archives if (parts := names.parse(archive.name))]
    of_these = [(name, parts) for name, parts in parsed if parts.cluster == cluster and parts.point in going]
    return [name for name, parts in sorted(of_these, key=lambda each: (each[1].part != names.DESCRIPTOR, each[0]))]
