"""Differences between two recovery points. Each kind compares its own sources."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from drkit.common.errors import NoSuchPoint
from drkit.common.progress import Reporter
from drkit.common.values import Value
from drkit.sources.kinds import kind_of
from drkit.steps.source_kind import PointDifference, diff_value
from drkit.vault.points.catalog import open_descriptor
from drkit.vault.points.descriptor import Descriptor, SourceEntry
from drkit.vault.points.point import SourceCopies
from drkit.vault.site import Site
from drkit.vault.vault import Vault


class PointDiff(Value):
    """The changes between the points with two ids."""

    old: str
    new: str
    changes: tuple[PointDifference, ...]


def diff_points(site: Site, old: str, new: str, reporter: Reporter) -> PointDiff:
    """Compare two points. Without ``old``, take the one before ``new``."""
    catalog = site.read_catalog()
    later = catalog.find(new)
    older = catalog.points[catalog.points.index(later) + 1 :]
    if not (old or older):
        raise NoSuchPoint(f"there is no recovery point before {later.id}", "create another: drkit backup")
    earlier = catalog.find(old) if old else older[0]
    before, after = (open_descriptor(point, site.vaults, site.verifier) for point in (earlier, later))
    in_details = diff_descriptors(earlier.with_best_copies(before), later.with_best_copies(after))
    in_archives = diff_archives(
        before.replace(sources=tuple(earlier.usable(before.sources))),
        after.replace(sources=tuple(later.usable(after.sources))),
        site.vaults,
        reporter.warn,
    )
    return PointDiff(old=earlier.id, new=later.id, changes=in_details + in_archives)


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
    before, after = (SourceCopies(source for source in point.sources if source.archive) for point in (old, new))
    return before.with_fallback(lambda: after.with_fallback(lambda: _compare(before, after, vaults), warn), warn)


def _compare(before: SourceCopies, after: SourceCopies, vaults: Mapping[str, Vault]) -> tuple[PointDifference, ...]:
    changes: list[PointDifference] = []
    for source in sorted(after.values(), key=lambda source: source.name):
        earlier = before.get(source.name)
        if earlier is not None and earlier.sha256 != source.sha256:
            changes += kind_of(source).diff_archives(earlier, source, vaults)
    return tuple(changes)
