"""What the user requests of a restore."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum, auto
from pathlib import Path
from typing import Annotated

from pydantic import ConfigDict, Field

from drkit.common.errors import UsageError
from drkit.common.text_format import printable_name
from drkit.common.values import Ref, Timestamp, Value
from drkit.config.model import Config
from drkit.config.sections import Target
from drkit.steps.policies import Operation, Policies, decide_policies
from drkit.steps.refill import REFILL_TARGET

LATEST = "latest"
FROM_BACKUP = "backup"
KEEP_EXISTING = "existing"
"""This and ``FROM_BACKUP`` are the values of ``--volumes``."""


class RestoreMode(StrEnum):
    """What a restore does to its target."""

    ETCD = auto()
    """Rebuild the cluster from its datastore, with the same identity."""
    MANIFESTS = auto()
    """Rebuild the cluster from its exported objects, with a fresh identity."""
    PARTIAL = auto()
    """Restore selected items into a running cluster."""
    DATABASES = auto()
    """Restore what needs no cluster."""

    @property
    def is_rebuild(self) -> bool:
        return self in {RestoreMode.ETCD, RestoreMode.MANIFESTS}


class RestoreRequest(Value):
    """What the user has asked for. The plan carries it to the steps and the report, with the ``Survey`` of the facts.

    Without ``replace_servers``, ``switch_off`` or ``old_is_dead``, a restore refuses to start unless the old cluster is
    shown to be dead. ``drkit.restore.cutover.fencing`` has the decisions that depend on these three.
    """

    # Ignoring an option that this version does not know would resume a different restore.
    model_config = ConfigDict(extra="forbid", populate_by_name=True)

    operation: Operation = Operation.RESTORE
    target: str = ""
    """The name that ``--to`` gives."""
    replace_servers: Annotated[bool, Field(alias="replace")] = False
    """Power off the old machines first, and give their names to the new ones."""
    switch_off: bool = False
    """Power off the old machines last, once the data is restored and verified."""
    old_is_dead: bool = False
    """Neither check nor fence the old cluster."""
    manual_dns: bool = False
    """Contact no DNS provider, and list the records for the user to change."""
    point: str = LATEST
    at: datetime | None = None
    """Use the newest state of each source at or before this time."""
    only: tuple[str, ...] = ()
    """Kinds of source, sources, or items inside a source; empty for everything. See ``drkit.sources.selectors``."""
    take: tuple[tuple[str, str], ...] = ()
    """Pairs of a source and the recovery point to take it from, whatever the other sources come from."""
    paths: tuple[str, ...] = ()
    """The files and directories to restore from one source, relative to its root and escaped as drkit prints them."""
    volumes: str = ""
    """``backup`` or ``existing``, whose data wins where both exist. By default a volume that outlived the cluster is
    reattached, and a file that differs in a running cluster stops the restore."""
    from_vault: str = ""
    """The only vault to read from, for the sources that are backed up to it."""
    expect_points: tuple[str, ...] = ()
    """Recovery points that the vaults must list."""
    mode: RestoreMode | None = None
    """None leaves the choice to the planner. ``RestorePlan.mode`` has the result."""
    namespaces: tuple[tuple[str, str], ...] = ()
    """Pairs of old and new namespace names."""
    expires: Timestamp | None = None
    """When a rehearsal is due for removal. Setting it makes a restore a rehearsal."""
    temporary: bool = False
    """The process that runs this rehearsal also removes it. If that process dies, the next one does."""
    allow_data_loss: bool = False
    """Go on despite the losses that the plan names. Steps ask ``drkit.steps.consent`` instead."""
    accept_failures: bool = False
    """The option was given with ``--resume``, for the losses that earlier attempts have reported."""
    give_up: tuple[str, ...] = ()
    """The sources to go on without. Unlike with ``only``, their pods do not start."""
    done: tuple[str, ...] = ()
    """The ids of the steps that the user has done by hand."""
    table: str = ""
    """The one table to restore, as in SQL. It comes from a selector such as ``database/shop:public.orders``."""
    where: str = ""
    """An SQL condition that selects rows of that table."""
    new_name: str = ""
    """The name under which an undo restores its one database or table beside the live one."""
    no_save: bool = False
    """What is overwritten in a running cluster is not saved."""
    keep_added: bool = False
    """An undo keeps the files and objects that were added since the backup."""
    nodes: tuple[str, ...] = ()
    """The nodes that a repair treats as lost, whether they still work or not."""
    without_replacement: bool = False
    """A repair orders no machines, and moves the data of the lost nodes to the others."""
    replaces_repair: bool = False
    """The user has asked for a repair, and drkit rebuilds the cluster because it has found no node left."""
    roll_back_datastore: bool = False
    """A repair restores the datastore of the only k3s server, although that is not damaged."""
    new_nodes: tuple[str, ...] = ()
    """In the undo that ends a repair, the nodes that this repair has set up. They may read from the vault."""
    command: str = ""
    """An undo or a refill as the user has typed it, for the hints that repeat it."""

    @property
    def policies(self) -> Policies:
        return decide_policies(self.operation, expires=self.expires is not None)

    def as_typed(self, *start: str) -> RestoreRequest:
        """Return the request with its ``command``. Call this before names are resolved and points are chosen."""
        options = {
            "--at": [self.at.isoformat()] if self.at else [],
            "--point": [] if self.point == LATEST else [self.point],
            "--take": [f"{source}={point}" for source, point in self.take],
            "--from-vault": [self.from_vault],
            "--as": [self.new_name],
            "--volumes": [self.volumes],
            "--give-up": self.give_up,
        }
        words = list(start)
        for option, values in options.items():
            for value in filter(None, values):
                words += [option, value]

        # --no-save and --allow-data-loss accept a loss that the user has seen. A later run may have another one.
        if self.keep_added:
            words.append("--keep-added")
        return self.replace(command=shlex.join(words))

    @property
    def has_plan_options(self) -> bool:
        """Whether an option is given that determines the steps, which ``--resume`` cannot change."""
        options = (self.at, self.only, self.take, self.paths, self.mode, self.namespaces, self.expires)
        return self.point != LATEST or self.replace_servers or any(options)

    @property
    def has_cluster_options(self) -> bool:
        """Whether an option is given that applies only to the restore of a cluster."""
        options = (self.old_is_dead, self.switch_off, self.volumes, self.mode, self.namespaces, self.expires)
        return self.replace_servers or self.manual_dns or any(options)

    @property
    def powers_off_after_loading(self) -> bool:
        """Whether the old cluster may still run, with all its data, while the backup is loaded."""
        return self.switch_off and not self.replace_servers

    def target_in(self, config: Config) -> Target:
        """Return what the planner and the steps may write to.

        An undo writes to what is backed up, whatever ``targets`` has. A rehearsal gets only the target's nodes.
        """
        if self.policies.swaps_live_data:
            return config.live_target

        target = config.all_targets[self.target]
        return target.for_rehearsal() if self.policies.isolates_workloads else target

    def as_refill(self) -> RestoreRequest:
        """Return the user's options as those of a refill."""
        return self.replace(operation=Operation.REFILL, target=REFILL_TARGET)

    def renamed(self, name: Ref) -> Ref:
        """Return the name that an object of the backup gets in the target."""
        return Ref(dict(self.namespaces).get(name.namespace, name.namespace), name.name)

    def resumed_with(self, later: RestoreRequest) -> RestoreRequest:
        """Return this request plus the options given with ``--resume``, which apply to that attempt only."""
        return self.replace(
            old_is_dead=self.old_is_dead or later.old_is_dead,
            manual_dns=self.manual_dns or later.manual_dns,
            switch_off=self.switch_off or later.switch_off,
            allow_data_loss=self.allow_data_loss or later.allow_data_loss,
            no_save=self.no_save or later.no_save,
            volumes=self.volumes or later.volumes,  # a step may have found files that the plan knew nothing of
            give_up=(*self.give_up, *later.give_up),
            done=later.done,
            accept_failures=later.allow_data_loss,
        )


@dataclass(frozen=True, kw_only=True)
class TableRequest:
    """A table of the backup, the name that it gets, and a condition for its rows. All are written as in SQL."""

    table: str
    new_name: str
    where: str = ""


def parse_paths(options: Sequence[str]) -> tuple[str, ...]:
    """Parse ``--path`` into paths relative to a volume's root, without those that another one contains.

    For example, ``/logs`` and ``logs/2026`` give ``("logs",)``. An empty path or a ``..`` raises ``UsageError``.
    """
    for option in options:
        if not option or ".." in option.split("/"):
            raise UsageError(f"--path {option}: expected a path inside the volume, such as invoices/2026")

    paths = {Path(printable_name(option).lstrip("/")) for option in options}
    return tuple(sorted(str(path) for path in paths if paths.isdisjoint(path.parents)))
