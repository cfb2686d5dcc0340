"""Recovery points that a restore creates on this machine, such as databases that were recovered from their WAL.

Each is a directory that joins the catalog as the newest point, so the rest of the restore treats it like any other. It
stays until the restore has finished, so that ``--resume`` continues with exactly the same data.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from pathlib import Path
from typing import BinaryIO, cast

from drkit.common import state
from drkit.common.errors import NoSuchPoint
from drkit.common.state_files import StateFile
from drkit.vault.base import Vault
from drkit.vault.points.descriptor import Descriptor
from drkit.vault.points.model import Point

RECOVERED = "(recovered)"
"""The vault of recovered sources. No configured vault can have this name."""


class _RecoveredFiles:
    """The part of ``Vault`` that a restore uses. An archive's name is its path."""

    name = RECOVERED

    def open(self, name: str, path: str = "") -> BinaryIO:
        return Path(name, path).open("rb")

    def prefetch(self, name: str, path: str = "") -> None:
        """Do nothing: a file opens at once."""

    def drop_prepared(self) -> None:
        """Do nothing: no file is prefetched."""


RECOVERED_FILES = cast("Vault", _RecoveredFiles())


def create_point_directory(point: str) -> AbstractContextManager[Path]:
    """Create the directory for a point's files, and protect it from removal during the block."""
    return state.owned_directory(_root(), f"{point}.")


def recovered_descriptor(directory: Path) -> StateFile[Descriptor | None]:
    """Return the file that makes a directory a recovery point. It is written last."""
    return StateFile(directory / "descriptor.json", Descriptor, default=None)


def read_recovered_point(point: str) -> Point:
    """Return a point that a recovery step has created, or raise ``NoSuchPoint``."""
    for directory in _root().glob(f"{point}.*"):
        if descriptor := recovered_descriptor(directory).read():
            return Point(descriptor.summarize(), {}, recovered=descriptor)

    raise NoSuchPoint(
        f"the recovered data of {point} is no longer on this machine",
        "start again without --resume",
        explains_resume=True,
    )


def remove_recovered_points(in_use: Callable[[], Collection[str]]) -> None:
    """Delete the recovered points that no running process has locked, except those whose ids ``in_use`` returns."""
    unused = (directory for directory in _root().glob("*.*") if _point_id(directory) not in in_use())
    state.remove_unlocked(unused)


def _point_id(directory: Path) -> str:
    point_id, _, _suffix = directory.name.partition(".")
    return point_id


def _root() -> Path:
    return state.state_dir() / "recovered"
