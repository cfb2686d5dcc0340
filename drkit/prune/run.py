"""Pruning: delete the points that retention does not keep, descriptor first, and compact the vault.

Nothing is written until all sealed archives are accounted for. An append-only repository still has the archives that an
attacker deleted, but the first write with full access removes them permanently.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from datetime import datetime, timedelta

from pydantic import computed_field

from drkit.backup import prepare_vaults
from drkit.backup.linked_repositories import prune_linked, require_linked_archives
from drkit.common.clock import Clock
from drkit.common.errors import PreflightFailed
from drkit.common.progress import Confirm, Reporter
from drkit.common.values import Value
from drkit.providers.hetzner import storage_box
from drkit.prune.survey_vaults import VaultSurvey, damage_error, survey_vaults
from drkit.sources.kinds import continuous_archives, expected_sources
from drkit.steps.restore_summaries import points_in_use
from drkit.vault.base import Archive, Vault
from drkit.vault.points import archive_names, retention, selection
from drkit.vault.points.missing_archives import ArchiveCheck, RecordedArchives, record_from_listing, recorded_archives
from drkit.vault.points.model import Point, regular_points
from drkit.vault.site import Site

_MAX_REMOVED_RECORDS = 150
"""How many pruned points stay on record once no vault lists them. Other machines may still refer to them."""
_CLOCK_TOLERANCE = timedelta(hours=1)
_NEEDED_BY_RESTORE = "an interrupted restore needs it"
RESUME_PERIOD = timedelta(days=14)
"""After this time, an interrupted restore counts as abandoned."""


class PruneResult(Value):
    """The points that one vault keeps, with the reasons, and those that it removes."""

    kept: dict[str, str]
    removed: list[str]


class PruneReport(Value):
    """The result for each vault. With ``plan``, nothing was removed yet."""

    plan: bool
    vaults: dict[str, PruneResult]

    @computed_field  # type: ignore[prop-decorator]
    @property
    def summary(self) -> str:
        """The result in one line, for job records and notifications."""
        verb = "would be removed" if self.plan else "removed"
        return ", ".join(
            f"{name}: {len(vault.removed)} points {verb}, {len(vault.kept)} kept" for name, vault in self.vaults.items()
        )


def prune(site: Site, clock: Clock, reporter: Reporter, *, plan: bool = False) -> PruneReport:
    """Apply each vault's retention rules; with ``plan``, only report what would be removed.

    Raises:
        VerificationFailed: sealed archives are missing or changed.
        DrkitError: see ``survey_vaults``.
    """
    with site.lock_vaults(() if plan else site.vaults, "drkit prune", reporter):
        survey = survey_vaults(site, reporter)
        survey.require_intact()
        points = survey.catalog.points
        now = clock.now()
        expired = _expired_continuous(site, now, reporter, update_state=not plan)
        in_use = points_in_use(now - RESUME_PERIOD)
        results = {name: _apply_retention(site, name, points, in_use, now) for name in site.vaults}
        for name, result in results.items():
            require_linked_archives(site, name, (point for point in points if point.id in result.kept), reporter)
        if not plan:
            _snapshot_storage_boxes(site, survey, now, reporter)
            for name, archives in expired.items():
                site.vaults[name].delete(archives)
            for name, result in results.items():
                listed_elsewhere = {point.id for point in points if point.vaults.keys() - {name}}
                _remove_points(site, survey, name, result.removed, listed_elsewhere, now, reporter)
    if not plan:
        prune_linked(site, points, {name: result.removed for name, result in results.items()}, now, reporter)
    for name, archives in expired.items():
        results[name] = results[name].replace(removed=[*results[name].removed, *archives])
    return PruneReport(plan=plan, vaults=results)


def drop_point(site: Site, name: str, confirm: Confirm, clock: Clock, reporter: Reporter) -> str:
    """Remove one point from all vaults, whether or not retention keeps it, and return its id.

    Raises:
        PreflightFailed: the point is the only good copy of something, or an interrupted restore needs it.
        DrkitError: see ``prune``.
    """
    point_id = site.read_catalog().find(name).id
    confirm(f"this deletes recovery point {point_id} for good")
    with site.lock_vaults(site.vaults, "drkit points drop", reporter):
        survey = survey_vaults(site, reporter)
        survey.require_intact()
        point = survey.catalog.find(point_id)
        points = survey.catalog.points
        now = clock.now()
        _expired_continuous(site, now, reporter, update_state=False)  # compacting would make a loss there final too
        if point_id in points_in_use(now - RESUME_PERIOD):
            raise PreflightFailed(
                f"cannot drop {point_id}: {_NEEDED_BY_RESTORE}", "drkit status shows how to finish it"
            )
        if not point.summary.before_undo:
            _require_dispensable(point, regular_points(points), expected_sources(site.config))
        for vault in site.vaults:
            require_linked_archives(site, vault, (other for other in points if other.id != point_id), reporter)
        _snapshot_storage_boxes(site, survey, now, reporter)
        for vault in site.vaults:
            if vault in point.vaults or point.entries_in(vault):
                _remove_points(site, survey, vault, [point_id], {other.id for other in points}, now, reporter)
    prune_linked(site, survey.catalog.points, {vault: [point_id] for vault in site.vaults}, now, reporter)
    return point_id


def _expired_continuous(site: Site, now: datetime, reporter: Reporter, *, update_state: bool) -> dict[str, list[str]]:
    expired: dict[str, list[str]] = {}
    for archive in continuous_archives(site, reporter):
        for vault, names in archive.expired(now, update_state=update_state).items():
            expired.setdefault(vault, []).extend(names)
    return expired


def _apply_retention(
    site: Site, vault: str, all_points: Sequence[Point], in_use: Collection[str], now: datetime
) -> PruneResult:
    points = [point for point in all_points if vault in point.vaults]
    kept = {
        **{point.id: _NEEDED_BY_RESTORE for point in points if point.id in in_use},
        **future_points(points, now),
        **retention.points_to_keep(points, site.config.retention[vault], vault),
    }
    return PruneResult(kept=kept, removed=[point.id for point in points if point.id not in kept])


def _snapshot_storage_boxes(site: Site, survey: VaultSurvey, now: datetime, reporter: Reporter) -> None:
    in_use = [name for name, listing in survey.listings.items() if listing.archives]
    storage_box.snapshot_before_pruning(site.config, in_use, now, reporter)


def _remove_points(
    site: Site,
    survey: VaultSurvey,
    name: str,
    points: Sequence[str],
    listed_elsewhere: Collection[str],
    now: datetime,
    reporter: Reporter,
) -> None:
    vault = site.vaults[name]
    listing = survey.listings[name]
    check = survey.checks[name]
    if not listing.archives:
        return
    to_delete = deletion_order(site.slug, listing.archives, points)
    to_delete += exclude_retained(prepare_vaults.orphaned_archives(site.slug, listing.archives, (), now), check)
    # Record the removal first, so that the next prune does not report an interrupted one as damage.
    # Points that an earlier prune failed to remove are protected again.
    sealed = archive_names.sealed_point_ids(site.slug, (archive.name for archive in listing.archives))
    earlier = [point for point in survey.recorded[name].removed if point not in sealed]
    removed = trim_removed_points([*earlier, *points], listed_elsewhere)
    recorded = survey.recorded[name].replace(removed=removed, accepted=check.accepted)
    remaining = record_from_listing(site.slug, listing, to_delete, recorded)
    recorded_archives(vault, site.slug).write(remaining)
    if to_delete:
        with reporter.task(f"vault {name}: removing {len(to_delete)} archives"):
            vault.delete(to_delete)
    _require_remaining_archives(vault, remaining)
    with reporter.task(f"vault {name}: compacting"):
        vault.compact()


def _require_remaining_archives(vault: Vault, remaining: RecordedArchives) -> None:
    """Check for concurrent deletions before compaction makes them permanent."""
    present = {archive.name: archive.archive_id for archive in vault.archives()}
    if missing := [name for name, archive_id in remaining.archives.items() if present.get(name) != archive_id]:
        raise damage_error(
            f"vault {vault.name}: archives disappeared or changed during pruning; no space was freed", missing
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
        if selection.is_removed(source, points, configured):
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
