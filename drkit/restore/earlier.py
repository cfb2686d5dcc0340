"""Which of the restores that this machine began to a target is meant: to go on with, to remove, or in the way. Pure.

All take the journals that can be read, with what they say, the newest first. A small restore into a cluster, such as
one database, hides none that builds one; and a rehearsal lives beside others.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.restore.rebuild_plan import MAKE

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from drkit.restore.engine.journal import History, Journal

    Begun = tuple[Journal, History]


def interrupted(begun: Iterable[Begun]) -> Begun | None:
    """Return the restore that ``--resume`` continues: the newest unfinished one, unless it was superseded."""
    for index, (journal, history) in enumerate(begun):
        if index and not _builds(history):
            continue
        if not history.finished:
            return journal, history
        if _builds(history):
            return None
    return None


def to_remove(begun: Sequence[Begun]) -> Begun | None:
    """Return the restore that ``--destroy`` deletes: the latest that created servers, then incomplete ones.

    An older successful restore is never chosen, so running ``--destroy`` twice cannot delete the live cluster.
    """
    rebuilds = [previous for previous in begun if _builds(previous[1])] or list(begun[:1])
    if not rebuilds or not rebuilds[0][1].removed:
        return rebuilds[0] if rebuilds else None
    return next((previous for previous in rebuilds if is_half(previous[1])), rebuilds[0])


def in_the_way(begun: Iterable[Begun]) -> Begun | None:
    """Return a restore that left an incomplete cluster whose names a new restore would need."""
    rebuilds = (previous for previous in begun if _builds(previous[1]) and not previous[1].expires)
    last = next(rebuilds, None)
    return last if last is not None and is_half(last[1]) else None


def is_half(history: History) -> bool:
    """Return whether a restore, or its deletion, was started but not completed."""
    return history.destroyed and not history.removed if history.finished else bool(history.steps)


def _builds(history: History) -> bool:
    return any(step.get("action") == MAKE for step in history.plan.get("steps") or ())
