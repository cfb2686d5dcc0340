"""Sources that a restore has renamed, such as the files of a node. Their history continues under the new name.

A restore gives a new node a name such as ``k3s-w1-r3fa9c2``, whose ``original_name`` is ``k3s-w1``. The source with the
node's files is named after the node. ``drkit status``, ``find`` and ``points diff`` treat both names as one source.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from drkit.sources.kinds import kind_of
from drkit.vault.points.model import Point


def current_names(points: Sequence[Point]) -> dict[str, str]:
    """Map every source name in the points to the newest name of that source. Points are newest first.

    Two names belong to the same source if their kind gives both the same ``original_name``. But if one point has
    several such names side by side, they are different sources, and each keeps its name.
    """
    originals: dict[str, str] = {}
    ambiguous: set[str] = set()
    for point in points:
        in_point = {source.name: kind_of(source).original_name(source.name) for source in point.summary.sources}
        originals |= in_point

        uses = Counter(in_point.values())
        ambiguous |= {original for original, count in uses.items() if count > 1}

    # The names are in the order of their points, so the first one for each original is the newest.
    newest: dict[str, str] = {}
    for name, original in originals.items():
        if original not in ambiguous:
            newest.setdefault(original, name)

    return {name: newest.get(original, name) for name, original in originals.items()}
