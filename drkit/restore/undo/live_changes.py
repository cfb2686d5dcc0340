"""What ``drkit undo`` changes in the live cluster, and saving what it overwrites.

A write between the save and the restore would be in no backup. So the applications are stopped before the save. A
workload in which a dump is taken must run for the save. It stops in a second round, if it uses other overwritten data
too. With ``--no-save``, there is only the second round.

All that the preview lists as overwritten is saved in one point. A step that later finds data which this point does not
have saves that in another one; see ``sources/interfaces/saved_state.py``. A resumed undo saves its unfinished sources
again, because they may have changed since the last attempt. ``LiveData.revert`` names only this attempt's points.

The applications start again even if a step fails, because a source is replaced entirely or not at all. If drkit is
killed, they wait at the gate until the command is repeated, and ``drkit status`` says so.
``restore/workloads/gate_steps.py`` stops and starts them.

A database inside the application's own pod cannot be stopped, so its writes during the undo can be lost.

Clients outside the cluster cannot be stopped either. A restored PostgreSQL database is swapped in, and the previous one
stays under another name. It has their writes from after the save.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import groupby

from drkit.backup.create_point import BackupOutcome, create_point
from drkit.common import process
from drkit.common.clock import SystemClock
from drkit.common.errors import (
    BackupFailed,
    DrkitError,
    Interrupted,
    KubeUnreachable,
    NodeUnreachable,
    PreflightFailed,
    SourceFailed,
    VerificationFailed,
)
from drkit.common.progress import Reporter
from drkit.common.values import Ref
from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.planner import with_readable_sources
from drkit.restore.engine.resolve_request import source_selectors
from drkit.sources.interfaces.saved_state import OpeningStep, SavedState
from drkit.sources.interfaces.source import Source, UnavailableSource
from drkit.sources.interfaces.source_discovery import start_discovery
from drkit.sources.kinds import discover_named, find_kind
from drkit.steps.base import RestoreContext, RestorePlan
from drkit.steps.executor import unrecorded_call
from drkit.steps.plan_contents import PlannedChange
from drkit.steps.survey import FoundData
from drkit.vault.points.archive_reader import discard, stream_archive
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.site import Site

_NOT_SAVED = "cannot save the current state, so it was not changed"


class NotSaved(PreflightFailed):
    """Live data could not be saved."""

    unreadable_sources: Collection[str] = ()
    """The sources that could not be saved, if each is at fault itself, and not its vault or the network."""


def find_live_data(backups: Backups, plan: RestorePlan, failed_dumps: Collection[str] = ()) -> dict[str, FoundData]:
    """Return what the live cluster has in the place of a plan's sources. Nothing is changed.

    Args:
        failed_dumps: the sources that this undo has tried to save, without success.
    """
    from drkit.restore.undo.broken_servers import find_broken_servers  # noqa: PLC0415 - slow to import
    from drkit.restore.undo.deleted_objects import require_deleted_objects  # noqa: PLC0415 - slow to import
    from drkit.restore.undo.live_storage import find_live_volumes  # noqa: PLC0415 - slow to import

    # The plan does not read a volume that has only a dumped database, but the data may have survived in it.
    requested = backups.select(plan.request, source_selectors(plan.request)).chosen

    with ExitStack() as stack:
        context = backups.context(with_readable_sources(plan, backups, requested), stack, restore_id="plan")
        try:
            context.sources.with_fallback(partial(require_deleted_objects, backups, context), backups.warnings.append)
            found = context.sources.with_fallback(partial(find_live_volumes, context), backups.warnings.append)
            broken = find_broken_servers(backups, context, failed_dumps)
        except NodeUnreachable as error:
            raise PreflightFailed(error.message, "if the node is lost, run: drkit restore", transient=True) from error
        except SourceFailed as error:  # its exit code would mean that a part was restored
            raise PreflightFailed(error.message, error.hint, transient=error.transient) from error

    for source, reason in broken.items():
        found[source] = found.get(source, FoundData()).replace(broken=reason)

    return found


def list_changes(backups: Backups, plan: RestorePlan, done: Collection[str] = ()) -> tuple[PlannedChange, ...]:
    """Return what the steps would change, except in sources that are finished or given up. Nothing is changed.

    Args:
        done: the ids of the steps that earlier attempts have completed.

    Raises:
        PreflightFailed: a change would destroy data that the undo cannot save.
    """
    from drkit.restore.undo.ephemeral_databases import check_ephemeral_databases  # noqa: PLC0415 - slow to import

    unfinished = {step.source for step in plan.steps if step.id not in done}
    steps = [step for step in plan.remaining_steps if step.source in unfinished]

    with ExitStack() as stack:
        context = backups.context(plan, stack, restore_id="plan")
        changes = context.sources.with_fallback(
            lambda: tuple(change for step in steps for change in step.list_changes(context)), backups.warnings.append
        )

        return (*changes, *check_ephemeral_databases(context, changes))


def removal_commands(changes: Sequence[PlannedChange]) -> Iterator[str]:
    """Yield the commands that delete the created objects. The revert of single objects or of data keeps them."""
    created = [change.creates for change in changes if change.creates]
    for namespace in sorted({item.namespace for item in created}):
        if Ref("", f"namespaces/{namespace}") in created:  # deleting the namespace deletes its objects
            continue

        # The revert of a namespace has deleted some already, and a pod may hold a claim for good.
        command = ["kubectl", "delete", "--ignore-not-found", "--wait=false"]
        if namespace:
            command += ["-n", namespace]
        command += [item.name for item in created if item.namespace == namespace]
        yield shlex.join(command)


@contextmanager
def only_adding(context: RestoreContext) -> Iterator[None]:
    """Refuse a restore that cannot save before its first step, if a step would overwrite data.

    Each step refuses that too. But by then, other data would be restored, and new pods would wait at the gate.
    """
    steps = context.plan.remaining_steps if context.shared(SavedState).is_required else ()

    for step in steps:
        # Its server may not run yet. The step itself waits and retries, and its failure holds back no other source.
        with suppress(SourceFailed):
            step.require_only_additions(unrecorded_call(step, context))

    yield


class LiveData:
    """What an undo overwrites. Once that is saved, ``revert`` is the command that brings it back."""

    def __init__(self, site: Site, changes: Sequence[PlannedChange]) -> None:
        self._site = site
        self._selectors = overwritten_by(changes)
        self._revert_selectors: dict[str, list[str]] = {}
        """What each saved point brings back, by its id."""

    @property
    def revert(self) -> str:
        commands = []
        for point, selectors in self._revert_selectors.items():
            if selectors:
                commands.append(shlex.join(["drkit", "undo", *selectors, "--point", point]))

        return " && ".join(commands)

    @contextmanager
    def protect(self, context: RestoreContext) -> Iterator[None]:
        """Stop the applications, and save the data in a point of its own. They run again however the block ends.

        Raises:
            PreflightFailed: a source could not be saved.
        """
        saved = context.shared(SavedState)
        saved.store = partial(self._store, context)

        with ExitStack() as stack:
            if self._selectors and saved.is_required:
                try:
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
        sources = set(map(_source_of, self._selectors))
        for step in context.plan.steps:
            call = unrecorded_call(step, context)
            stack.enter_context(step.stop_writers(call, sources, before_save=before_save))

    def _save(self, context: RestoreContext) -> None:
        """Save all that the preview has listed. The steps that choose their own place open it for this."""
        steps = [
            step for step in context.plan.steps if isinstance(step, OpeningStep) and step.source in self._selectors
        ]

        with ExitStack() as stack:
            try:
                opened = [stack.enter_context(step.open_source(unrecorded_call(step, context))) for step in steps]
            except SourceFailed as error:
                raise PreflightFailed(f"{_NOT_SAVED}: {error.message}", error.hint) from error

            self._store(context, self._selectors, opened)

    def _store(self, context: RestoreContext, selectors: Sequence[str], opened: Sequence[Source]) -> None:
        # A selector such as manifests/shop names a part of a source. All of the source is saved, but the revert
        # command names only that part.
        names = set(map(_source_of, selectors))

        try:
            sources = [*opened, *self._discover(names - {source.name for source in opened})]
            outcome = create_point(self._site, sources, SystemClock(), context.reporter, before_undo=True)
        except Interrupted:
            raise
        except DrkitError as error:
            causes = error.errors if isinstance(error, BackupFailed) else {}
            raise _refuse_unsaved(context, error.message, selectors, causes, error.hint) from error

        entries, errors = self._read_back(outcome, context.reporter)
        if failed := [selector for selector in selectors if _source_of(selector) not in entries]:
            reason = f"the backup of {', '.join(sorted(names - entries.keys()))} failed"
            raise _refuse_unsaved(context, reason, failed, errors)

        context.shared(SavedState).entries |= entries
        self._announce(context, outcome.descriptor.id, selectors)

    def _read_back(
        self, outcome: BackupOutcome, reporter: Reporter
    ) -> tuple[dict[str, SourceEntry], dict[str, DrkitError]]:
        """Return an intact archive of each source that has one, and the errors. Both are by the name of the source.

        A new archive may share a damaged chunk with an older one. Of a volume, the step reads back only the files that
        it replaces.
        """
        intact: dict[str, SourceEntry] = {}
        errors = dict(outcome.errors)

        for entry in outcome.descriptor.sources:
            is_sealed = entry.stored and entry.vault not in outcome.unsealed
            is_usable = entry.ok or entry.traits.usable_if_partial
            if entry.name in intact or not (is_sealed and is_usable):
                continue

            try:
                if entry.linked is None:
                    stream_archive(self._site.vaults[entry.vault], entry, discard)
                intact[entry.name] = entry
            except VerificationFailed as error:
                reporter.warn(f"{entry.name}: {error.message} ({error.hint})")
                errors[entry.name] = error

        return intact, errors

    def _discover(self, names: Collection[str]) -> list[Source]:
        """Return the sources as a backup finds them. One that it does not find fails."""
        if not names:
            return []

        found = discover_named(start_discovery(self._site.config), names)
        error = SourceFailed("a backup does not find it")
        missing = sorted(set(names) - {source.name for source in found})
        return [*found, *(UnavailableSource(name, error, self._site.config.default_data_vaults) for name in missing)]

    def _announce(self, context: RestoreContext, point: str, selectors: Sequence[str]) -> None:
        if context.policies.fills_new_cluster:  # until the adoption, drkit undo would write to the old cluster
            context.reporter.note(f"what the new cluster has now is saved in backup {point}")
            return

        if context.request.paths:  # they all belong to one volume
            selectors = [f"{selectors[0]}:{path}" for path in context.request.paths]

        for earlier in self._revert_selectors.values():
            earlier[:] = [selector for selector in earlier if selector not in selectors]
        self._revert_selectors[point] = list(dict.fromkeys(selectors))

        # If drkit is killed later, only this line has the command.
        context.reporter.note(f"the current state is saved in backup {point}; to revert: {self.revert}")


def overwritten_by(changes: Sequence[PlannedChange]) -> list[str]:
    """Return the selectors of the live data that these changes overwrite or delete."""
    return list(dict.fromkeys(change.overwrites for change in changes if change.overwrites))


def _source_of(selector: str) -> str:
    return find_kind(selector).restorer.source_selector(selector)


def _is_fault_of_source(cause: DrkitError | None) -> bool:
    return isinstance(cause, SourceFailed) and not isinstance(cause, NodeUnreachable | KubeUnreachable)


def _refuse_unsaved(
    context: RestoreContext, reason: str, failed: Sequence[str], causes: Mapping[str, DrkitError], hint: str = ""
) -> NotSaved:
    """Return the refusal to go on. Its last hint gives up only what could not be saved."""
    refusal = NotSaved(f"{_NOT_SAVED}: {reason}", hint or "remove the cause, and repeat the command")

    sources = set(map(_source_of, failed))
    if all(_is_fault_of_source(causes.get(source)) for source in sources):
        refusal.unreadable_sources = sources

    if context.policies.fills_new_cluster:
        refusal.add_hint("repeat the command once the pods are ready")
        commands = [context.request.command]
    else:
        commands = [context.undo_command(list(selectors)) for _source, selectors in groupby(failed, _source_of)]

    for command in commands:
        refusal.add_hint(f"to overwrite it for good: {command} --no-save")
    return refusal
