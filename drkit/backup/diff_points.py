"""Differences between two recovery points. Each kind compares its own sources."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from drkit.sources.kinds import kind_of
from drkit.steps.source_kind import PointDifference, diff_value
from drkit.vault.points.descriptor import Descriptor, SourceEntry
from drkit.vault.points.point import SourceCopies
from drkit.vault.vault import Vault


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
