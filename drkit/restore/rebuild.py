"""Restoring a cluster: runs the preflight checks and maps each action of the plan to its implementation."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from drkit.providers import find
from drkit.restore import production
from drkit.restore.cluster_work import working
from drkit.restore.engine import journal
from drkit.restore.engine.run import hold
from drkit.restore.ground import ground
from drkit.restore.leading import Leading
from drkit.restore.machines import Machines
from drkit.restore.making import Making
from drkit.restore.run import DatabaseRestore

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from drkit.clock import Clock
    from drkit.config.model import Config
    from drkit.observe.progress import Reporter
    from drkit.points.descriptor import SourceEntry
    from drkit.postgres.connection import Dsn
    from drkit.providers.port import Thing
    from drkit.restore.engine.action import Action
    from drkit.restore.engine.journal import History
    from drkit.restore.engine.plan import Plan
    from drkit.restore.ground import Ground
    from drkit.vault.port import Vault


@dataclass(frozen=True)
class Means:
    """The inputs shared by all steps of a cluster restore.

    Attributes:
        sources: the sources that the plan reads, with full details, by name.
        dsns: the connection strings of the target's external databases, by name.
        old_is_dead: ``--old-is-dead`` was given for this attempt. The plan records it for the first attempt.
        accept_incomplete: continue even if something, such as an image, is unavailable.
        switch_off: the remaining servers of the old cluster may be powered off.
    """

    plan: Plan
    config: Config
    vaults: Mapping[str, Vault]
    sources: Mapping[str, SourceEntry]
    dsns: Mapping[str, Dsn]
    old_is_dead: bool
    clock: Clock
    reporter: Reporter
    accept_incomplete: bool = False
    switch_off: bool = False


class Rebuild:
    """The ``RestoreWork`` that restores a cluster, or selected data into an existing one."""

    def __init__(self, means: Means) -> None:
        self._means = means

    @contextmanager
    def prepared(self, restore: str, history: History) -> Iterator[Mapping[str, Action]]:
        context = self._means
        external = DatabaseRestore(context.config, context.vaults, context.plan, context.sources, context.dsns)
        with external.prepared(restore, history) as database_actions, Machines(context.plan, context.config) as machines:
            provider_actions = _for_machines(ground(context, machines, restore), restore, history) if machines.steps else {}
            with working(context, machines, resumed=bool(history.records)) as cluster_actions:
                yield {**database_actions, **provider_actions, **cluster_actions}


def _for_machines(shared: Ground, restore: str, history: History) -> Mapping[str, Action]:
    """Run the provider's preflight checks and return the provisioning and cutover actions."""
    shared = replace(shared, begun=frozenset(history.steps))
    provisioning, cutover = Making(shared), Leading(shared)
    shared.see_made(history.results)
    provisioning.preflight(restore, vouched=shared.confirmed_dead, results=history.results)
    return {**provisioning.actions(), **cutover.actions()}


def destroy(config: Config, journal_of: journal.Journal, target: str, reporter: Reporter) -> tuple[Thing, ...]:
    """Delete the provider resources that a restore created, and revert its changes to others.

    The call is idempotent. Once it has started, the restore can no longer be resumed.

    Raises:
        TargetNotEmpty: a restore to the target is running, or the restored cluster is in production.
        ProviderFailed: a request to the provider failed.
    """
    with hold(target):
        provider = find.provider(config, target, reporter)
        # Checked under the lock: the restore may have finished while the user was at the prompt.
        production.require_unused(config, provider, journal_of.restore)
        journal_of.write(status=journal.DESTROYED)
        removed = provider.destroy(journal_of.restore)
        journal_of.write(status=journal.REMOVED)
        return removed
