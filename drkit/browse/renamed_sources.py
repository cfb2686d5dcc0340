"""Sources that a restore has renamed, such as the files of a node. Their history continues under the new name."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from drkit.sources.kinds import kind_of
from drkit.vault.points.model import Point


def current_names(points: Sequence[Point]) -> dict[str, str]:
    """Return the newest name for each name of a source. Points are newest first."""
    originals: dict[str, str] = {}
    side_by_side: set[str] = set()
    for point in points:
        in_point = {source.name: kind_of(source).original_name(source.name) for source in point.summary.sources}
        side_by_side |= {name for name, count in Counter(in_point.values()).items() if count > 1}
        originals |= in_point
    newest = {original: name for name, original in reversed(originals.items()) if original not in side_by_side}
    return {name: newest.get(original, name) for name, original in originals.items()}
