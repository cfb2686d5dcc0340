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
    forget_leftover(cluster, leftover.node, leftover.path)

    record = node_leftovers(cluster)
    record.write([*record.read(), leftover])


def forget_leftover(cluster: str, node: ExaminedNode, path: str = "") -> None:
    """Remove a leftover from the record. A replaced node and its replacement may have one name, but not one UID."""
    record = node_leftovers(cluster)
    key = (node.name, node.uid, path)

    record.write([known for known in record.read() if (known.node.name, known.node.uid, known.path) != key])
