"""Selection of the archives to restore, and detection of removed sources, such as dropped databases.

A restore rarely uses a single recovery point: the cluster and the databases have their own schedules, and a source can
fail in one backup. ``select_newest`` therefore takes each source from the newest point that has it.

That alone would bring a dropped database back from an old point. So a source is left out if it was *removed*: a later
backup has looked for such sources, and has not found this one. A failed search shows nothing; see ``is_removed``.

A source's name is its kind and an optional path: ``datastore``, ``database/shop/main/orders``. Only ``select_point``
can use a point in which ``drkit undo`` has saved what it overwrote. The searches leave those out (``regular_points``).
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import Enum

from drkit.common.clock import format_timestamp
from drkit.common.errors import NoSuchPoint, PreflightFailed
from drkit.config.sections import DATABASES
from drkit.vault.base import unconfigured_vault_error
from drkit.vault.points.applications import Application, fallback_of, is_among
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.model import Point, regular_points

_log = logging.getLogger(__name__)

_TIMES_HINT = "list the times of all backups: drkit backups"


class _Scope(Enum):
    """Which points were searched. Each value completes a message such as "no complete backup of SOURCE …"."""

    ALL_POINTS = "yet"
    UP_TO_A_TIME = "by that time"
    ONE_POINT = "in this backup"


@dataclass(frozen=True)
class SelectedSource:
    """One source of a recovery set and the point it comes from."""

    source: SourceEntry
    """The entry in the point's summary, so without ``details``."""
    point: Point


@dataclass(frozen=True)
class BackupSet:
    """The archive to restore for each source, and warnings about the selection."""

    chosen: tuple[SelectedSource, ...]
    warnings: tuple[str, ...] = ()
    omitted: tuple[SelectedSource, ...] = ()
    """The last backup of each source that is left out because it was removed."""


@dataclass(frozen=True)
class ExpectedSources:
    """The sources that a configuration defines.

    Attributes:
        names: the sources that must have a backup, whatever discovery finds. They never count as removed.
        servers: for each PostgreSQL server in ``databases``, how its sources' names start: ``database/shop/main``.
    """

    names: frozenset[str] = frozenset()
    servers: tuple[str, ...] = ()

    def server(self, source: SourceEntry) -> str:
        """Return the longest prefix in ``servers`` that a source belongs to, or an empty string."""
        if source.traits.group != DATABASES:
            return ""

        prefixes = (prefix for prefix in self.servers if belongs_to(source.name, prefix))
        return max(prefixes, key=len, default="")


def select_newest(
    points: Sequence[Point],
    *,
    at: datetime | None = None,
    only: Sequence[str] = (),
    expected: ExpectedSources | None = None,
    taken: Sequence[SelectedSource] = (),
) -> BackupSet:
    """Select the newest restorable archive of each source at or before ``at``, sorted by the source's name.

    Using an incomplete point always causes a warning. A removed source, such as a dropped database, is omitted unless
    ``only`` selects it by name.

    Args:
        points: newest first.
        only: ``--only`` values; empty selects everything.
        at: None selects the newest backups.
        expected: the configured sources. If None, no source counts as removed.
        taken: the backups that the user has chosen, whatever their time.

    Raises:
        NoSuchPoint: there is no matching backup by that time.
    """
    eligible = [point for point in regular_points(points) if at is None or point.created <= at]

    available: dict[str, SelectedSource] = {}
    removed: list[SelectedSource] = []
    for name, choice in _newest_of_each_source(eligible, at).items():
        if expected is not None and name not in only and is_removed(choice.source, eligible, expected):
            _log.info("treating %s as removed: a backup after %s has not found it", name, choice.point.id)
            removed.append(choice)
        else:
            available[name] = choice

    available |= {choice.source.name: choice for choice in taken}
    omitted = [choice for choice in removed if is_selected(choice.source, only) and choice.source.name not in available]

    scope = _Scope.ALL_POINTS if at is None else _Scope.UP_TO_A_TIME
    chosen = _apply_selectors(available.values(), only, scope, omitted)
    omitted = [choice for choice in omitted if not _lives_on_in_files(choice, eligible)]

    automatic = [choice for choice in chosen if choice not in taken]
    warnings = (
        *_incomplete_point_warnings(automatic),
        *fallback_warnings(automatic),
        *_older_backup_warnings(automatic, eligible),
        *_removed_source_warnings(omitted),
    )
    return BackupSet(chosen, warnings, tuple(omitted))


def _lives_on_in_files(last: SelectedSource, points: Iterable[Point]) -> bool:
    """Return whether a dump ends because its server was stopped. The newer backups of its volume then take over."""
    later = (point for point in points if point.created > last.point.created)
    return any(is_among(last.source.name, point.summary.stopped) for point in later)


def _newest_of_each_source(points: Iterable[Point], at: datetime | None) -> dict[str, SelectedSource]:
    newest: dict[str, SelectedSource] = {}
    for point in points:
        for source in point.restorable_sources:
            # `drkit backups` lists the start of each backup. That exact time selects the point,
            # although its sources were captured a little later.
            if at is None or at == point.created or _captured_at(source, point) <= at:
                newest.setdefault(source.name, SelectedSource(source, point))

    return newest


def _captured_at(source: SourceEntry, point: Point) -> datetime:
    """Return when the data was captured: the start for a dump's snapshot, the end for other sources."""
    recorded = source.started if source.traits.snapshot_at_start else source.ended
    return recorded or point.created  # very large summaries omit the times


def select_point(
    point: Point, *, only: Sequence[str] = (), allow_data_loss: bool, applications: Sequence[Application] = ()
) -> BackupSet:
    """Select sources from exactly one point, sorted by name.

    Args:
        applications: the point's inventory. A failed dump is no loss if the files of its database are selected too.

    Raises:
        PreflightFailed: a requested source is incomplete, and ``allow_data_loss`` is false.
        NoSuchPoint: the point has no source that matches ``only``.
    """
    requested = {source.name for source in point.sources if is_selected(source, only)}
    complete = {source.name for source in point.complete_sources}

    def has_fallback(failed: SourceEntry) -> bool:
        files = fallback_of(failed.name, applications)

        # If another database of the same server has its dump, the restore loads that, and not the files.
        similar = [source.name for source in point.complete_sources if source.kind == failed.kind]
        has_other_dump = any(fallback_of(name, applications) == files for name in similar)
        return bool(files) and (requested & complete).issuperset(files) and not has_other_dump

    warnings: list[str] = []
    if not requested <= complete:
        incomplete = [source for source in point.sources if source.name in requested - complete]
        if not (allow_data_loss or all(map(has_fallback, incomplete))):
            raise _incomplete_point_error(point)
        warnings.append(_describe_incomplete(point))

    available = [SelectedSource(source, point) for source in point.stored_sources]
    chosen = _apply_selectors(available, only, _Scope.ONE_POINT)
    warnings += fallback_warnings(chosen)

    return BackupSet(chosen, tuple(warnings))


def _incomplete_point_error(point: Point) -> PreflightFailed:
    hint = "choose another from `drkit backups`, or restore what it has with --allow-data-loss"
    if point.pruned_sources:
        hint += f"; or use the newest backup of each part at that time: --at {format_timestamp(point.created)}"

    return PreflightFailed(_describe_incomplete(point), hint)


def align_with_source(selected: BackupSet, anchor: str, kinds: Collection[str]) -> BackupSet:
    """Take the sources of ``kinds`` from the same point as the source ``anchor``, if they are restorable there.

    In a rebuild, the anchor is the source from which the cluster is rebuilt, such as ``datastore``. The k3s token and
    the object counts of a newer point may not match that snapshot. Nothing changes if the anchor is not selected.
    """
    point = next((choice.point for choice in selected.chosen if choice.source.name == anchor), None)
    if point is None:
        return selected

    in_same_point = {source.name: source for source in point.restorable_sources}
    aligned: list[SelectedSource] = []
    for choice in selected.chosen:
        name = choice.source.name
        if choice.source.kind not in kinds or name not in in_same_point:
            aligned.append(choice)
            continue

        if choice.point.id != point.id:
            _log.info("taking %s from %s instead of %s: it must match %s", name, point.id, choice.point.id, anchor)
        aligned.append(SelectedSource(in_same_point[name], point))

    return BackupSet(tuple(aligned), selected.warnings)


def require_configured_vaults(chosen: Iterable[SelectedSource], vaults: Collection[str]) -> None:
    """Raise ``ConfigurationError`` if a selected archive is in a vault that is no longer configured."""
    unreadable = [choice for choice in chosen if choice.source.vault not in vaults and not choice.point.recovered]
    if not unreadable:
        return

    vault = unreadable[0].source.vault
    contents = [f"{choice.source.name} of {choice.point.id}" for choice in unreadable if choice.source.vault == vault]

    error = unconfigured_vault_error(vault, ", ".join(contents))
    error.hint += "; or restore without these parts: --allow-data-loss"
    raise error


# Selectors


def matches_selector(source: SourceEntry, selector: str) -> bool:
    """Return whether a source matches a resolved selector: a kind, a full name, or a prefix that ends with a slash.

    Both ``database`` and ``databases`` select the whole group, which includes the roles of the PostgreSQL servers.
    """
    if selector in {source.name, source.kind}:
        return True
    if selector.endswith("/"):
        return source.name.startswith(selector)

    selects_group = DATABASES in {selector, f"{selector}s"}
    return selects_group and source.traits.group == DATABASES


def is_selected(source: SourceEntry, only: Sequence[str]) -> bool:
    """Return whether a source matches any ``--only`` value. Without values, every source matches."""
    return not only or any(matches_selector(source, selector) for selector in only)


def _apply_selectors(
    available: Iterable[SelectedSource], only: Sequence[str], scope: _Scope, omitted: Sequence[SelectedSource] = ()
) -> tuple[SelectedSource, ...]:
    """Return the sources that ``only`` selects. Raise ``NoSuchPoint`` if there are none, or a selector has no match."""
    candidates = sorted(available, key=lambda choice: choice.source.name)
    if not (candidates or omitted) and scope is _Scope.UP_TO_A_TIME:
        raise NoSuchPoint(f"no backup {scope.value}", _TIMES_HINT)

    selected = tuple(choice for choice in candidates if is_selected(choice.source, only))

    for selector in only:
        # One part of a request may have only removed sources. The caller then reports them as omitted.
        known = [*candidates, *omitted] if selected and selector.endswith("/") else candidates
        if not any(matches_selector(choice.source, selector) for choice in known):
            raise _unmatched_error(selector, scope, candidates, omitted)

    if not selected:
        hint = _TIMES_HINT if scope is _Scope.UP_TO_A_TIME else "create one: drkit backup"
        raise NoSuchPoint(f"no backup {scope.value}", hint)

    return selected


def _unmatched_error(
    selector: str, scope: _Scope, available: Sequence[SelectedSource], omitted: Sequence[SelectedSource]
) -> NoSuchPoint:
    """Explain why a selector has no match. No hint names ``--only``: some commands take selectors as arguments."""
    names = [choice.source.name for choice in available]
    for name in names:
        if name.endswith(f"/{selector}"):
            return NoSuchPoint(f"nothing in the backups is named {selector}", f"did you mean {name}?")

    removed = [choice.source.name for choice in omitted if matches_selector(choice.source, selector)]
    if removed:
        hint = f"select removed sources by their full names: {' '.join(removed)}"
    elif scope is _Scope.UP_TO_A_TIME:
        hint = _TIMES_HINT
    else:
        hint = "list them: drkit backups show"

    alternatives = ", ".join(names) or "nothing"
    return NoSuchPoint(f"no complete backup of {selector} {scope.value} (available: {alternatives})", hint)


# Warnings


def _incomplete_point_warnings(chosen: Iterable[SelectedSource]) -> list[str]:
    incomplete = {choice.point.id: choice.point for choice in chosen if not choice.point.complete}
    return [_describe_incomplete(point) for point in incomplete.values()]


def _describe_incomplete(point: Point) -> str:
    reasons: list[str] = []
    for source in point.sources:
        if not source.stored:
            reasons.append(f"{source.name} failed")
        elif not source.ok:
            reasons.append(f"{source.name} is partial ({source.error})")

    pruned = point.pruned_sources
    reasons += [f"the archive of {name} is missing or changed" for name in point.missing_sources if name not in pruned]
    reasons += [f"{name} was removed by retention" for name in pruned]

    return f"backup {point.id} is incomplete: {', '.join(reasons)}"


def fallback_warnings(chosen: Iterable[SelectedSource]) -> list[str]:
    """Return warnings for the sources that do not come from their first vault, unless ``--from-vault`` is the cause.

    A source that is backed up to several vaults is normally read from the first one that its point lists.
    """
    fallbacks: dict[tuple[str, str, str], list[str]] = {}
    for choice in chosen:
        name = choice.source.name
        first_vault = next(entry.vault for entry in choice.point.summary.sources if entry.name == name)

        is_requested = (name, first_vault) in choice.point.excluded
        if choice.source.vault != first_vault and not is_requested:
            fallbacks.setdefault((choice.point.id, first_vault, choice.source.vault), []).append(name)

    return [
        f"backup {point_id} is incomplete in vault {first_vault}: {', '.join(names)} from vault {used_vault}"
        for (point_id, first_vault, used_vault), names in fallbacks.items()
    ]


def _older_backup_warnings(chosen: Iterable[SelectedSource], points: Sequence[Point]) -> Iterator[str]:
    for choice in chosen:
        name = choice.source.name
        last_attempt = next(point for point in points if _has_entry(point, name))
        if last_attempt.id != choice.point.id:
            yield f"{name} comes from {choice.point.id}: the newer {last_attempt.id} has no complete backup of it"


def _has_entry(point: Point, source: str) -> bool:
    return any(entry.name == source for entry in point.summary.sources)


def _removed_source_warnings(omitted: Iterable[SelectedSource]) -> Iterator[str]:
    for choice in sorted(omitted, key=lambda choice: choice.source.name):
        if choice.source.traits.comes_and_goes:
            continue

        name = choice.source.name
        when = format_timestamp(choice.point.created)
        yield (
            f"{name} is skipped: it was removed after {when}; to restore it, select it by that name, or add --at {when}"
        )


# Removed sources


def is_removed(source: SourceEntry, points: Sequence[Point], expected: ExpectedSources) -> bool:
    """Return whether the latest backup that looked for this source has succeeded in that, and has not found it.

    Pods in different namespaces create separate points. So for a source on a configured PostgreSQL server, only the
    points that include that server count.

    Args:
        points: newest first.
    """
    if not source.traits.removable or source.name in expected.names:
        return False

    server = expected.server(source)
    for point in regular_points(points):
        # A point that was recovered from the WAL covers one configured PostgreSQL server, and says nothing else.
        if point.recovered and not server:
            continue

        if point.summary.without_databases and source.traits.group == DATABASES and not server:
            return True

        entries = point.summary.sources
        if _has_looked_for(source, server, entries):
            return not any(_may_stand_for(entry, source) for entry in entries)

    return False


def _has_looked_for(source: SourceEntry, server: str, entries: Iterable[SourceEntry]) -> bool:
    """Return whether a backup with these entries has tried to discover sources like this one.

    ``server`` is the prefix of the source's configured PostgreSQL server, or empty if it has none. Another kind can
    show the search too (``listed_with``): a backup with a ``topology`` has looked for volumes, even if it found none.
    """
    if server:
        return any(entry.traits.group == DATABASES and belongs_to(entry.name, server) for entry in entries)

    kinds = {source.kind, *source.traits.listed_with}
    return any(entry.kind in kinds for entry in entries)


def _may_stand_for(entry: SourceEntry, source: SourceEntry) -> bool:
    """Return whether an entry is the source itself, or a failure that may have hidden it.

    For example, the failed entry ``database/shop/main`` hides all databases of that CloudNativePG cluster.
    Another kind can hide the source too (``listed_through``): a failure of ``manifests`` hides all volumes.
    """
    if entry.name == source.name:
        return True
    if entry.ok:
        return False

    is_needed_for_discovery = entry.kind in {source.kind, *source.traits.listed_through}
    return is_needed_for_discovery and belongs_to(source.name, entry.name)


def belongs_to(name: str, parent: str) -> bool:
    """Return whether a source is at or under ``parent``. Only the paths after the kinds are compared.

    ``database/a/b/c`` and ``globals/a/b`` belong to ``database/a/b``. Every source belongs to a parent without a path.
    """
    _, _, path = name.partition("/")
    _, _, parent_path = parent.partition("/")
    if not parent_path:
        return True

    return path == parent_path or path.startswith(f"{parent_path}/")


def compare_source_names(
    before: Collection[str] | None, entries: Iterable[SourceEntry], stopped: Sequence[str] = ()
) -> tuple[list[str], frozenset[str]]:
    """Return a warning about removed sources of the group ``databases``, and the names for the next call.

    Sources under a failed entry are not reported as removed, and stay among the names.

    Args:
        before: the names from the previous call, or None for the first backup.
        entries: those of the new recovery point.
        stopped: its field of that name.
    """
    previous = frozenset(name for name in before or () if not is_among(name, stopped))
    discovered = [entry for entry in entries if entry.traits.group == DATABASES]
    if not discovered:
        return [], previous

    current = frozenset(entry.name for entry in discovered if entry.ok)
    if before is None:
        return [], current

    failed = [entry.name for entry in discovered if not entry.ok]
    undecided = frozenset(name for name in previous if any(belongs_to(name, parent) for parent in failed))

    warnings: list[str] = []
    if removed := previous - current - undecided:
        warnings.append(f"removed since the last backup: {', '.join(sorted(removed))}")

    return warnings, current | undecided
