"""Many databases shared out to several pods. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping


def share_out(sizes: Mapping[str, int], shares: int, before: Mapping[str, int]) -> tuple[tuple[str, ...], ...]:
    """Distribute databases across shares and return the names in each.

    A database stays in its share, whose repository already has its data. If a share grows too large, its smallest
    databases move, which minimizes uploads. New and moved databases go to the smallest share, largest first. No share
    exceeds the average size plus the largest database.

    Args:
        sizes: bytes by name; 0 if unknown.
        shares: at least 1.
        previous_shares: the earlier assignment. Obsolete entries are ignored.
    """
    # Multiplied by the number of shares to avoid floating-point rounding.
    scaled_limit = sum(sizes.values()) + shares * max(sizes.values(), default=0)
    by_size = sorted(sizes, key=lambda name: (-sizes[name], name))
    assigned: list[list[str]] = [[] for _ in range(shares)]
    loads = [0] * shares
    unassigned = []
    for name in by_size:
        share = before.get(name, shares)
        if 0 <= share < shares and (loads[share] + sizes[name]) * shares <= scaled_limit:
            assigned[share].append(name)
            loads[share] += sizes[name]
        else:
            unassigned.append(name)
    for name in unassigned:
        # Databases of unknown size are balanced by count.
        share = min(range(shares), key=lambda index: (loads[index], len(assigned[index]), index))
        assigned[share].append(name)
        loads[share] += sizes[name]
    return tuple(tuple(sorted(names)) for names in assigned)
