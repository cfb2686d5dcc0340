"""Pruning: delete the points that retention does not keep, descriptor first, and compact the vault.

Nothing is written until all sealed archives are accounted for. An append-only repository still has the archives that an
attacker deleted, but the first write with full access removes them permanently.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from drkit.backup import prepare_vaults
from drkit.common.clock import Clock
from drkit.common.config.model import Config
from drkit.common.config.sections import WAL, RetentionPolicy
from drkit.common.errors import NoRepository, NoSuchPoint, PreflightFailed, VerificationFailed
from drkit.common.progress import Reporter
from drkit.common.text_format import first_lines
from drkit.providers.hetzner import storage_box
from drkit.sources.postgres.wal.wal_archive import WalArchive
from drkit.vault.local_state import acquire_vault_lock, missing_repository_error
from drkit.vault.points import accepted_losses, archive_names, retention, selection
from drkit.vault.points.catalog import Catalog, build_catalog, list_vaults, open_descriptor
from drkit.vault.points.missing_archives import (
    ArchiveCheck,
    RecordedArchives,
    find_missing_archives,
    merge_reported_archives,
    read_recorded_archives,
    record_from_listing,
    write_recorded_archives,
)
from drkit.vault.points.point import Point
from drkit.vault.points.signing import Verifier
from drkit.vault.vault import Archive, Vault, VaultListing

MISSING_ARCHIVES_HINT = (
    "archives may have been deleted outside drkit, and the next write with full access makes that final: do not "
    "change the repository. An append-only repository still has them, and you can recover them by rolling "
    "back: copy the repository, find in its file `transactions` the last transaction N before the damage, and move "
    "hints.*, index.*, integrity.* and every file in data/ with a number above N away: drkit runbook "
    "archives-missing. If you know why they are missing: drkit prune --accept-missing POINT"
)
_MAX_SHOWN = 20
_MAX_REMOVED_RECORDS = 150
"""How many pruned points stay on record once no vault lists them. Other machines may still refer to them."""
_CLOCK_TOLERANCE = timedelta(hours=1)
_NEEDED_BY_RESTORE = "an interrupted restore needs it"
RESUME_PERIOD = timedelta(days=14)
"""After this time, an interrupted restore counts as abandoned."""


@dataclass(frozen=True)
class PruneResult:
    """The points that one vault keeps, with the reasons, and those that it removes."""

    vault: str
    kept: dict[str, str]
    removed: list[str]


@dataclass(frozen=True)
class _VaultState:
    """The actual and expected contents of a vault."""

    vault: Vault
    rules: RetentionPolicy
    listing: VaultListing
    recorded: RecordedArchives
    check: ArchiveCheck


class PruneRun:
    """One prune of all vaults.

    Args:
        points_in_use: returns the points that unfinished restores, started after the given time, still need.
    """

    def __init__(
        self,
        config: Config,
        vaults: Mapping[str, Vault],
        verifier: Verifier,
        clock: Clock,
        reporter: Reporter,
        *,
        points_in_use: Callable[[datetime], Collection[str]] = lambda _: (),
    ) -> None:
        self._points_in_use = points_in_use
        self._config = config
        self._cluster = archive_names.slug(config.cluster.name)
        self._vaults = vaults
        self._verifier = verifier
        self._clock = clock
        self._reporter = reporter

    def execute(self, *, apply: bool, accepted_missing: Collection[str] = ()) -> list[PruneResult]:
        """Apply each vault's retention rules.

        Args:
            apply: if false, only report what would be removed.
            accepted_missing: points whose missing or changed archives the user acknowledges, also for later runs.

        Raises:
            VerificationFailed: sealed archives are missing or changed, or a descriptor is untrusted.
            NoSuchPoint: an accepted point has no missing archives.
            DrkitError: a vault is unreachable. It may hold the only complete copy of a point, so nothing is removed.
        """
        with ExitStack() as stack:
            if apply:
                self._lock(stack, "drkit prune")
            states, catalog = self._inspect(
                set(accepted_missing) - {WAL} if self._config.wal_databases else accepted_missing
            )
            expired_wal = self._expired_wal(accepted_missing, apply=apply)
            results = []
            in_use = self._points_in_use(self._clock.now() - RESUME_PERIOD)
            for state in states:
                points = [point for point in catalog.points if state.vault.name in point.vaults]
                needed = {point.id: _NEEDED_BY_RESTORE for point in points if point.id in in_use}
                kept = {
                    **needed,
                    **future_points(points, self._clock.now()),
                    **retention.points_to_keep(points, state.rules, state.vault.name),
                }
                results.append(
                    PruneResult(state.vault.name, kept, [point.id for point in points if point.id not in kept])
                )
            if apply:
                self._snapshot_storage_boxes(states)
                for vault, names in expired_wal.items():
                    self._vaults[vault].delete(names)
                for state, result in zip(states, results, strict=True):
                    listed_elsewhere = {point.id for point in catalog.points if {*point.vaults} - {state.vault.name}}
                    self._remove(state, result.removed, listed_elsewhere)
            return [
                replace(result, removed=[*result.removed, *expired_wal.get(result.vault, ())]) for result in results
            ]

    def _expired_wal(self, accepted_missing: Collection[str], *, apply: bool) -> dict[str, list[str]]:
        if not self._config.wal_databases:
            return {}
        from drkit.sources.postgres.wal.wal_maintenance import plan_pruning  # noqa: PLC0415 - slow import

        archive = WalArchive(self._config, self._vaults, self._reporter)
        return plan_pruning(archive, self._clock.now(), accepted_missing, update_state=apply)

    def drop(self, point_id: str) -> None:
        """Remove one point from all vaults, whether or not retention keeps it.

        Raises:
            PreflightFailed: the point is the only good copy of something, or an interrupted restore needs it.
            DrkitError: see ``execute``.
        """
        with ExitStack() as stack:
            self._lock(stack, "drkit points drop")
            states, catalog = self._inspect(())
            self._expired_wal((), apply=False)  # compacting would also make the loss of a base backup final
            point = catalog.find(point_id)
            if point.id in self._points_in_use(self._clock.now() - RESUME_PERIOD):
                raise PreflightFailed(
                    f"cannot drop {point.id}: an interrupted restore needs it", "drkit status shows how to finish it"
                )
            _require_dispensable(point, catalog.points, selection.expected_sources(self._config))
            self._snapshot_storage_boxes(states)
            for state in states:
                if state.vault.name in point.vaults or point.copies_in(state.vault.name):
                    self._remove(state, [point.id], {other.id for other in catalog.points})

    def _lock(self, stack: ExitStack, command: str) -> None:
        for name, vault in self._vaults.items():
            stack.enter_context(acquire_vault_lock(vault, command, self._config.vaults[name].lock_wait, self._reporter))

    def _snapshot_storage_boxes(self, states: Iterable[_VaultState]) -> None:
        in_use = [state.vault.name for state in states if state.listing.archives]
        storage_box.snapshot_before_pruning(self._config, in_use, self._clock.now(), self._reporter)

    def _inspect(self, accepted_missing: Collection[str]) -> tuple[list[_VaultState], Catalog]:
        listings = self._list_vaults()
        catalog = build_catalog(self._cluster, listings, self._verifier)
        for problem in catalog.problems:
            raise type(problem)(
                problem.message, MISSING_ARCHIVES_HINT if isinstance(problem, VerificationFailed) else problem.hint
            )
        recorded, unreadable = self._with_new_descriptors(
            catalog,
            {listing.vault: read_recorded_archives(self._vaults[listing.vault], self._cluster) for listing in listings},
        )
        rules = self._config.retention
        checks = find_missing_archives(self._cluster, listings, recorded, rules, self._verifier)
        missing = [archive for check in checks.values() for archive in check.missing]
        unknown = set(accepted_missing) - {archive.point for archive in missing}
        if unknown:
            raise NoSuchPoint(
                f"no archives are missing from {', '.join(sorted(unknown))}",
                "list the missing ones: drkit prune --plan",
            )
        problems = [*(str(archive) for archive in missing if archive.point not in accepted_missing), *unreadable]
        if problems:
            listed = "\n".join(f"  {line}" for line in first_lines(problems, _MAX_SHOWN))
            raise VerificationFailed(
                f"sealed archives are missing or changed; nothing was removed\n{listed}", MISSING_ARCHIVES_HINT
            )
        for archive in missing:
            self._reporter.warn(f"accepted: {archive}")
        return [
            _VaultState(
                self._vaults[listing.vault],
                rules[listing.vault],
                listing,
                replace(recorded[listing.vault], accepted=_acknowledge_missing(checks[listing.vault])),
                checks[listing.vault],
            )
            for listing in listings
        ], catalog

    def _list_vaults(self) -> list[VaultListing]:
        """List every vault. A vault that was never created counts as empty."""
        result = list_vaults(self._cluster, self._vaults)
        if not result.listings:
            raise next(iter(result.failed.values()))
        listings = [self._without_foreign_rollbacks(listing) for listing in result.listings]
        for name, error in result.failed.items():
            vault = self._vaults[name]
            if not isinstance(error, NoRepository):
                raise error
            if (
                prepare_vaults.read_last_sealed(vault, self._cluster)
                or read_recorded_archives(vault, self._cluster).archives
            ):
                raise missing_repository_error(vault, error)
            listings.append(VaultListing(name, (), {}))
        return listings

    def _without_foreign_rollbacks(self, listing: VaultListing) -> VaultListing:
        """Ignore other machines' rollback records if a prune key is configured.

        A rollback record states that the user accepted a vault's return to an earlier state. With ``ssh.prune_key``,
        the machine that runs backups is not trusted to delete archives or to accept their loss.
        """
        if self._config.vaults[listing.vault].ssh.prune_key is None:
            return listing
        own = read_recorded_archives(self._vaults[listing.vault], self._cluster).rollbacks
        comments = {
            name: comment
            for name, comment in listing.comments.items()
            if comment in own or not accepted_losses.is_rollback_record(self._cluster, name)
        }
        return replace(listing, comments=comments)

    def _with_new_descriptors(
        self, catalog: Catalog, recorded: Mapping[str, RecordedArchives]
    ) -> tuple[dict[str, RecordedArchives], list[str]]:
        """Return the local records extended by those in new descriptors, and any errors reading them."""
        reported: defaultdict[str, list[Mapping[str, Sequence[str]]]] = defaultdict(list)
        problems = []
        with self._reporter.task("reading new descriptors"):
            for point in catalog.points:
                name = archive_names.descriptor_name(self._cluster, point.id)
                for vault, archive_id in point.vaults.items():
                    if recorded[vault].archives.get(name) == archive_id:
                        continue
                    try:
                        single_copy = replace(point, vaults={vault: archive_id})
                        descriptor = open_descriptor(single_copy, self._vaults, self._verifier)
                        for vault_name, archive_records in descriptor.earlier.items():
                            reported[vault_name].append(archive_records)
                    except VerificationFailed as error:
                        problems.append(f"vault {vault}, {error.message}")
        return {vault: merge_reported_archives(local, reported[vault]) for vault, local in recorded.items()}, problems

    def _remove(self, state: _VaultState, points: Sequence[str], listed_elsewhere: Collection[str]) -> None:
        vault = state.vault
        if not state.listing.archives:
            return
        archives = state.listing.archives
        to_delete = deletion_order(self._cluster, archives, points)
        to_delete += exclude_retained(
            prepare_vaults.orphaned_archives(self._cluster, archives, (), self._clock.now()), state.check
        )
        # Record the removal first, so that the next prune does not report an interrupted one as damage.
        # Points that an earlier prune failed to remove are protected again.
        sealed = archive_names.sealed_point_ids(self._cluster, (archive.name for archive in archives))
        removed = trim_removed_points(
            [*(point for point in state.recorded.removed if point not in sealed), *points], listed_elsewhere
        )
        remaining = record_from_listing(
            self._cluster, state.listing, to_delete, replace(state.recorded, removed=removed)
        )
        write_recorded_archives(vault, self._cluster, remaining)
        if to_delete:
            with self._reporter.task(f"vault {vault.name}: removing {len(to_delete)} archives"):
                vault.delete(to_delete)
        self._require_remaining_archives(vault, remaining)
        with self._reporter.task(f"vault {vault.name}: compacting"):
            vault.compact()

    def _require_remaining_archives(self, vault: Vault, remaining: RecordedArchives) -> None:
        """Check for concurrent deletions before compaction makes them permanent."""
        present = {archive.name: archive.archive_id for archive in vault.archives()}
        missing = [name for name, archive_id in remaining.archives.items() if present.get(name) != archive_id]
        if missing:
            listed = "\n".join(f"  {name}" for name in first_lines(missing, _MAX_SHOWN))
            raise VerificationFailed(
                f"vault {vault.name}: archives disappeared or changed during pruning; no space was freed\n{listed}",
                MISSING_ARCHIVES_HINT,
            )


def _require_dispensable(point: Point, points: Sequence[Point], configured: selection.ExpectedSources) -> None:
    refusal = f"cannot drop {point.id}"
    for vault in point.vaults:
        if reason := retention.protected_points(points, vault).get(point.id):
            raise PreflightFailed(f"{refusal}: {reason}", "review and accept the change first: drkit status")
    others = [other for other in points if other.id != point.id]
    complete = {source.name for other in others for source in other.complete_sources}
    only_verified_here = point.verification_times().keys() - {
        name for other in others for name in other.verification_times()
    }
    for source in point.complete_sources:
        if selection.is_removed(source.name, source.kind, points, configured):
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


def trim_removed_points(removed: Sequence[str], listed_elsewhere: Collection[str]) -> list[str]:
    """Return the removed points that another vault still lists, plus the most recent other ones."""
    expired = {*[point for point in removed if point not in listed_elsewhere][:-_MAX_REMOVED_RECORDS]}
    return [point for point in removed if point not in expired]


def future_points(points: Iterable[Point], now: datetime) -> dict[str, str]:
    """Return the points dated in the future. A wrong clock can date weeks of them within one minute."""
    return {
        point.id: "dated ahead of this machine's clock" for point in points if point.created > now + _CLOCK_TOLERANCE
    }


def _acknowledge_missing(check: ArchiveCheck) -> dict[str, str]:
    return {**check.accepted, **{missing.archive: missing.archive_id for missing in check.missing}}


def exclude_retained(orphans: Iterable[str], check: ArchiveCheck) -> list[str]:
    """Return the orphaned archives that belong to no retained point sealed in another vault."""
    return [
        name
        for name in orphans
        if not ((parts := archive_names.parse_archive_name(name)) and parts.point in check.retained)
    ]


def deletion_order(cluster: str, archives: Iterable[Archive], points: Iterable[str]) -> list[str]:
    """Return the points' archives, descriptors first, so that a half-deleted point is never listed."""
    point_ids = set(points)
    selected = [
        parts
        for archive in archives
        if (parts := archive_names.parse_archive_name(archive.name))
        and parts.cluster == cluster
        and parts.point in point_ids
    ]
    selected.sort(key=lambda parts: (parts.part != archive_names.DESCRIPTOR, str(parts)))
    return [str(parts) for parts in selected]
