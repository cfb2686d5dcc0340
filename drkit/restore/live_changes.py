"""What ``drkit undo`` changes in the live cluster, and saving what it overwrites.

A write between the save and the restore would be in no backup. So the applications are stopped before the save. The
save itself needs some of them, so there is a second round after it:

- A workload in which a dump is taken must run for the save. Afterwards, it stops if it uses other overwritten data too.
- If any data can be found only through its running pods, all workloads run until the second round.

With ``--no-save``, there is only the second round. A resumed undo saves its unfinished sources again, because they may
have changed since the last attempt. Each save is a point of its own, and ``LiveData.revert`` names only this attempt's.

The applications start again even if a step fails, because a source is replaced entirely or not at all. If drkit is
killed, they wait at the gate until the command is repeated, and ``drkit status`` says so.
``sources/objects/gate/live_steps.py`` stops and starts them.

Some applications are not stopped at all, so their writes during the undo can be lost. That is so for single files, and
for a database inside the application's own pod.

Clients outside the cluster cannot be stopped either. A restored PostgreSQL database is swapped in, and the previous one
stays under another name. It has their writes from after the save.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from drkit.backup.create_point import create_point
from drkit.common import process
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, Interrupted, PreflightFailed
from drkit.common.values import Ref
from drkit.interfaces.source_discovery import start_discovery
from drkit.restore.open_backups import Backups
from drkit.sources.kinds import discover_named, find_kind
from drkit.steps.base import RestoreContext, RestorePlan
from drkit.steps.executor import unrecorded_call
from drkit.steps.plan_contents import PlannedChange
from drkit.target.admin_api import AdminApi
from drkit.vault.site import Site


def list_changes(backups: Backups, plan: RestorePlan, done: Collection[str] = ()) -> tuple[PlannedChange, ...]:
    """Return what the steps would change, except in sources that are finished or given up. Nothing is changed.

    Args:
        done: the ids of the steps that earlier attempts have completed.
    """
    unfinished = {step.source for step in plan.steps if step.id not in done}
    steps = [
        step for step in plan.steps if step.source in unfinished and not step.is_only_for(plan.request.give_up, plan)
    ]

    with ExitStack() as stack:
        context = backups.context(plan, stack, restore_id="plan")
        return context.sources.with_fallback(
            lambda: tuple(change for step in steps for change in step.list_changes(context)), backups.warnings.append
        )


def removal_commands(changes: Sequence[PlannedChange]) -> Iterator[str]:
    """Yield the commands that delete the created objects. The revert of single objects or of data keeps them."""
    created = [change.creates for change in changes if change.creates]
    for namespace in sorted({item.namespace for item in created}):
        if Ref("", f"namespaces/{namespace}") in created:  # deleting the namespace deletes its objects
            continue

        command = ["kubectl", "delete"]
        if namespace:
            command += ["-n", namespace]
        command += [item.name for item in created if item.namespace == namespace]
        yield shlex.join(command)


class LiveData:
    """What an undo overwrites. Once that is saved, ``revert`` is the command that brings it back."""

    def __init__(self, site: Site, changes: Sequence[PlannedChange]) -> None:
        self._site = site
        self.revert = ""
        # A selector such as manifests/shop may name a part of a source. All of the source is saved, but the revert
        # command names only that part.
        self._selectors = list(dict.fromkeys(change.overwrites for change in changes if change.overwrites))
        self._sources = {find_kind(text).restorer.source_selector(text) for text in self._selectors}
        self._needs_pods = any(change.needs_pods for change in changes)

    @contextmanager
    def protect(self, context: RestoreContext) -> Iterator[None]:
        """Stop the applications, and save the data in a point of its own. They run again however the block ends.

        Raises:
            PreflightFailed: a source could not be saved.
        """
        with ExitStack() as stack:
            if self._sources and not context.request.no_save:
                try:
                    if not self._needs_pods:
                        self._stop_writers(context, stack, before_save=True)
                    self._save(context)
                except KeyboardInterrupt:
                    process.stop_all()
                    raise Interrupted("interrupted; no data was changed", "run the command again") from None

            try:
                self._stop_writers(context, stack, before_save=False)  # those that the first round has left running
                yield
            except DrkitError as error:
                if self.revert:
                    error.add_hint(f"to revert: {self.revert}")
                raise

    def _stop_writers(self, context: RestoreContext, stack: ExitStack, *, before_save: bool) -> None:
        """Run the first or the second round. The workloads start again when ``stack`` closes."""
        for step in context.plan.steps:
            call = unrecorded_call(step, context)
            stack.enter_context(step.stop_writers(call, self._sources, before_save=before_save))

    def _save(self, context: RestoreContext) -> None:
        try:
            point = self._create_point(context)
        except Interrupted:
            raise
        except DrkitError as error:
            message = f"cannot save the current state, so it was not changed: {error.message}"
            refusal = PreflightFailed(message, error.hint)
            remedy = (
                "repeat the command once the pods are ready" if context.request.refill else "name only what was lost"
            )
            refusal.add_hint(f"{remedy}; or overwrite it without a backup: --no-save")
            raise refusal from error

        if context.request.refill:  # until the adoption, drkit undo would write to the old cluster
            context.reporter.note(f"what the new cluster has now is saved in point {point}")
            return

        selectors = self._selectors
        if context.request.paths:  # they all belong to one volume
            selectors = [f"{selectors[0]}:{path}" for path in context.request.paths]
        self.revert = shlex.join(["drkit", "undo", *selectors, "--point", point])

        # If drkit is killed later, only this line has the command.
        context.reporter.note(f"the current state is saved in point {point}; to revert: {self.revert}")

    def _create_point(self, context: RestoreContext) -> str:
        discovery = start_discovery(self._site.config)
        if discovery.api and context.plan.pending.offline_sources:  # the sources whose workloads are stopped
            # The account for backups may not start the pod that mounts the volume of a stopped application.
            discovery = replace(discovery, api=context.shared(AdminApi).reader())

        sources = discover_named(discovery, self._sources)
        if missing := self._sources - {source.name for source in sources}:
            raise PreflightFailed(f"a backup does not find {', '.join(sorted(missing))}")

        outcome = create_point(self._site, sources, SystemClock(), context.reporter, before_undo=True)
        sealed = [entry for entry in outcome.descriptor.sources if entry.stored and entry.vault not in outcome.unsealed]
        restorable = {entry.name for entry in sealed if entry.ok or entry.traits.usable_if_partial}
        if missing := self._sources - restorable:
            raise PreflightFailed(f"the backup of {', '.join(sorted(missing))} failed")

        return outcome.descriptor.id
