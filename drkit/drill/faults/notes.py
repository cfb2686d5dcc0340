"""What is to be put right about machines whose power or traffic was taken away, noted on this machine before it is.

A note is there from the arming of a fault to its undo, and is how a later run finds what an earlier one left. It holds
no secret.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.providers.power import Recall, recall_from_json
from drkit.state import state_dir, write_durably

if TYPE_CHECKING:
    from pathlib import Path

_SUFFIX = ".json"


@dataclass(frozen=True)
class Note:
    """A local record of how to revert a provider fault. It contains no secrets.

    The note exists from arming until the revert, so that a later run can clean up after a crash.

    Attributes:
        name: the unique name of the injection.
        recall: the state to restore.
        watchdog: the host with the revert timer; empty if it is local or there is none.
        reverted: whether the fault is reverted and only the timer remains to be removed.
    """

    name: str
    cluster: str
    fault: str
    recall: Recall
    watchdog: str = ""
    undone: bool = False


def path_of(name: str) -> Path:
    """Return the path of a note in the state directory."""
    return state_dir() / "drills" / "undo" / f"{name}{_SUFFIX}"


def write(note: Note) -> Path:
    """Write a note durably, replacing one of the same name."""
    path = path_of(note.name)
    data = {
        "cluster": note.cluster,
        "fault": note.fault,
        "recall": note.recall.as_json(),
        "watchdog": note.watchdog,
        "undone": note.undone,
    }
    write_durably(path, json.dumps(data))
    return path


def read(name: str) -> Note | None:
    """Return a note, or None if it is missing or unreadable."""
    try:
        data: dict[str, Any] = json.loads(path_of(name).read_text(encoding="utf-8"))
        recall = recall_from_json(data["recall"])
        host, reverted = str(data.get("watchdog", "")), bool(data.get("undone"))
        return Note(name, str(data["cluster"]), str(data["fault"]), recall, host, reverted)
    except (OSError, ValueError, KeyError, TypeError):
        return None


def remove(name: str) -> None:
    """Delete a note if it exists."""
    path_of(name).unlink(missing_ok=True)


def all_of(cluster: str) -> list[Note]:
    """Return the notes of a cluster, oldest run first."""
    names = sorted(path.name.removesuffix(_SUFFIX) for path in path_of("").parent.glob(f"*{_SUFFIX}"))
    loaded = (read(name) for name in names)
    return [note for note in loaded if note is not None and note.cluster == cluster]
