"""The steps that restore and verify the files of volumes.

The *agent*, drkit's program around Borg (``agent/``), writes the files on the volume's node.

A claim normally gets its volume when its first pod is scheduled. No pod may run yet, so drkit sets the
scheduler's annotation ``volume.kubernetes.io/selected-node`` itself. It selects the replacement of the old node, so
volumes that shared a node stay together.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any, ClassVar, TypeVar

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, list_if_served, patch_if_exists
from drkit.cluster.nodes import inventory
from drkit.cluster.workloads.claims import VOLUMES, claim_key
from drkit.common.errors import PreflightFailed, PrerequisiteRefused, RestoreFailed, TargetNotEmpty
from drkit.common.text_format import format_size, printable_name
from drkit.common.values import Ref, Value
from drkit.common.waiting import NotReady, wait_for
from drkit.sources.interfaces.saved_state import LIVE_DATA, OpeningStep, SavedState
from drkit.sources.volumes.agent.protocol import as_pattern
from drkit.sources.volumes.agent_session import AgentTask
from drkit.sources.volumes.claim_access import ClaimAccess, VolumeDirectory
from drkit.sources.volumes.details import VolumeDetails
from drkit.sources.volumes.direct_reads import DirectReads
from drkit.sources.volumes.disk import has_entries, measure_free_bytes, require_disk
from drkit.sources.volumes.files import (
    RestoredFiles,
    archive_arguments,
    linked_archive,
    note_damage,
    open_repository,
    spellings,
)
from drkit.sources.volumes.node_agent import NodeAgent
from drkit.sources.volumes.source import OpenedVolume
from drkit.sources.volumes.storage_waits import awaiting_storage
from drkit.steps.base import ConcurrencyLimit, RestoreContext, Step, StepCall
from drkit.steps.executor import unrecorded_call
from drkit.steps.plan_contents import DataLocation, PlannedChange
from drkit.steps.policies import ExistingData
from drkit.steps.request import FROM_BACKUP, KEEP_EXISTING
from drkit.steps.results import LoadedOnNode, StepResult
from drkit.target.admin_api import admin_api
from drkit.target.cluster_nodes import connect_target_node
from drkit.target.infrastructure import Infrastructure
from drkit.target.live_objects import LiveObjects
from drkit.target.machines import TargetMachines
from drkit.vault.connection_budget import RESTORE_TRANSFER_SLOTS
from drkit.vault.points.descriptor import SourceEntry

_log = logging.getLogger(__name__)

SELECTED_NODE = "volume.kubernetes.io/selected-node"
LOADING_ANNOTATION = "drkit.dev/loading"
"""On a claim: the volume was empty when the named restore began to fill it, so that restore may continue."""
REPLACES_ANNOTATION = "drkit.dev/replaces"
"""On a node: the name of the lost node that a repair has replaced with it."""
_BIND_SECONDS = 600.0
"""Includes the time for the provisioner to start in a new cluster."""
_BLOCKING_TAINT_EFFECTS = frozenset({"NoSchedule", "NoExecute"})

_COMPARED = StepResult(compared=("volume files",))

R = TypeVar("R", bound=Value)


class _Comparison(Value):
    """The agent's answer to whether a volume has the files of the backup."""

    is_equal: bool


class _Conflicts(Value):
    """The agent's answer to which files a restore would replace."""

    names: str
    needed_bytes: int
    """The size of all files that it would extract."""


class _ClaimStep(Step):
    """A step that runs the agent in the volume of one claim."""

    stakes = (LIVE_DATA,)

    limit = ConcurrencyLimit("volumes", len(RESTORE_TRANSFER_SLOTS))

    claim: Ref
    leave_out: tuple[str, ...] = ()
    """The paths of a database that is restored from its dump instead, and of the other volumes in this one."""

    @property
    def subject(self) -> str:
        return str(self.claim)

    def data_location(self, context: RestoreContext) -> DataLocation:
        return DataLocation(claims=(self.claim,), clients=context.survey.data_of(self.source).other_writers)

    def preferred_node(self, call: StepCall, nodes: list[Object]) -> str:
        """Return the node that gets the files, unless the volume is pinned to another one."""
        old_node = VolumeDetails.of(call.source).node
        successor = call.context.shared(TargetMachines).successors().get(old_node, old_node)
        return choose_node(nodes, call.context.survey.data_of(self.source).node or successor)

    @contextmanager
    def open_claim(self, call: StepCall) -> Iterator[VolumeDirectory]:
        """Yield the claim's directory, after provisioning and mounting its volume if necessary."""
        api = admin_api(call)
        machines = call.context.shared(TargetMachines)
        preferred_node = self.preferred_node(call, inventory.list_nodes(api))

        with ExitStack() as connections, ExitStack() as mount:
            connect = cache(lambda name: connect_target_node(name, call.context, api, connections))
            access = ClaimAccess(api, self.claim, connect)

            with awaiting_storage(
                api, call.context, self.claim.namespace, lambda claim: claim_key(claim) == self.claim
            ):
                _bind_claim(api, self.claim, preferred_node)
                directory = mount.enter_context(access.open(writable=True, preferred_node=preferred_node))

            # New nodes have no directory for a static local volume yet.
            has_new_nodes = machines.planned or call.context.policies.fills_new_cluster
            is_deleted = call.context.survey.data_of(self.source).has_no_directory
            if (has_new_nodes or is_deleted) and not directory.is_mount:
                directory.node.pipe(["mkdir", "-m", "0777", "-p", "--", directory.path], (), size=0)

            require_disk(directory)
            yield directory
            directory.require_mounted()

    def run_agent(
        self, call: StepCall, directory: VolumeDirectory, function: str, result: type[R], **arguments: object
    ) -> R:
        """Run the agent's ``MODULE:FUNCTION`` on the step's archive, and return its answer as a ``result``."""
        source = call.source
        context = call.context

        with open_repository(call.vault, source) as repository:
            agent = NodeAgent(
                directory=directory,
                repository=repository,
                writable=True,
                is_new_node=bool(context.shared(TargetMachines).planned),
                is_direct=context.shared(DirectReads).reaches(directory.node, repository),
            )
            task = AgentTask(
                function=function,
                arguments={**archive_arguments(source), "leave_out": list(self.leave_out), **arguments},
                progress=call.task,
                total=source.size,
                stall_seconds=context.config.stall_timeout,
                lock=self.id if agent.is_direct else "",
            )
            return note_damage(repository, agent.run(task, result))

    def note_node(self, call: StepCall, directory: VolumeDirectory, result: StepResult) -> StepResult:
        """Add the node to the result if the pods could start on another one, without their files."""
        if not directory.is_unpinned or len(inventory.list_nodes(admin_api(call))) == 1:
            return result

        node = directory.node.name
        call.warn(f"{self.source} is a hostPath with its files only on {node}: pin its pods to that node")
        return LoadedOnNode(**vars(result), claim=self.claim, node=node)

    def report_problems(self, call: StepCall, restored: RestoredFiles) -> None:
        """Report the files that could not be restored exactly. The restore continues, and ends as a partial failure."""
        restored.require_intact(call.source, has_other_vault=call.context.sources.has_fallback(self.source))

        for problem in restored.problems:
            retry = f"drkit extract {self.source}:PATH --output DIRECTORY"
            call.partial(f"files of {self.source}", reason=printable_name(problem), retry=retry)


class LoadVolume(_ClaimStep):
    """Fills an empty volume, and reads each file back."""

    action = "load-volume"
    retry_options = " --volumes backup --no-save"
    title = "provision the volume on the replacement node; extract its files there and read them back"
    loads_source = True

    survived: bool = False
    """The claim is bound to a volume that outlived the old cluster. Any files in it are kept instead of the backup."""
    has_twin: bool = False
    """An earlier step has filled the same directory for another claim."""

    def describe(self) -> str:
        if self.has_twin:
            return "compare the directory, which another claim has too, with this backup"
        return "mount the old volume; unpack the backup only if it is empty" if self.survived else self.title

    def run(self, call: StepCall) -> StepResult:
        api = admin_api(call)
        path = claim_path(self.claim)
        restore_id = call.context.restore_id

        with self.open_claim(call) as directory:
            was_interrupted = fields.text(api.get(path), "metadata", "annotations", LOADING_ANNOTATION) == restore_id
            if was_interrupted:
                _log.info("continuing to fill %s: this restore has begun with it earlier", self.claim)
            elif has_entries(directory):
                return self.note_node(call, directory, self._keep_files(call, directory))

            api.patch(path, _annotation_patch(LOADING_ANNOTATION, restore_id))
            restored = self.run_agent(call, directory, "extract:load", RestoredFiles)
            self.report_problems(call, restored)

        admin_api(call).patch(path, _annotation_patch(LOADING_ANNOTATION, None))
        return self.note_node(call, directory, _COMPARED)

    def _keep_files(self, call: StepCall, directory: VolumeDirectory) -> StepResult:
        """Accept a volume with files if it is the old one, or if this restore has filled it. Change nothing."""
        if call.is_retry or self.has_twin:
            comparison = self.run_agent(call, directory, "extract:is_loaded", _Comparison)
            if comparison.is_equal:
                _log.info("not loading %s again: its files match the backup", self.claim)
                return _COMPARED

        if not (self.survived or self.has_twin):
            raise RestoreFailed(
                f"the volume of {self.claim} is not empty; nothing was changed",
                "stop what writes to it and move its files away",
            )

        call.warn(f"{self.source} is not loaded: its volume still has its files")
        return StepResult(skipped=True, unverified=self.has_twin)


class MergeFiles(_ClaimStep, OpeningStep):
    """Restores files into a volume that has files of its own.

    The agent replaces and deletes only what has not changed since this very directory was saved.
    """

    action = "merge-files"
    loads_source = True

    updates_own_files: ClassVar[bool] = False
    """This restore has filled the volume and has read it back, and no pod has run on it since."""

    paths: tuple[str, ...] = ()
    """The files and directories to restore, from the volume's root. Empty for all files."""
    clear: tuple[str, ...] = ()
    """Those of ``leave_out`` that are saved and emptied, because the database server that has them is broken."""
    has_inner_volumes: bool = False
    """A rebuild fills other volumes in this one, under names that their provisioner may choose. None is deleted."""

    @property
    def files(self) -> str:
        return ", ".join(self.paths) or "all files"

    def describe(self) -> str:
        return f"restore {self.files} into the volume; read them back"

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        if self._is_bound(context):
            yield self.describe_overwrite(context, f"volume {self.claim}")
        else:
            yield PlannedChange(f"restore {self.files} into volume {self.claim}")

    def _is_bound(self, context: RestoreContext) -> bool:
        if context.survey.data_of(self.source).lost_claim:
            return False

        claim = context.shared(LiveObjects).get(self.claim.namespace, claim_path(self.claim))
        return bool(fields.text(claim, "spec", "volumeName")) and not restorable.is_being_deleted(claim)

    def describe_overwrite(self, context: RestoreContext, place: str) -> PlannedChange:
        effect = "added files are deleted" if context.plan.deletes_added else "added files stay"
        if not (self.paths or self.clear) and (excluded := self._exclusions(context)):
            effect += f"; what backups leave out stays ({', '.join(excluded)})"
        if self._server_paths(context):
            effect += "; all databases in it are replaced, and added ones are deleted"
        if self.clear:
            effect += f"; all databases in it are removed, because {context.survey.data_of(self.source).broken}"

        return PlannedChange(f"overwrite {self.files} in {place}; {effect}", overwrites=self.source)

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        """Require room for the files, which are extracted beside those that they replace."""
        for step in context.plan.steps_of(MergeFiles):
            is_on_known_node = bool(context.survey.data_of(step.source).node)
            if type(step) is cls and is_on_known_node and step.id not in context.started:
                step.require_room(unrecorded_call(step, context))

    def require_room(self, call: StepCall) -> None:
        if call.context.survey.data_of(self.source).old_volume or not self.may_have_files(call):
            return

        with self.open_claim(call) as directory:
            free_bytes = measure_free_bytes(directory)
            if free_bytes is None or free_bytes >= call.source.size:
                return
            needed_bytes = self._compare(call, directory).needed_bytes

        if needed_bytes > free_bytes:
            raise PreflightFailed(
                f"{self.source} needs {format_size(needed_bytes)} on {directory.node.name}, which has"
                f" {format_size(free_bytes)} free; nothing was changed",
                f"make room on that disk, or undo one directory at a time: drkit undo {self.source}:PATH",
            )

    def _compare(self, call: StepCall, directory: VolumeDirectory) -> _Conflicts:
        paths = spellings(self.paths or ["."])

        return self.run_agent(call, directory, "merge:find_conflicts", _Conflicts, paths=paths)

    def may_have_files(self, call: StepCall) -> bool:
        """Return whether it is worth calling ``open_claim``, which creates a place that is missing."""
        return self._is_bound(call.context) and not call.context.survey.data_of(self.source).has_no_directory

    def require_only_additions(self, call: StepCall) -> None:
        if call.context.request.volumes == KEEP_EXISTING or not self.may_have_files(call):
            return

        with self.open_claim(call) as directory:
            conflicts = self._compare(call, directory)

        if conflicts.names:
            refusal = call.context.shared(SavedState).refusal([self.source])
            raise TargetNotEmpty(
                f"{refusal.message}; these files differ: {printable_name(conflicts.names)}",
                f"to keep them, and add only the missing files: --volumes existing\n{refusal.hint}",
            )

    def preferred_side(self, call: StepCall, directory: VolumeDirectory) -> str:  # noqa: ARG002 - a subclass needs it
        """Return which version of a file wins if they differ. With an empty string, the agent refuses such a file."""
        request = call.context.request
        is_protected = request.policies.existing_data is ExistingData.PROTECT and not self.updates_own_files
        return request.volumes if is_protected else FROM_BACKUP

    @contextmanager
    def open_source(self, call: StepCall) -> Iterator[OpenedVolume]:
        with self.open_claim(call) as directory:
            yield self._as_source(call, directory)

    def _as_source(self, call: StepCall, directory: VolumeDirectory) -> OpenedVolume:
        config = call.context.config
        vault = call.source.vault
        # No pattern may keep a file of a broken server out of the save, because all of them are removed.
        patterns = [] if self.clear else self._exclusions(call.context)
        left_alone = [path for path in self.leave_out if path not in self.clear]

        return OpenedVolume.of(
            self.claim,
            directory,
            vaults=[vault] if vault in config.vaults else config.default_data_vaults,
            exclude=[*patterns, *map(as_pattern, left_alone)],
        )

    def _exclusions(self, context: RestoreContext) -> list[str]:
        """Return the patterns of what the backup has left out, and of what a backup would leave out now."""
        found = context.survey.data_of(self.source)
        return list(dict.fromkeys((*VolumeDetails.of(context.sources[self.source]).exclude, *found.exclude)))

    def run(self, call: StepCall) -> StepResult:
        with self.open_claim(call) as directory:
            prefer = self.preferred_side(call, directory)

            restored = self._merge(call, directory, prefer)
            if restored.unsaved:  # this save also stores again what is damaged in the vault
                _log.info("saving %s now: no saved point has %s", self.source, restored.unsaved)
                call.context.shared(SavedState).save([self.source], [self._as_source(call, directory)])
                restored = self._merge(call, directory, prefer)

            if restored.unsaved:
                raise RestoreFailed(
                    f"{self.source} was not changed, because a program still writes to it:"
                    f" {printable_name(restored.unsaved)}",
                    f"stop that program, which may run on {directory.node.name} itself",
                )

        self._report(call, restored, keeps_changed_files=prefer == KEEP_EXISTING)
        return self.note_node(call, directory, StepResult(unverified=bool(restored.kept) and prefer == KEEP_EXISTING))

    def _merge(self, call: StepCall, directory: VolumeDirectory, prefer: str) -> RestoredFiles:
        saved = call.context.shared(SavedState)
        entry = saved.entries.get(self.source)
        details = VolumeDetails.of(entry) if entry else VolumeDetails()

        # Each pod has its own mount of a network volume. With the time 0, every file counts as changed since.
        is_same_directory = directory.is_mount or (details.node, details.path) == (directory.node.name, directory.path)
        saved_at = details.saved_at if is_same_directory else 0

        if self.clear and self._is_partly_saved(call):
            hint = f"to remove them for good: {call.context.request.command} --no-save"
            raise RestoreFailed(f"{self.source} was not changed: not all files of its server could be saved", hint)

        return self.run_agent(
            call,
            directory,
            "merge:merge",
            RestoredFiles,
            paths=spellings(self.paths or ["."]),
            exclude=self._exclusions(call.context),
            clear=list(self.clear),
            prefer=prefer,
            exact=self._exact_paths(call, prefer),
            earlier_archive=self._earlier_archive(call),
            saved_at=saved_at if saved.is_required else None,
            saved_archive=archive_arguments(entry) if entry and _share_repository(entry, call.source) else None,
        )

    def _exact_paths(self, call: StepCall, prefer: str) -> list[str]:
        """Return the paths below which added files are deleted."""
        if self.has_inner_volumes:
            return []
        if self.updates_own_files:
            return ["."]
        if self._is_partly_saved(call):
            return []
        if call.context.plan.deletes_added:
            return ["."]

        # A database server would replay a newer log over its restored files.
        return self._server_paths(call.context) if prefer == FROM_BACKUP else []

    def _server_paths(self, context: RestoreContext) -> list[str]:
        """Return the directories of the database servers that this step restores from their files."""
        if self.paths:
            return []

        dumps = VolumeDetails.of(context.sources[self.source]).dumps
        return [path for paths in dumps.values() for path in paths if path not in self.leave_out]

    def _earlier_archive(self, call: StepCall) -> dict[str, object] | None:
        """Return the archive from which this restore has filled the volume, if it is in the same repository."""
        if not self.updates_own_files or call.is_retry:
            return None

        entries = call.context.sources.usable(self.source)
        return next((archive_arguments(entry) for entry in entries if entry.vault == call.source.vault), None)

    def _is_partly_saved(self, call: StepCall) -> bool:
        entry = call.context.shared(SavedState).entries.get(self.source)
        return entry is not None and not entry.ok

    def _report(self, call: StepCall, restored: RestoredFiles, *, keeps_changed_files: bool) -> None:
        self.report_problems(call, restored)
        call.note(f"{self.source}: files restored: {restored.files}")

        if restored.deleted:
            call.note(f"{self.source}: deleted what was added since the backup: {printable_name(restored.deleted)}")

        if restored.excluded:
            call.partial(
                f"files of {self.source}",
                reason=f"backups now leave them out, so they were not saved: {printable_name(restored.excluded)}",
                retry=f"name each one: {call.context.retry_command(self.source, selector=f'{self.source}:PATH')}",
            )

        if restored.kept and call.context.plan.deletes_added and self._is_partly_saved(call):
            call.partial(
                f"the deletion of the files that were added to {self.source}",
                reason=f"not all files could be saved; kept: {printable_name(restored.kept)}",
                retry=call.context.retry_command(self.source),
            )
        elif restored.kept and not self.has_inner_volumes:
            change = "added or changed" if keeps_changed_files else "added"
            call.warn(f"{self.source}: kept what was {change} since the backup: {printable_name(restored.kept)}")


class ReattachVolumes(Step):
    """Frees ``PendingData.reattached_volumes`` from the old Hetzner servers."""

    action = "reattach-volumes"
    title = "take over Hetzner volumes: {volumes}"

    volumes: str
    """Their ids and claims, for the title."""

    @property
    def can_be_given_up(self) -> bool:
        return True

    def run(self, call: StepCall) -> None:
        infrastructure = call.context.shared(Infrastructure)
        infrastructure.provider.take_over_volumes(infrastructure.desired)


def _share_repository(one: SourceEntry, other: SourceEntry) -> bool:
    return one.vault == other.vault and linked_archive(one).repository == linked_archive(other).repository


def _bind_claim(api: KubeApi, claim: Ref, node_name: str) -> None:
    """Have the claim's volume provisioned, and raise ``RestoreFailed`` unless it is bound in time."""

    def check_bound() -> None:
        live_claim = get_if_exists(api, claim_path(claim))
        if live_claim is None:
            raise PrerequisiteRefused(f"claim {claim} not found", "create the claim")

        volume_name = fields.text(live_claim, "spec", "volumeName")
        if volume_name and _is_claimed(api, volume_name):
            return

        # This is checked on every round, because a CSI provisioner removes the annotation after a failure.
        if not volume_name and not fields.text(live_claim, "metadata", "annotations", SELECTED_NODE):
            patch_if_exists(api, claim_path(claim), _annotation_patch(SELECTED_NODE, node_name))
        raise NotReady

    hint = "check kubectl describe pvc and the provisioner's log"
    wait_for(f"a volume for {claim} on {node_name}", check_bound, seconds=_BIND_SECONDS, error=RestoreFailed, hint=hint)


def _is_claimed(api: KubeApi, volume_name: str) -> bool:
    volumes = list_if_served(api, VOLUMES)
    return any(fields.name(volume) == volume_name and fields.mapping(volume, "spec", "claimRef") for volume in volumes)


def _annotation_patch(name: str, value: str | None) -> Object:
    """Return the merge patch that sets an annotation, or with None removes it."""
    return {"metadata": {"annotations": {name: value}}}


def choose_node(nodes: list[Object], preferred: str) -> str:
    """Return the preferred node if it exists, otherwise the one that has replaced it, or the first schedulable one.

    Raises:
        RestoreFailed: no node is schedulable.
    """
    specs_by_name: dict[str, Any] = {str(node["metadata"]["name"]): node.get("spec") or {} for node in nodes}
    if preferred in specs_by_name:
        return preferred

    for node in nodes:
        if preferred and fields.text(node, "metadata", "annotations", REPLACES_ANNOTATION) == preferred:
            return fields.name(node)

    for name, spec in sorted(specs_by_name.items()):
        is_tainted = any(taint.get("effect") in _BLOCKING_TAINT_EFFECTS for taint in spec.get("taints") or [])
        if not spec.get("unschedulable") and not is_tainted:
            _log.info("preferring the node %s for a volume: the cluster has no node %s", name, preferred)
            return name

    raise RestoreFailed("no schedulable node for the volume", "check the nodes' taints: kubectl get nodes")


def claim_path(claim: Ref) -> str:
    """Return a claim's path in the API."""
    return f"/api/v1/namespaces/{claim.namespace}/persistentvolumeclaims/{claim.name}"
