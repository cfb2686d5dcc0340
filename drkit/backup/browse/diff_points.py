"""``drkit backups diff``: the differences between backups.

Each kind compares its own sources in two ways: by what the descriptors record, and by the contents of the archives.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from drkit.common.errors import NoSuchPoint
from drkit.common.progress import Reporter
from drkit.common.text_format import join_truncated
from drkit.common.values import Value
from drkit.sources.interfaces.source_kind import PointDifference, diff_value
from drkit.sources.kinds import content_of, expected_sources, kind_of, list_items, plain_name, reads_to_list
from drkit.vault.base import Vault
from drkit.vault.points.catalog import Catalog, open_descriptor
from drkit.vault.points.descriptor import Descriptor, SourceEntry
from drkit.vault.points.model import Point, SourceArchives, regular_points
from drkit.vault.points.selection import ExpectedSources, is_removed
from drkit.vault.site import Site

_MAX_NAMED = 5


class ComparedPoints(Value):
    """The ids of two points, and the sources that were compared between them."""

    old: str
    new: str
    sources: tuple[str, ...]


class PointDiff(Value):
    """What was compared, the changes, and a message for each part that may differ although no change shows it."""

    compared: tuple[ComparedPoints, ...]
    changes: tuple[PointDifference, ...]
    not_compared: tuple[str, ...]

    @property
    def no_change(self) -> str:
        """The result if there are no ``changes``."""
        return "no difference in what could be compared" if self.not_compared else "no difference"


def diff_points(site: Site, old: str, new: str, reporter: Reporter) -> PointDiff:
    """Compare two points. If ``old`` is empty, compare the last two backups of each source, up to ``new``.

    If ``new`` is ``latest``, each source comes from its own newest backup.

    Raises:
        NoSuchPoint: a point does not exist, or there is nothing to compare it with.
    """
    catalog = site.read_catalog()
    points = _choose_points(catalog, old, new)

    # A configured source never counts as absent from a point. But it may not have existed then, so no name is passed.
    expected = replace(expected_sources(site.config), names=frozenset())
    compared = pair_backups(points, expected, with_oldest=bool(old))
    if not compared:
        raise NoSuchPoint(f"no part of {points[0].id} has another backup to compare", "list the backups: drkit backups")

    changes: list[PointDifference] = []
    not_compared = [problem.message for problem in catalog.problems]
    for pair in compared:
        differences = _diff_pair(site, catalog.find(pair.old), catalog.find(pair.new), pair.sources, reporter)
        changes += differences.changes
        not_compared += differences.not_compared

    paired = {name for pair in compared for name in pair.sources}
    named_points = [points[0], points[-1]] if old else points[:1]
    wanted = {source.name for point in named_points for source in point.sources}
    if names := sorted(map(plain_name, wanted - paired)):
        not_compared.append(f"{join_truncated(names, _MAX_NAMED)}: only one of the backups has looked for that")

    return PointDiff(compared=compared, changes=tuple(changes), not_compared=tuple(not_compared))


def _choose_points(catalog: Catalog, old: str, new: str) -> list[Point]:
    """Return the points from which the pairs are chosen, with the new side first and the old side last."""
    newest = catalog.find(new)
    if not old:
        return [newest, *regular_points(catalog.points[catalog.points.index(newest) + 1 :])]

    oldest = catalog.find(old)
    newer = regular_points(catalog.points[: catalog.points.index(oldest)]) if new == "latest" else []
    return [*(newer or [newest]), oldest]


def pair_backups(
    points: Sequence[Point], expected: ExpectedSources, *, with_oldest: bool = False
) -> tuple[ComparedPoints, ...]:
    """Return, for each source, the two newest points that have it or would have had it. Points are newest first.

    The pairs differ between sources, because a backup of only the databases says nothing about a volume.

    Args:
        with_oldest: the earlier one of each pair has to be the last of ``points``.
    """
    sources = {source.name: source for point in points for source in point.sources}
    names_in = {point.id: {source.name for source in point.sources} for point in points}

    pairs: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for name, source in sorted(sources.items()):
        # is_removed holds if that backup has looked for the source, and has not found it.
        covering = [point.id for point in points if name in names_in[point.id] or is_removed(source, [point], expected)]
        if len(covering) <= 1:
            continue

        new, *earlier = covering
        old = points[-1].id if with_oldest else earlier[0]
        if old in earlier and name in names_in[old] | names_in[new]:
            pairs[old, new].append(name)

    return tuple(ComparedPoints(old=old, new=new, sources=tuple(names)) for (old, new), names in pairs.items())


def _diff_pair(site: Site, old: Point, new: Point, names: Collection[str], reporter: Reporter) -> PointDiff:
    """Compare the sources with these names."""

    def read(point: Point) -> Descriptor:
        descriptor = open_descriptor(point, site.vaults, site.verifier)
        return descriptor.replace(sources=tuple(source for source in descriptor.sources if source.name in names))

    before = read(old)
    after = read(new)

    # A source has one entry for each of its vaults. The descriptors are compared by the best one alone.
    best_before = old.with_best_entries(before)
    best_after = new.with_best_entries(after)
    changes = diff_descriptors(best_before, best_after)

    # Reading the contents may have to fall back to another vault, so all equally good entries stay.
    usable_before = before.replace(sources=tuple(old.usable(before.sources)))
    usable_after = after.replace(sources=tuple(new.usable(after.sources)))
    changes += diff_archives(usable_before, usable_after, site.vaults, reporter.warn)

    readable = {entry.name for entry in usable_before.sources} & {entry.name for entry in usable_after.sources}
    not_compared = _list_uncompared(best_before, best_after, readable, site.vaults)
    return PointDiff(compared=(), changes=changes, not_compared=tuple(not_compared))


def _list_uncompared(
    old: Descriptor, new: Descriptor, readable: Collection[str], vaults: Mapping[str, Vault]
) -> Iterator[str]:
    """Yield what the comparison leaves out of each source that both points have, unless its archives are equal."""
    before = {source.name: source for source in old.sources}

    for source in new.sources:
        earlier = before.get(source.name)
        if earlier is None or (source.stored and earlier.sha256 == source.sha256):
            continue

        if not (source.name in readable and source.ok and earlier.ok):
            yield f"{plain_name(source.name)}: one of its backups is incomplete or missing"
        elif _is_only_counted(earlier, vaults) or _is_only_counted(source, vaults):
            yield f"{source.name}: its {content_of(source.name)} were only counted"


def _is_only_counted(source: SourceEntry, vaults: Mapping[str, Vault]) -> bool:
    if not content_of(source.name) or reads_to_list(source):
        return False

    items = list_items(source, vaults[source.vault])
    return not items or any(item.digest is None for item in items.values())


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

    If an archive cannot be read, its duplicate in another vault is used, and ``warn`` gets a message.

    Raises:
        VerificationFailed: an archive does not match its descriptor.
    """
    before = SourceArchives(source for source in old.sources if source.archive)
    after = SourceArchives(source for source in new.sources if source.archive)

    # Each side can only replace its own archives, so one fallback runs inside the other.
    def compare() -> tuple[PointDifference, ...]:
        return after.with_fallback(lambda: _compare_contents(before, after, vaults), warn)

    return before.with_fallback(compare, warn)


def _compare_contents(
    before: SourceArchives, after: SourceArchives, vaults: Mapping[str, Vault]
) -> tuple[PointDifference, ...]:
    changes: list[PointDifference] = []
    for source in sorted(after.values(), key=lambda source: source.name):
        earlier = before.get(source.name)
        if earlier is not None and earlier.sha256 != source.sha256:
            changes += kind_of(source).diff_archives(earlier, source, vaults)

    return tuple(changes)
