"""Take all of an application from one moment, and say what will not match where that is impossible or not wanted.

Each backup has an application's objects, rows and files together. But a source can fail, a backup by hand can have only
the databases, and the archived WAL has newer rows than any backup. The newest backup of each source would then give
rows without their files, or a database that is newer than its image.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from drkit.common.clock import format_timestamp
from drkit.common.findings import Finding
from drkit.common.text_format import format_age, join_truncated
from drkit.config.sections import CLUSTER, source_matches, source_prefix
from drkit.restore.engine.mode import rebuilding_kinds
from drkit.restore.engine.open_backups import Backups
from drkit.sources.interfaces.source import Details
from drkit.sources.kinds import content_of, continuous_kinds, group_by_application
from drkit.steps.plan_findings import PlanCode
from drkit.steps.request import LATEST, RestoreRequest
from drkit.vault.points.applications import Application, fallback_of
from drkit.vault.points.model import Point
from drkit.vault.points.selection import BackupSet, SelectedSource

_MAX_NAMED = 3


def align_applications(
    backups: Backups, request: RestoreRequest, selected: BackupSet
) -> tuple[dict[str, SelectedSource], list[Finding]]:
    """Return the older backups that give each application one moment, by source, and what that passes over.

    What the user has chosen with ``--take`` stays as it is, and so does what comes from the WAL.
    """
    if request.point != LATEST:
        return {}, []

    decided = {*_taken(backups, request, selected.chosen), *_from_wal(backups, request, selected.chosen)}
    aligned: dict[str, SelectedSource] = {}
    findings: list[Finding] = []

    for group in _find_groups(backups, selected.chosen):
        has_one_point = len({choice.point.id for choice in group}) == 1
        if has_one_point or any(choice.source.name in decided for choice in group):
            continue

        point = _newest_common_point(backups, group)
        if point is None:
            continue

        entries = {entry.name: entry for entry in point.restorable_sources}
        newer = [choice for choice in group if choice.point.id != point.id and choice.source.name in entries]
        aligned |= {choice.source.name: SelectedSource(entries[choice.source.name], point) for choice in newer}
        if newer:
            findings += _report_passed_over(request, newer, point)

    return aligned, findings


def _taken(backups: Backups, request: RestoreRequest, chosen: Sequence[SelectedSource]) -> set[str]:
    """Return the sources that the user has chosen, and the dumps for which the user has chosen the server's files."""
    taken = {source for source, _point in request.take}
    applications = _applications(backups, (choice for choice in chosen if choice.source.name in taken))
    names = (choice.source.name for choice in chosen)

    return taken | {name for name in names if taken.intersection(fallback_of(name, applications))}


def with_aligned(selected: BackupSet, aligned: Mapping[str, SelectedSource]) -> BackupSet:
    """Return a selection with the result of ``align_applications``."""
    return replace(selected, chosen=tuple(aligned.get(choice.source.name, choice) for choice in selected.chosen))


def _find_groups(backups: Backups, chosen: Sequence[SelectedSource]) -> Iterator[list[SelectedSource]]:
    """Yield the sources of each application that has files. The files of a dumped database do not count."""
    linked = {choice.source.name: choice for choice in chosen if choice.source.linked}
    with_files = {name for name, choice in linked.items() if not _is_fallback(backups, choice)}
    names = [choice.source.name for choice in chosen if choice.source.name not in linked.keys() - with_files]

    for group in group_by_application(names, with_files, _applications(backups, linked.values())):
        yield [choice for choice in chosen if choice.source.name in group]


def _is_fallback(backups: Backups, choice: SelectedSource) -> bool:
    return any(Details.of(entry).has_only_dumped for entry in backups.all_entries(choice))


def _applications(backups: Backups, chosen: Iterable[SelectedSource]) -> tuple[Application, ...]:
    """Return the inventory of the newest of these points that has one."""
    points = [choice.point for choice in chosen if choice.point.has_group(CLUSTER)]
    return backups.descriptor(max(points, key=lambda point: point.created)).applications if points else ()


def _newest_common_point(backups: Backups, group: Sequence[SelectedSource]) -> Point | None:
    """Return the newest point that has all of a group."""
    points = backups.catalog.points
    needed = {choice.source.name for choice in group}

    oldest_files = max(points.index(choice.point) for choice in group if choice.source.linked)
    for point in points[oldest_files:]:
        if needed <= {entry.name for entry in point.restorable_sources}:
            return point

    return None


def _report_passed_over(request: RestoreRequest, newer: Sequence[SelectedSource], point: Point) -> list[Finding]:
    gain = max(choice.point.created for choice in newer) - point.created
    options = [word for choice in newer for word in ("--take", f"{choice.source.name}={choice.point.id}")]

    message = (
        f"{_names(newer)} comes from {format_timestamp(point.created)}, like the rest of its application,"
        f" and not from a backup that is {format_age(gain.total_seconds())} newer"
    )
    hint = f"to gain that, although the application's other data and its image may not match: {shlex.join(options)}"
    findings = list(PlanCode.WARNING.findings(f"{message}; {hint}"))

    must_ask = request.policies.asks_before_older_data and request.at is None
    if must_ask:
        findings += [finding.replace(hint=hint) for finding in PlanCode.LOSS.findings(message)]

    return findings


def describe_mismatches(backups: Backups, request: RestoreRequest, used: Sequence[SelectedSource]) -> Iterator[str]:
    """Yield a warning for the rows that a plan takes from a later time than their application's files or objects."""
    from_wal = _from_wal(backups, request, used)
    with_files: set[str] = set()

    for group in _find_groups(backups, used):
        with_files.update(choice.source.name for choice in group)
        oldest = min(group, key=lambda choice: choice.point.created)
        later = [choice for choice in group if choice.source.name in from_wal or choice.point.id != oldest.point.id]

        if later:
            earlier = [choice for choice in group if choice not in later] or [oldest]
            consequence = f"it may not match {_names(earlier)}, or the image of that time"
            yield _describe_gain(later, oldest.point, from_wal, consequence)

    objects = next((choice for choice in used if choice.source.kind in rebuilding_kinds().values()), None)
    if objects is None:
        return

    rows = [choice for choice in used if content_of(choice.source.name) and choice.source.name not in with_files]
    later = [
        choice for choice in rows if choice.source.name in from_wal or choice.point.created > objects.point.created
    ]
    if later:
        yield _describe_gain(later, objects.point, from_wal, "after an upgrade in that time, the image is too old")

    data = [choice for choice in used if content_of(choice.source.name) and choice.source.name not in from_wal]
    if earlier := [choice for choice in data if choice.point.created < objects.point.created]:
        moment = min((choice.point for choice in earlier), key=lambda point: point.created)
        yield (
            f"{_names(earlier)} is older than the objects of {format_timestamp(objects.point.created)};"
            f" after an upgrade in between, the newer image finds older data; for one moment: --point {moment.id}"
        )


def _describe_gain(later: Sequence[SelectedSource], moment: Point, from_wal: set[str], consequence: str) -> str:
    if any(choice.source.name in from_wal for choice in later):
        gain = "the WAL, and so gains all rows since"
    else:
        newest = max(choice.point.created for choice in later)
        gain = f"a newer backup, and so gains {format_age((newest - moment.created).total_seconds())} over"

    return (
        f"{_names(later)} comes from {gain} the backup of {format_timestamp(moment.created)};"
        f" but {consequence}; for one moment: --point {moment.id}"
    )


def _from_wal(backups: Backups, request: RestoreRequest, chosen: Iterable[SelectedSource]) -> set[str]:
    """Return the sources that were recovered from the WAL, or that will be."""
    config = backups.config
    will_recover = any(kind.recovery_steps(config, request) for kind in continuous_kinds())
    archived = [source_prefix(entry) for entry in config.wal_databases] if will_recover else []
    has_recovered = any(point.recovered for point in backups.catalog.points)

    def is_from_wal(choice: SelectedSource) -> bool:
        if has_recovered or choice.source.name in dict(request.take):
            return choice.point.recovered is not None
        return any(source_matches(choice.source.name, prefix) for prefix in archived)

    return {choice.source.name for choice in chosen if is_from_wal(choice)}


def _names(choices: Iterable[SelectedSource]) -> str:
    return join_truncated([choice.source.name for choice in choices], _MAX_NAMED)
