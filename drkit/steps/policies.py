"""How a restore, a rehearsal, an undo, a refill, a single table and an extraction differ.

They share the planner and the steps. A step never asks which command is running: it asks the plan's policies what has
to happen. ``decide_policies`` is the only place that connects the two.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum, auto


class Operation(StrEnum):
    """What a request is for. The function that carries the request out, such as ``undo``, sets it."""

    RESTORE = auto()
    UNDO = auto()
    REFILL = auto()
    REPAIR = auto()
    MOVE = auto()
    TABLE = auto()
    EXTRACT = auto()


class ExistingData(StrEnum):
    """What happens to data that the target has already."""

    PROTECT = auto()
    """The restore is refused, or asks before it overwrites anything."""
    SWAP = auto()
    """It is saved, and exchanged for the backup. Workloads that cannot run meanwhile are stopped and started again."""


@dataclass(frozen=True, kw_only=True)
class Policies:
    """The rules that a plan follows. The defaults are those of ``drkit restore``."""

    existing_data: ExistingData = ExistingData.PROTECT
    succeeds_old_cluster: bool = True
    """A rebuilt cluster fences the old one, and inherits its traffic, its volumes and its databases' identities."""
    moves_live_cluster: bool = False
    """The old cluster serves during the rebuild. Its writers then stop, and what they have changed is sent too."""
    isolates_workloads: bool = False
    """Nothing may reach a live system: the network is isolated, and there is no VPN or custom restore command."""
    asks_before_loss: bool = True
    """A plan that leaves data behind needs ``--allow-data-loss``. If False, the loss is only a warning."""
    gives_up_failures: bool = False
    """A source that fails to load is given up at once, so that all others can be judged."""
    searches_for_deleted: bool = False
    """What the newest backup does not have is taken from the last one that has it."""
    creates_unused_roles: bool = True
    """A CloudNativePG cluster gets all roles of the backup, not only those that the restored databases need."""
    fills_new_cluster: bool = False
    """The running cluster has just been built. It has no traffic yet, and its servers may never have started."""
    follows_git: bool = False
    """What Git and the installer have deployed stays as it is. The backup adds only the other objects."""
    loads_data: bool = True
    """The kinds of source add their steps. A repair leaves the data to an undo instead, once its nodes are back."""
    keeps_journal: bool = True
    """The run locks its target, can be resumed, and leaves a report."""

    @property
    def swaps_live_data(self) -> bool:
        return self.existing_data is ExistingData.SWAP

    @property
    def asks_before_older_data(self) -> bool:
        """Whether passing over a newer, but doubtful backup counts as a loss. An undo only warns: it asks anyway."""
        return self.asks_before_loss and not self.swaps_live_data


def decide_policies(operation: Operation, *, expires: bool) -> Policies:
    """Return the policies of an operation. A restore that expires is a rehearsal."""
    match operation:
        case Operation.RESTORE if expires:
            return Policies(
                succeeds_old_cluster=False,
                isolates_workloads=True,
                asks_before_loss=False,
                gives_up_failures=True,
            )
        case Operation.RESTORE | Operation.REPAIR | Operation.MOVE:
            return Policies(
                moves_live_cluster=operation is Operation.MOVE, loads_data=operation is not Operation.REPAIR
            )
        case Operation.UNDO:
            return Policies(existing_data=ExistingData.SWAP, searches_for_deleted=True, creates_unused_roles=False)
        case Operation.REFILL:
            return Policies(existing_data=ExistingData.SWAP, fills_new_cluster=True, follows_git=True)
        case Operation.TABLE:
            return Policies(keeps_journal=False)
        case Operation.EXTRACT:
            return Policies(asks_before_loss=False, keeps_journal=False)
