"""This setup's record of what repairs have set aside on nodes. The status reads it, and only a prune deletes them."""

from datetime import UTC, datetime, timedelta

from pydantic import Field

from drkit.common.state import state_dir
from drkit.common.state_files import StateFile
from drkit.common.values import Timestamp, Value
from drkit.steps.repair import DataDirectory, ExaminedNode
from drkit.vault.points.archive_names import slug

KEPT_FOR = timedelta(days=7)


class Leftover(Value):
    """A directory that nothing uses any more or, without a ``path``, the disk of a node that was replaced."""

    node: ExaminedNode
    path: str = ""
    directories: tuple[DataDirectory, ...] = ()
    """Where a replaced node had volumes."""
    size: int
    """In bytes. For a replaced node, that of its volumes at their last backup."""
    since: Timestamp = Field(default_factory=lambda: datetime.now(UTC))
    point: str = ""
    """The backup that has it; empty if there is none."""
    saved_at: str = ""
    """When that backup began, on the node's clock."""

    @property
    def name(self) -> str:
        return f"{self.node.name}:{self.path}" if self.path else f"the disk of the replaced node {self.node.name}"


def node_leftovers(cluster: str) -> StateFile[list[Leftover]]:
    """Return the record of a setup."""
    return StateFile(state_dir() / "leftovers" / "nodes" / f"{slug(cluster)}.json", list[Leftover], default=[])


def add_leftover(cluster: str, leftover: Leftover) -> None:
    """Record a leftover, in the place of what was known about it."""
    record = node_leftovers(cluster)
    record.write([*_without(record.read(), leftover.node, leftover.path), leftover])


def forget_leftover(cluster: str, node: ExaminedNode, path: str = "") -> None:
    """Remove a leftover from the record."""
    record = node_leftovers(cluster)
    record.write(_without(record.read(), node, path))


def _without(leftovers: list[Leftover], node: ExaminedNode, path: str) -> list[Leftover]:
    """Return the others. A replaced node and its replacement may have one name, but not one UID."""
    key = (node.name, node.uid, path)

    return [known for known in leftovers if (known.node.name, known.node.uid, known.path) != key]
