"""Differences between backups. Each kind compares its own sources."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

from drkit.browse.renamed_sources import current_names
from drkit.common.errors import NoSuchPoint
from drkit.common.progress import Reporter
from drkit.common.values import Value
from drkit.interfaces.source_kind import PointDifference, diff_value
from drkit.sources.kinds import expected_sources, kind_of
from drkit.vault.base import Vault
from drkit.vault.points.catalog import open_descriptor
from drkit.vault.points.descriptor import Descriptor, SourceEntry
from drkit.vault.points.model import Point, SourceArchives, regular_points
from drkit.vault.points.selection import ExpectedSources, is_removed
from drkit.vault.site import Site


class ComparedPoints(Value):
    """The ids of two points, and the sources that were compared between them."""

    old: str
    new: str
    sources: tuple[str, ...]


class PointDiff(Value):
    """What was compared, and the changes."""

    compared: tuple[ComparedPoints, ...]
    changes: tuple[PointDifference, ...]


def diff_points(site: Site, old: str, new: str, reporter: Reporter) -> PointDiff:
    """Compare two points. Without ``old``, compare the last two backups of each source, up to ``new``."""
    catalog = site.read_catalog()
    later = catalog.find(new)
    points = (
        [later, catalog.find(old)]
        if old
        else [later, *regular_points(catalog.points[catalog.points.index(later) + 1 :])]
    )
    # What is configured now says nothing about an earlier point.
    compared = pair_backups(points, replace(expected_sources(site.config), names=frozenset()))
    if not compared:
        raise NoSuchPoint(f"no source of {later.id} has another backup to compare", "list the points: drkit points")
    changes: list[PointDifference] = []
    for pair in compared:
        names = {name: current for name, current in current_names(points).items() if current in pair.sources}
        changes += _diff_pair(site, catalog.find(pair.old), catalog.find(pair.new), names, reporter)
    return PointDiff(compared=compared, changes=tuple(changes))


def pair_backups(points: Sequence[Point], expected: ExpectedSources) -> tuple[ComparedPoints, ...]:
    """Return, for each source, the two newest points that have it or would have had it. Points are newest first."""
    current = current_names(points)
    names = {point.id: {current[source.name] for source in point.sources} for point in points}
    pairs: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for name, source in sorted({current[source.name]: source for point in points for source in point.sources}.items()):
        match [point.id for point in points if name in names[point.id] or is_removed(source, [point], expected)]:
            case [new, old, *_] if name in names[old] | names[new]:
                pairs[old, new].append(name)
    return tuple(ComparedPoints(old=old, new=new, sources=tuple(sources)) for (old, new), sources in pairs.items())


def _diff_pair(
    site: Site, old: Point, new: Point, names: Mapping[str, str], reporter: Reporter
) -> Iterator[PointDifference]:
    def read(point: Point) -> Descriptor:
        descriptor = open_descriptor(point, site.vaults, site.verifier)
        return descriptor.replace(sources=tuple(source for source in descriptor.sources if source.name in names))

    def renamed(descriptor: Descriptor) -> Descriptor:
        return descriptor.replace(sources=tuple(entry.replace(name=names[entry.name]) for entry in descriptor.sources))

    before = read(old)
    after = read(new)
    yield from diff_descriptors(renamed(old.with_best_entries(before)), renamed(new.with_best_entries(after)))
    yield from diff_archives(
        before.replace(sources=tuple(old.usable(before.sources))),
        after.replace(sources=tuple(new.usable(after.sources))),
        site.vaults,
        reporter.warn,
    )


def diff_descriptors(old: Descriptor, new: Descriptor) -> tuple[PointDifference, ...]:
    """Return the differences between two descriptors, sorted by source name."""
    before = {source.name: source for source in old.sources}
    after = {source.name: source for source in new.sources}
    changes: list[PointDifference] = []
    for name in sorted(before.keys() | after.keys()):
        if name not in after:
            changes.append(PointDifference(source=name, item="source", change="removed"))
        elif name not in before:
            changes.append(PointDifference(source=name, item="source", change="added"))
        else:
            changes += _diff_source(before[name], after[name])
    return tuple(changes)


def _diff_source(old: SourceEntry, new: SourceEntry) -> list[PointDifference]:
    if old.ok and new.ok:
        return list(kind_of(new).diff(old, new))
    return diff_value(new.name, "status", old.status, new.status)


def diff_archives(
    old: Descriptor, new: Descriptor, vaults: Mapping[str, Vault], warn: Callable[[str], None] = lambda _: None
) -> tuple[PointDifference, ...]:
    """Return the differences inside the archives of sources that both points have.

    If a descriptor lists several copies of a source, the first readable one is used, and ``warn`` gets a message.

    Raises:
        VerificationFailed: an archive does not match its descriptor.
    """
    before, after = (SourceArchives(source for source in point.sources if source.archive) for point in (old, new))
    return before.with_fallback(lambda: after.with_fallback(lambda: _compare(before, after, vaults), warn), warn)


def _compare(before: SourceArchives, after: SourceArchives, vaults: Mapping[str, Vault]) -> tuple[PointDifference, ...]:
    changes: list[PointDifference] = []
    for source in sorted(after.values(), key=lambda source: source.name):
        earlier = before.get(source.name)
        if earlier is not None and earlier.sha256 != source.sha256:
            changes += kind_of(source).diff_archives(earlier, source, vaults)
    return tuple(changes)
