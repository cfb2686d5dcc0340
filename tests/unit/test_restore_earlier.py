"""Choosing among several previous restores to the same target."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from drkit.restore import earlier
from drkit.restore.engine.journal import DESTROYED, DONE, FINISHED, REMOVED, STARTED, History, Journal


def begun(name: str, *words: str, builds: bool = True, expires: str = "") -> tuple[Journal, History]:
    """Return a restore whose journal has these statuses, first of its step and then of the restore."""
    details = {"expires": expires} if expires else {}
    steps = [{"id": "server a" if builds else "load a", "action": "server" if builds else "load", "details": details}]
    records: list[dict[str, Any]] = [
        {"step": steps[0]["id"], "status": status} if status in {STARTED, DONE} else {"status": status} for status in words
    ]
    return Journal(Path(f"{name}.jsonl")), History({"steps": steps, "draws_on": []}, tuple(records))


def name(found: tuple[Journal, History] | None) -> str:
    """Return the id of the selected restore, or an empty string."""
    return "" if found is None else found[0].restore


WHOLE = begun("whole", DONE, FINISHED)
HALF = begun("half", STARTED)
HALF_GONE = begun("half-gone", STARTED, DESTROYED)
GONE = begun("gone", STARTED, DESTROYED, REMOVED)
SMALL = begun("small", DONE, FINISHED, builds=False)
SMALL_HALF = begun("small-half", STARTED, builds=False)
REHEARSAL = begun("rehearsal", DONE, FINISHED, expires="2026-03-01T12:00:00Z")
REHEARSED = begun("rehearsed", DONE, FINISHED, REMOVED, expires="2026-03-01T12:00:00Z")


@pytest.mark.parametrize(
    ("newest_first", "resumed", "removed", "in_the_way"),
    [
        ([], "", "", ""),
        ([HALF], "half", "half", "half"),
        ([WHOLE, HALF], "", "whole", ""),
        ([SMALL, HALF], "half", "half", "half"),
        ([SMALL_HALF, HALF], "small-half", "half", "half"),
        ([SMALL, WHOLE], "", "whole", ""),
        ([SMALL, SMALL_HALF], "", "small", ""),
        ([HALF_GONE, WHOLE], "", "half-gone", "half-gone"),
        ([GONE, WHOLE], "", "gone", ""),
        ([GONE, HALF], "", "half", ""),
        ([REHEARSAL, HALF], "", "rehearsal", "half"),
        ([REHEARSED, WHOLE], "", "rehearsed", ""),
        ([REHEARSED, HALF], "", "half", "half"),
    ],
)
def test_which_is_meant(
    newest_first: list[tuple[Journal, History]], resumed: str, removed: str, in_the_way: str
) -> None:
    """A database restore hides no unfinished cluster, and a repeated ``--destroy`` spares a complete one."""
    assert name(earlier.interrupted(newest_first)) == resumed
    assert name(earlier.to_remove(newest_first)) == removed
    assert name(earlier.in_the_way(newest_first)) == in_the_way
