"""What the last backup's inventory has found, for the moments at which a backup cannot look.

A database server that is restarting, or whose node does not answer, must not drop out of the backups in silence. And
the chart's pod that dumps the databases may neither list pods nor log in to nodes, so it works from this record alone.
"""

from __future__ import annotations

from typing import Any

from drkit.common.state import state_dir
from drkit.common.state_files import StateFile
from drkit.common.values import Ref, Value
from drkit.config.model import Config
from drkit.vault.points.archive_names import slug


class DatabaseServer(Value):
    """The database server in one container of a workload, in all its pods."""

    workload: Ref
    """The namespace and the name, without the kind."""
    container: str
    preset: str
    title: str
    """Such as ``MariaDB``."""
    source: str = ""
    """The name of its dump, or the start of the names of its dumps."""
    paths: dict[Ref, list[str]] = {}
    """For each volume, the directories and files that the dump replaces. ``.`` is the entire volume."""

    @property
    def key(self) -> tuple[Ref, str, str]:
        return self.workload, self.container, self.preset


class LocalDirectory(Value):
    """Where a volume's files are on a node's disk, and how they are read."""

    node: dict[str, Any]
    """The parts of the Node object that lead to its machine."""
    path: str
    is_unpinned: bool
    exclude: tuple[str, ...]
    dumps: dict[str, list[str]]


class InventoryRecord(Value):
    """The part of an inventory that the next one may need."""

    servers: tuple[DatabaseServer, ...] = ()
    """The servers that are dumped."""
    stopped_servers: tuple[DatabaseServer, ...] = ()
    """Those that are dumped again once they run."""
    volumes: dict[Ref, tuple[str, ...]] = {}
    """The vaults of each volume that is backed up."""
    directories: dict[Ref, LocalDirectory] = {}
    """Those of them that can be read without the API server: they need no mount, no hook and no stop."""
    skipped_clusters: tuple[Ref, ...] = ()
    """The CloudNativePG clusters that an annotation leaves out."""
    has_no_clusters: bool = False
    """Whether CloudNativePG had no cluster at all."""
    given_storage: tuple[Ref, ...] = ()
    """The result of ``list_given_storage``."""


def last_inventory(config: Config) -> StateFile[InventoryRecord | None]:
    """Return this machine's record, which is None before the first backup."""
    return StateFile(state_dir() / "inventory" / f"{slug(config.cluster.name)}.json", InventoryRecord, default=None)
