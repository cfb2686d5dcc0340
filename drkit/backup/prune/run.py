"""Pruning: delete the points that retention does not keep, descriptor first, and compact the vault.

Nothing is written until all sealed archives are accounted for. An append-only repository still has the archives that an
attacker deleted, but the first write with full access removes them permanently.

``drkit backups prune`` also deletes expired WAL from the *continuous archives*, and then the archives of volumes that
no remaining point names. Those are in *linked repositories* beside the vaults. ``drkit backups drop`` removes a single
point with the same precautions. ``working_space.py`` makes room for all this on a full storage.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta
from itertools import pairwise
from typing import NamedTuple

from pydantic import computed_field

from drkit.backup.linked_repositories import prune_linked, release_linked, require_linked_archives
from drkit.backup.prepare_vaults import orphaned_archives
from drkit.backup.prune.survey_vaults import VaultSurvey, damage_error, survey_vaults
from drkit.backup.prune.working_space import StorageChange, working_space
from drkit.backup.source_history import backup_days
from drkit.common.clock import Clock
from drkit.common.errors import PreflightFailed
from drkit.common.progress import Confirm, Reporter
from drkit.common.text_format import format_size
from drkit.common.values import Value
from drkit.sources.kinds import continuous_archives, expected_sources
from drkit.steps.recovered_points import remove_recovered_points
from drkit.steps.restore_summaries import points_in_use
from drkit.vault.base import Archive
from drkit.vault.points import archive_names, retention, selection
from drkit.vault.points.missing_archives import ArchiveCheck, RecordedArchives, record_from_listing, recorded_archives
from drkit.vault.points.model import Point, regular_points
from drkit.vault.site import Site

_MAX_REMOVED_RECORDS = 150
"""How many pruned points stay on record once no vault lists them. Other machines may still refer to them."""
_CLOCK_TOLERANCE = timedelta(hours=1)
_LONG_GAP = timedelta(days=10)
_DOUBT_AFTER_GAP = timedelta(days=7)
_NEEDED_BY_RESTORE = "an interrupted restore needs it"
_BOOKKEEPING_BYTES = 10**6
"""Each compaction frees a little even if nothing was deleted: earlier versions of Borg's list of archives."""
RESUME_PERIOD = timedelta(days=14)
"""After this time, an interrupted restore counts as abandoned."""

_log = logging.getLogger(__name__)


class PruneResult(Value):
    """The points that one vault keeps, with the reasons, and those that it removes."""

    kept: dict[str, str]
    """The reason by point id, such as ``daily 3``."""
    removed: list[str]
    """The ids of points, followed by the names of expired archives of a continuous archive."""
    freed: int = 0
    """The bytes that have left the files of the vault and of its volumes, as counted on the storage."""
    is_append_only: bool = False
    """Whether the storage has refused to free space in any of these repositories."""

    def describe_space(self) -> str:
        """Return how much was freed, or why nothing was."""
        if self.is_append_only:
            amount = f"only {format_size(self.freed)}" if self.freed else "nothing"
            return f"{amount} freed (the access is append-only)"

        if not self.removed and self.freed < _BOOKKEEPING_BYTES:
            return "nothing to free"
        return f"{format_size(self.freed)} freed"


class PruneReport(Value):
    """The result for each vault. With ``plan``, nothing was removed yet."""

    plan: bool
    vaults: dict[str, PruneResult]
    storages: tuple[StorageChange, ...] = ()

    @computed_field  # type: ignore[prop-decorator]
    @property
    def summary(self) -> str:
        """The result in one line, for job records and notifications."""
        verb = "would be removed" if self.plan else "removed"

        results = []
        for name, vault in self.vaults.items():
            points = f"{name}: {len(vault.removed)} backups {verb}, {len(vault.kept)} kept"
            results.append(points if self.plan else f"{points}, {vault.describe_space()}")

        return "; ".join(results)


class _Decision(NamedTuple):
    """What a prune is going to delete, and the state of the vaults from which that was decided."""

    survey: VaultSurvey
    now: datetime
    points: Mapping[str, PruneResult]
    """The kept and the removed points, by vault."""
    expired: Mapping[str, Sequence[str]]
    """What the continuous archives no longer need: names of archives, by vault."""


def prune(site: Site, clock: Clock, reporter: Reporter, *, plan: bool = False) -> PruneReport:
    """Apply each vault's retention rules; with ``plan``, only report what would be removed.

    Raises:
        VerificationFailed: sealed archives are missing or changed.
        DrkitError: see ``survey_vaults``.
    """
    if plan:
        decision = _decide(site, clock, reporter, update_state=False)
        return PruneReport(plan=True, vaults=_with_expired(decision))

    remove_unused_recoveries()

    with working_space(site, clock, reporter) as space:
        with site.lock_vaults(site.vaults, "drkit backups prune", reporter):
            decision = _decide(site, clock, reporter, update_state=True)
            removed = {name: result.removed for name, result in decision.points.items()}
            release_linked(site, decision.survey.catalog.points, removed)

            space.make_room()
            freed = _prune_vaults(site, decision, reporter)

        # Each linked repository has a lock of its own.
        freed_linked = prune_linked(site, decision.survey.catalog.points, removed, decision.now, reporter)

    results = {
        name: _with_freed(name, result, [freed[name], *freed_linked[name]], reporter)
        for name, result in _with_expired(decision).items()
    }
    return PruneReport(plan=False, vaults=results, storages=tuple(space.changes))


def remove_unused_recoveries() -> None:
    """Delete the databases that were recovered for a restore which can no longer be resumed. They are not encrypted."""
    remove_recovered_points(lambda: points_in_use(datetime.now(UTC) - RESUME_PERIOD))


def drop_point(site: Site, name: str, confirm: Confirm, clock: Clock, reporter: Reporter) -> str:
    """Remove one point from all vaults, whether or not retention keeps it, and return its id.

    Raises:
        PreflightFailed: the point has the only good backup of something, or an interrupted restore needs it.
        DrkitError: see ``prune``.
    """
    point_id = site.read_catalog().find(name).id
    confirm(f"this deletes backup {point_id} for good")

    with working_space(site, clock, reporter) as space:
        with site.lock_vaults(site.vaults, "drkit backups drop", reporter):
            survey = survey_vaults(site, reporter)
            survey.require_intact()

            point = survey.catalog.find(point_id)
            points = survey.catalog.points
            now = clock.now()
            _require_safe_to_drop(site, point, points, now, reporter)

            removed = {vault: [point_id] for vault in site.vaults}
            release_linked(site, points, removed)

            space.make_room()
            listed = {other.id for other in points}
            for vault in site.vaults:
                if vault in point.vaults or point.entries_in(vault):
                    _remove_points(site, survey, vault, [point_id], listed, now, reporter)

        prune_linked(site, points, removed, now, reporter)

    return point_id


# Deciding


def _decide(site: Site, clock: Clock, reporter: Reporter, *, update_state: bool) -> _Decision:
    """Check that no archive is missing, and choose what to delete. This writes to no vault.

    With ``update_state``, this machine records how far the WAL reaches, so that it notices a later deletion.
    """
    survey = survey_vaults(site, reporter)
    survey.require_intact()

    now = clock.now()
    expired = _expired_continuous(site, now, reporter, update_state=update_state)

    trusted_time = _trusted_time(site, now, reporter)
    points = survey.catalog.points
    in_use = points_in_use(trusted_time - RESUME_PERIOD)
    results = {name: _apply_retention(site, name, points, in_use, trusted_time) for name in site.vaults}

    for name, result in results.items():
        kept = [point for point in points if point.id in result.kept]
        require_linked_archives(site, name, kept, reporter)

    return _Decision(survey=survey, now=now, points=results, expired=expired)


def _trusted_time(site: Site, now: datetime, reporter: Reporter) -> datetime:
    """Return the time by which backups expire. A clock that jumps ahead would make them all expire at once."""
    last_day = day_before_gap(backup_days(site.config.cluster.name), now.date())
    if last_day is None:
        return now

    reporter.warn(
        f"this machine has made no backup for a long time after {last_day}, or its clock has jumped;"
        " for a week, no backup expires that was kept on that day; check the clock with timedatectl"
    )
    return datetime.combine(last_day, time.max, UTC)


def day_before_gap(days: Sequence[date], today: date) -> date | None:
    """Return the last day before a long gap that has ended within a week. ``days`` had a backup, and are sorted."""
    for before, after in pairwise(day for day in days if day <= today):
        if after - before > _LONG_GAP and today - after < _DOUBT_AFTER_GAP:
            return before

    return None


def _expired_continuous(site: Site, now: datetime, reporter: Reporter, *, update_state: bool) -> dict[str, list[str]]:
    """Return the expired archives by vault. Raise ``VerificationFailed`` if a continuous archive is damaged."""
    expired: dict[str, list[str]] = {}
    for archive in continuous_archives(site, reporter):
        for vault, names in archive.expired(now, update_state=update_state).items():
            expired.setdefault(vault, []).extend(names)

    return expired


def _apply_retention(
    site: Site, vault: str, all_points: Sequence[Point], in_use: Collection[str], now: datetime
) -> PruneResult:
    rules = site.config.retention[vault]
    points = [point for point in all_points if vault in point.vaults]

    in_future = future_points(points, now)
    kept = {point.id: _NEEDED_BY_RESTORE for point in points if point.id in in_use}
    kept |= in_future
    if in_future:  # ages count from the newest point, so one with a wrong date would make all others expire
        plausible = [point for point in points if point.id not in in_future]
        kept |= retention.points_to_keep(plausible, rules, vault)
    kept |= retention.points_to_keep(points, rules, vault)

    removed = []
    for point in points:
        if point.id in kept:
            _log.info("vault %s keeps %s: %s", vault, point.id, kept[point.id])
        else:
            _log.info("vault %s does not keep %s: no rule applies to it", vault, point.id)
            removed.append(point.id)

    return PruneResult(kept=kept, removed=removed)


def future_points(points: Iterable[Point], now: datetime) -> dict[str, str]:
    """Return the reason to keep each point that is dated in the future, by id.

    After a clock was wrong, weeks of backups can be dated within one minute, of which retention would keep only one.
    """
    latest_plausible = now + _CLOCK_TOLERANCE
    return {point.id: "its date may be wrong" for point in points if point.created > latest_plausible}


def _with_expired(decision: _Decision) -> dict[str, PruneResult]:
    results = dict(decision.points)
    for name, archives in decision.expired.items():
        result = results[name]
        results[name] = result.replace(removed=[*result.removed, *archives])

    return results


def _require_safe_to_drop(site: Site, point: Point, points: Sequence[Point], now: datetime, reporter: Reporter) -> None:
    # Only the error matters here: compacting would make a loss in a continuous archive final too.
    _expired_continuous(site, now, reporter, update_state=False)

    if point.id in points_in_use(now - RESUME_PERIOD):
        raise PreflightFailed(f"cannot drop {point.id}: {_NEEDED_BY_RESTORE}", "`drkit status` shows how to finish it")

    # A point that only saved what an undo was about to overwrite does not count as a backup.
    if not point.summary.before_undo:
        _require_dispensable(point, regular_points(points), expected_sources(site.config))

    others = [other for other in points if other.id != point.id]
    for vault in site.vaults:
        require_linked_archives(site, vault, others, reporter)


def _require_dispensable(point: Point, points: Sequence[Point], configured: selection.ExpectedSources) -> None:
    """Refuse a point that shrinkage protects, or that has the only complete or verified backup of a source."""
    refusal = f"cannot drop {point.id}"
    for vault in point.vaults:
        if reason := retention.protected_points(points, vault).get(point.id):
            raise PreflightFailed(f"{refusal}: {reason}", "review and accept the change first: drkit status")

    others = [other for other in points if other.id != point.id]
    complete_elsewhere = {source.name for other in others for source in other.complete_sources}
    verified_elsewhere = {name for other in others for name in other.verification_times()}
    verified_only_here = point.verification_times().keys() - verified_elsewhere

    for source in point.complete_sources:
        if selection.is_removed(source, points, configured):
            continue

        if source.name not in complete_elsewhere:
            raise PreflightFailed(
                f"{refusal}: it is the only complete backup of {source.name}", "run drkit backup first"
            )
        if source.name in verified_only_here:
            raise PreflightFailed(
                f"{refusal}: it is the only verified backup of {source.name}",
                "verify another backup: drkit verify ID",
            )


# Deleting


def _prune_vaults(site: Site, decision: _Decision, reporter: Reporter) -> dict[str, int | None]:
    """Return the result of ``Vault.compact`` by vault."""
    survey = decision.survey

    for name, archives in decision.expired.items():
        site.vaults[name].delete(archives)

    freed = {}
    for name, result in decision.points.items():
        listed_elsewhere = {point.id for point in survey.catalog.points if point.vaults.keys() - {name}}
        freed[name] = _remove_points(site, survey, name, result.removed, listed_elsewhere, decision.now, reporter)

    return freed


def _with_freed(vault: str, result: PruneResult, compactions: Sequence[int | None], reporter: Reporter) -> PruneResult:
    is_append_only = None in compactions
    if is_append_only:
        reporter.warn(f"vault {vault} is append-only and will fill up: set ssh.prune_key to a key that may delete")

    return result.replace(freed=sum(count or 0 for count in compactions), is_append_only=is_append_only)


def _remove_points(
    site: Site,
    survey: VaultSurvey,
    name: str,
    points: Sequence[str],
    listed_elsewhere: Collection[str],
    now: datetime,
    reporter: Reporter,
) -> int | None:
    """Delete points and abandoned backups from the vault ``name``, and return the result of compacting it.

    ``listed_elsewhere`` are the ids of the points that another vault may still list. This machine must keep their
    removal on record, or their archives in this vault could later look lost.
    """
    vault = site.vaults[name]
    archives = survey.listings[name].archives
    if not archives:
        return 0

    # The next backup cleans up after this machine's crashed runs. Here, an unsealed point is judged only by its age.
    orphans = orphaned_archives(site.slug, archives, crashed=(), now=now)
    to_delete = deletion_order(site.slug, archives, points) + exclude_retained(orphans, survey.checks[name])

    # Record the removal first, so that the next prune does not report an interrupted one as damage.
    remaining = _record_after_removal(site.slug, survey, name, points, to_delete, listed_elsewhere)
    recorded_archives(vault, site.slug).write(remaining)

    if to_delete:
        with reporter.task(f"vault {name}: removing {len(to_delete)} archives"):
            vault.delete(to_delete)

    present = vault.archives()
    _require_remaining_archives(name, present, remaining)

    # That record has no continuous archives. If anything else has disappeared, they are checked again.
    disappeared = {archive.name for archive in set(archives) - set(present)}
    if not disappeared.issubset(to_delete):
        _expired_continuous(site, now, reporter, update_state=False)

    with reporter.task(f"vault {name}: compacting"):
        return vault.compact()


def deletion_order(cluster: str, archives: Iterable[Archive], points: Iterable[str]) -> list[str]:
    """Return the points' archives, descriptors first, so that a half-deleted point is never listed."""
    point_ids = set(points)

    descriptors = []
    others = []
    for archive in archives:
        parts = archive_names.parse_archive_name(archive.name)
        if parts is None or parts.cluster != cluster or parts.point not in point_ids:
            continue

        if parts.part == archive_names.DESCRIPTOR:
            descriptors.append(archive.name)
        else:
            others.append(archive.name)

    return sorted(descriptors) + sorted(others)


def exclude_retained(orphans: Iterable[str], check: ArchiveCheck) -> list[str]:
    """Return the orphaned archives, except those of a retained point whose descriptor is only in another vault."""
    deletable = []
    for name in orphans:
        parts = archive_names.parse_archive_name(name)
        if parts is None or parts.point not in check.retained:
            deletable.append(name)

    return deletable


def _record_after_removal(
    cluster: str,
    survey: VaultSurvey,
    vault: str,
    points: Sequence[str],
    to_delete: Collection[str],
    listed_elsewhere: Collection[str],
) -> RecordedArchives:
    """Return this machine's record of a vault as it should be once ``points`` and their archives are deleted."""
    listing = survey.listings[vault]
    before = survey.recorded[vault]

    # A point that an earlier prune failed to delete no longer counts as removed, so its loss would be noticed again.
    still_sealed = archive_names.sealed_point_ids(cluster, (archive.name for archive in listing.archives))
    removed_earlier = [point for point in before.removed if point not in still_sealed]
    removed = _trim_removed_points([*removed_earlier, *points], listed_elsewhere)

    carried_over = before.replace(removed=removed, accepted=survey.checks[vault].accepted)
    return record_from_listing(cluster, listing, to_delete, carried_over)


def _trim_removed_points(removed: Sequence[str], listed_elsewhere: Collection[str]) -> list[str]:
    """Return the removed points that another vault still lists, plus the most recent other ones."""
    unlisted = [point for point in removed if point not in listed_elsewhere]
    forgotten = set(unlisted[:-_MAX_REMOVED_RECORDS])
    return [point for point in removed if point not in forgotten]


def _require_remaining_archives(vault: str, archives: Iterable[Archive], remaining: RecordedArchives) -> None:
    """Check for concurrent deletions before compaction makes them permanent."""
    present = {archive.name: archive.archive_id for archive in archives}

    missing = [name for name, archive_id in remaining.archives.items() if present.get(name) != archive_id]
    if missing:
        summary = f"vault {vault}: archives disappeared or changed during pruning; no space was freed"
        raise damage_error(summary, missing)
