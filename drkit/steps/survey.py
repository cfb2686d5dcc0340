"""What drkit has found in the backups and in the live cluster, before it makes the final plan.

``RestoreRequest`` has what the user asked for. The plan carries both to the journal, so ``--resume`` cannot take what
the restore has created for what was there.
"""

from __future__ import annotations

from typing import Any

from drkit.common.values import Ref, Value
from drkit.steps.refill import Refill
from drkit.steps.repair import Repair


class FoundData(Value):
    """The live side of one source. The defaults describe a place about which there is nothing to say."""

    kept: str = ""
    """The data that has survived the mistake, in words for the preview. The source is then not loaded."""
    broken: str = ""
    """Why a database server cannot be dumped. Its files are then saved or kept, and it starts as a new server."""
    lost_claim: dict[str, Any] = {}
    """The manifest of a claim whose volume is on a node that the cluster no longer has."""
    old_volume: str = ""
    """The PersistentVolume that has outlived its claim, and that the claim gets again."""
    node: str = ""
    """The node whose directory the application uses. Empty if it is not known, and for a network volume."""
    has_no_directory: bool = False
    """The claim and its PersistentVolume exist, but their directory on that node does not."""
    named_paths: tuple[str, ...] = ()
    """The files and directories that the request names, and that may exist."""
    other_writers: tuple[Ref, ...] = ()
    """The workloads that write to the same files through another volume, each as its namespace and ``KIND/NAME``."""
    inner_volumes: tuple[str, ...] = ()
    """The directories in it that are other volumes, from its root."""
    exclude: tuple[str, ...] = ()
    """The patterns of what backups leave out now."""
    warnings: tuple[str, ...] = ()


class Survey(Value):
    """The facts on which a plan depends, apart from the backups. A rebuild has none."""

    data: dict[str, FoundData] = {}
    """What the live cluster has in the place of each source, by the source's name."""
    refill: Refill | None = None
    """The cluster that the user's own tools have rebuilt."""
    repair: Repair | None = None
    """The nodes of the live cluster that are lost."""
    is_revert: bool = False
    """An undo has saved the requested point. Returning to it also deletes what was added below the named paths."""
    is_before_loss: bool = False
    """drkit has chosen the time: it is when a lost namespace or Cluster was created again. The WAL may end earlier."""

    def data_of(self, source: str) -> FoundData:
        return self.data.get(source, FoundData())

    def node_of(self, source: str) -> str:
        """Return the node whose directory a source goes to, or an empty string if the survey has not chosen one."""
        if self.refill:
            return self.refill.host_path_nodes.get(source, "")
        return self.data_of(source).node


NO_SURVEY = Survey()
