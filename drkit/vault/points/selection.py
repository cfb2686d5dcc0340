"""Selection of the archives to restore, and detection of removed sources, such as dropped databases."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime

from drkit.common.clock import format_timestamp
from drkit.common.errors import NoSuchPoint, PreflightFailed
from drkit.config.sections import DATABASES
from drkit.vault.base import unconfigured_vault_error
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.model import Point, regular_points

_BY_THAT_TIME = "by that time"
_TIMES_HINT = "list the times of all backups: drkit points"


@dataclass(frozen=True)
class SelectedSource:
    """One source of a recovery set and the point it comes from."""

    source: SourceEntry
    point: Point


@dataclass(frozen=True)
class RecoverySet:
    """The archive to restore for each source, and warnings about the selection."""

    chosen: tuple[SelectedSource, ...]
    warnings: tuple[str, ...] = ()
    omitted: tuple[SelectedSource, ...] = ()
    """The last backup of each source that is left out because it was removed."""


def matches_selector(source: SourceEntry, selector: str) -> bool:
    """Return whether a source matches a resolved selector: a kind, a full name, or a prefix that ends with a slash."""
    if selector in {source.name, source.kind} or (selector.endswith("/") and source.name.startswith(selector)):
        return True
    return DATABASES in {selector, f"{selector}s"} and source.traits.group == DATABASES


def is_selected(source: SourceEntry, only: Sequence[str]) -> bool:
    """Return whether a source matches any ``--only`` value. Without values, every source matches."""
    return not only or any(matches_selector(source, selector) for selector in only)


def select_newest(
    points: Sequence[Point],
    *,
    at: datetime | None = None,
    only: Sequence[str] = (),
    expected: ExpectedSources | None = None,
    taken: Sequence[SelectedSource] = (),
) -> RecoverySet:
    """Select the newest restorable archive of each source at or before ``at``.

    Using an incomplete point always causes a warning. A removed source, such as a dropped database, is omitted unless
    ``only`` selects it by name.

    Args:
        points: newest first.
        only: ``--only`` values; empty selects everything.
        expected: the configured sources. If None, no source counts as removed.
        taken: the backups that the user has chosen, whatever their time.

    Raises:
        NoSuchPoint: there is no matching backup by that time.
    """
    eligible = [point for point in regular_points(points) if at is None or point.created <= at]
    newest: dict[str, SelectedSource] = {}
    for point in eligible:
        for source in point.restorable_sources:
            # The exact time that drkit points lists for a point selects that point.
            if at is None or at == point.created or _captured_at(source, point) <= at:
                newest.setdefault(source.name, SelectedSource(source, point))
    dropped = [choice for choice in newest.values() if expected and _is_dropped(choice, eligible, only, expected)]
    for choice in dropped:
        del newest[choice.source.name]
    newest |= {choice.source.name: choice for choice in taken}
    omitted = [choice for choice in dropped if is_selected(choice.source, only) and choice.source.name not in newest]
    chosen = _apply_selectors(newest.values(), only, _BY_THAT_TIME if at else "yet", omitted)
    automatic = [choice for choice in chosen if choice not in taken]
    missed = [choice for choice in omitted if not choice.source.traits.comes_and_goes]
    return RecoverySet(chosen, _selection_warnings(automatic, missed, eligible), tuple(omitted))


def _selection_warnings(
    chosen: Sequence[SelectedSource], omitted: Iterable[SelectedSource], eligible: Sequence[Point]
) -> tuple[str, ...]:
    incomplete = {choice.point.id: choice.point for choice in chosen if not choice.point.complete}
    warnings = [
        f"recovery point {point.id} is incomplete: {_describe_incomplete(point)}" for point in incomplete.values()
    ]
    warnings += fallback_warnings(chosen)
    for choice in chosen:
        last = next(
            point for point in eligible if any(choice.source.name == other.name for other in point.summary.sources)
        )
        if last.id != choice.point.id:
            warnings.append(
                f"{choice.source.name} comes from {choice.point.id}: the newer {last.id} has no complete backup of it"
            )
    for choice in sorted(omitted, key=lambda choice: choice.source.name):
        name = choice.source.name
        when = format_timestamp(choice.point.created)
        warnings.append(
            f"{name} is skipped: it was removed after {when}; to restore it, select it by that name, or add --at {when}"
        )
    return tuple(warnings)


def _captured_at(source: SourceEntry, point: Point) -> datetime:
    """Return when the data was captured: the start for a dump's snapshot, the end for other sources."""
    recorded = source.started if source.traits.snapshot_at_start else source.ended
    return recorded or point.created  # very large summaries omit the times


def _is_dropped(
    choice: SelectedSource, points: Sequence[Point], only: Sequence[str], expected: ExpectedSources
) -> bool:
    return choice.source.name not in only and is_removed(choice.source, points, expected)


def align_with_source(selected: RecoverySet, anchor: str, kinds: Collection[str]) -> RecoverySet:
    """Take the sources of ``kinds`` from the same point as ``anchor``, if they are complete there.

    For example, the token and object counts of a newer point may not match the datastore snapshot.
    """
    point = next((choice.point for choice in selected.chosen if choice.source.name == anchor), None)
    if point is None:
        return selected
    same_point = {source.name: SelectedSource(source, point) for source in point.restorable_sources}
    choices = (
        same_point.get(choice.source.name, choice) if choice.source.kind in kinds else choice
        for choice in selected.chosen
    )
    return RecoverySet(tuple(choices), selected.warnings)


def select_point(point: Point, *, only: Sequence[str] = (), accept_data_loss: bool) -> RecoverySet:
    """Select sources from exactly one point.

    Raises:
        PreflightFailed: a requested source is incomplete, and ``accept_data_loss`` is false.
        NoSuchPoint: the point has no source that matches ``only``.
    """
    warnings: tuple[str, ...] = ()
    complete = {source.name for source in point.complete_sources}
    if any(entry.name not in complete and is_selected(entry, only) for entry in point.sources):
        text = f"recovery point {point.id} is incomplete: {_describe_incomplete(point)}"
        if not accept_data_loss:
            hint = "restore what it has with --allow-data-loss, or choose another: drkit points"
            if point.pruned_sources:
                hint += (
                    f"; or use the newest backup of each source at that time: --at {format_timestamp(point.created)}"
                )
            raise PreflightFailed(text, hint)
        warnings = (text,)
    chosen = _apply_selectors((SelectedSource(source, point) for source in point.stored_sources), only, "in this point")
    return RecoverySet(chosen, (*warnings, *fallback_warnings(chosen)))


def require_configured_vaults(chosen: Iterable[SelectedSource], vaults: Collection[str]) -> None:
    """Raise ``ConfigurationError`` if a selected archive is in a vault that is no longer configured."""
    absent: dict[str, list[str]] = {}
    for choice in chosen:
        if choice.source.vault not in vaults and not choice.point.recovered:
            absent.setdefault(choice.source.vault, []).append(f"{choice.source.name} of {choice.point.id}")
    if absent:
        vault, names = next(iter(absent.items()))
        error = unconfigured_vault_error(vault, ", ".join(names))
        error.hint += "; or restore without these sources: --allow-data-loss"
        raise error


def fallback_warnings(chosen: Iterable[SelectedSource]) -> list[str]:
    """Return warnings for sources whose copy in their first vault is missing or incomplete."""
    fallbacks: dict[tuple[str, str, str], list[str]] = {}
    for choice in chosen:
        first = next(other.vault for other in choice.point.summary.sources if other.name == choice.source.name)
        if first != choice.source.vault and (choice.source.name, first) not in choice.point.excluded:
            fallbacks.setdefault((choice.point.id, first, choice.source.vault), []).append(choice.source.name)
    return [
        f"recovery point {point} is incomplete in vault {first}: {', '.join(names)} from vault {instead}"
        for (point, first, instead), names in fallbacks.items()
    ]


def _apply_selectors(
    chosen: Iterable[SelectedSource], only: Sequence[str], scope: str, omitted: Sequence[SelectedSource] = ()
) -> tuple[SelectedSource, ...]:
    chosen = sorted(chosen, key=lambda choice: choice.source.name)
    for selector in only:
        if not any(matches_selector(choice.source, selector) for choice in chosen):
            raise _unmatched_error(selector, scope, chosen, omitted)
    selected = tuple(choice for choice in chosen if is_selected(choice.source, only))
    if not selected:
        hint = _TIMES_HINT if scope == _BY_THAT_TIME else "create one: drkit backup"
        raise NoSuchPoint(f"no recovery point {scope}", hint)
    return selected


def _unmatched_error(
    selector: str, scope: str, chosen: Sequence[SelectedSource], omitted: Sequence[SelectedSource]
) -> NoSuchPoint:
    """Name no option in the hint: some commands take selectors as arguments."""
    names = [choice.source.name for choice in chosen]
    if longer := [name for name in names if name.endswith(f"/{selector}")]:
        return NoSuchPoint(f"no source is named {selector}", f"did you mean {longer[0]}?")

    message = f"no complete backup of {selector} {scope} (available: {', '.join(names) or 'nothing'})"
    if removed := [choice.source.name for choice in omitted if matches_selector(choice.source, selector)]:
        return NoSuchPoint(message, f"select removed sources by their full names: {' '.join(removed)}")
    if scope == _BY_THAT_TIME:
        return NoSuchPoint(message, _TIMES_HINT)
    return NoSuchPoint(message, "list them: drkit points show")


def _describe_incomplete(point: Point) -> str:
    failed = [
        f"{source.name} is partial ({source.error})" if source.stored else f"{source.name} failed"
        for source in point.sources
        if not source.ok
    ]
    lost = [
        f"the archive of {name} is missing or changed"
        for name in point.missing_sources
        if name not in point.pruned_sources
    ]
    return ", ".join(failed + lost + [f"{name} was removed by retention" for name in point.pruned_sources])


def compare_source_names(
    before: Collection[str] | None, entries: Iterable[SourceEntry]
) -> tuple[list[str], frozenset[str]]:
    """Return warnings about added and removed sources, and the names to compare with next time.

    ``before`` is None for the first backup. Sources under a failed entry are not reported as removed.
    """
    discovered = [entry for entry in entries if entry.traits.group == DATABASES]
    current = frozenset(entry.name for entry in discovered if entry.ok)
    failed = [entry.name for entry in discovered if not entry.ok]
    if not discovered:
        return [], frozenset(before or ())
    unknown = frozenset(name for name in before or () if any(belongs_to(name, parent) for parent in failed))
    if before is None:
        return [], current
    added = sorted(current - frozenset(before))
    removed = sorted(frozenset(before) - current - unknown)
    warnings = [f"new since the last recovery point: {', '.join(added)}"] if added else []
    warnings += [f"removed since the last recovery point: {', '.join(removed)}"] if removed else []
    return warnings, current | unknown


def belongs_to(name: str, parent: str) -> bool:
    """Return whether a source is at or under ``parent``. ``globals/a/b`` belongs to ``database/a/b``."""
    path = name.partition("/")[2]
    parent_path = parent.partition("/")[2]
    return name == parent or not parent_path or path == parent_path or path.startswith(f"{parent_path}/")


@dataclass(frozen=True)
class ExpectedSources:
    """The sources that a configuration defines.

    Attributes:
        names: the sources that exist regardless of discovery.
        servers: the source name prefix of each entry of ``databases``.
    """

    names: frozenset[str] = frozenset()
    servers: tuple[str, ...] = ()

    def server(self, source: SourceEntry) -> str:
        """Return the prefix of the entry that a source belongs to, or an empty string."""
        if source.traits.group != DATABASES:
            return ""
        return max((prefix for prefix in self.servers if belongs_to(source.name, prefix)), key=len, default="")


def is_removed(source: SourceEntry, points: Sequence[Point], expected: ExpectedSources) -> bool:
    """Return whether the latest discovery that covered this source succeeded without finding it.

    Pods in different namespaces create separate points, so only points that include the source's server count.
    """
    if not source.traits.removable or source.name in expected.names:
        return False
    server = expected.server(source)

    def shows_discovery(other: SourceEntry) -> bool:
        if server:
            return other.traits.group == DATABASES and belongs_to(other.name, server)
        return other.kind in {source.kind, *source.traits.listed_with}

    def may_be_source(other: SourceEntry) -> bool:
        has_failed = not other.ok and other.kind in {source.kind, *source.traits.listed_through}
        return other.name == source.name or (has_failed and belongs_to(source.name, other.name))

    for point in regular_points(points):
        if point.recovered and not server:
            continue  # it covers one configured server and says nothing about others
        if any(map(shows_discovery, point.summary.sources)):
            return not any(map(may_be_source, point.summary.sources))
    return False
