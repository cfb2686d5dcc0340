"""Detection of sources that were added or removed: dropped databases, deleted claims, removed nodes."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from drkit.points.descriptor import SourceEntry

FOUND_OUT = frozenset({"database", "globals"})
"""The kinds of database sources, which can appear and disappear without a configuration change."""


def compared(before: Collection[str] | None, now: Iterable[SourceEntry]) -> tuple[list[str], frozenset[str]]:
    """Return warnings about added and removed sources, and the names to compare with next time.

    ``before`` is None for the first backup. Sources under a failed entry are not reported as removed.
    """
    discovered = [entry for entry in now if entry.kind in FOUND_OUT]
    current = frozenset(entry.name for entry in discovered if entry.ok)
    failed = [entry.name for entry in discovered if not entry.ok]
    if not discovered:
        return [], frozenset(before or ())
    unknown = frozenset(name for name in before or () if any(below(name, parent) for parent in failed))
    if before is None:
        return [], current
    added, removed = sorted(current - frozenset(before)), sorted(frozenset(before) - current - unknown)
    warnings = [f"new since the last recovery point: {', '.join(added)}"] if added else []
    warnings += [f"removed since the last recovery point: {', '.join(removed)}"] if removed else []
    return warnings, current | unknown


def below(name: str, failed: str) -> bool:
    """Return whether a source is at or under ``parent``. ``globals/a/b`` belongs to ``database/a/b``."""
    path, parent_path = name.partition("/")[2], failed.partition("/")[2]
    return name == failed or not parent_path or path == parent_path or path.startswith(f"{parent_path}/")
