"""The steps that restore and verify the files of volumes.

A claim normally gets its volume when its first pod is scheduled. No pod may run yet, so drkit sets the
scheduler's annotation ``volume.kubernetes.io/selected-node`` itself. It selects the replacement of the old node, so
volumes that shared a node stay together.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any, TypeVar

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, list_if_served, patch_if_exists
from drkit.cluster.nodes import inventory
from drkit.common.errors import PreflightFailed, PrerequisiteRefused, RestoreFailed, SourceFailed
from drkit.common.text_format import printable_name
from drkit.common.values import Ref, Value
from drkit.common.waiting import NotReady, wait_for
from drkit.interfaces.linked_source import PARALLEL_TRANSFERS
from drkit.sources.volumes import claims
from drkit.sources.volumes.agent_session import AgentTask
from drkit.sources.volumes.claims import ClaimAccess, VolumeDirectory
from drkit.sources.volumes.details import VolumeDetails
from drkit.sources.volumes.disk import require_disk
from drkit.sources.volumes.files import RestoredFiles, archive_arguments, open_repository, spellings
from drkit.sources.volumes.node_agent import NodeAgent
from drkit.steps.base import ConcurrencyLimit, RestoreContext, Step, StepCall
from drkit.steps.plan_contents import DataLocation, PlannedChange
from drkit.steps.policies import ExistingData
from drkit.steps.request import FROM_BACKUP, KEEP_EXISTING
from drkit.steps.results import StepResult
from drkit.target.admin_api import admin_api
from drkit.target.cluster_nodes import connect_target_node
from drkit.target.infrastructure import Infrastructure
from drkit.target.live_objects import AlsoDeleted, LiveObjects
from drkit.target.machines import TargetMachines

SELECTED_NODE = "volume.kubernetes.io/selected-node"
LOADING_ANNOTATION = "drkit.dev/loading"
"""On a claim: the volume was empty when the named restore began to fill it, so that restore may continue."""
_BIND_SECONDS = 600.0
"""Includes the time for the provisioner to start in a new cluster."""
_PROBE_SECONDS = 60.0
_FIRST_ENTRY_SCRIPT = 'cd -- "$1" && find . -mindepth 1 -maxdepth 1 ! -name lost+found -print -quit'
_BLOCKING_TAINT_EFFECTS = frozenset({"NoSchedule", "NoExecute"})

_COMPARED = StepResult(compared=("volume files",))

R = TypeVar("R", bound=Value)


class _Comparison(Value):
    is_equal: bool


class _ClaimStep(Step):
    limit = ConcurrencyLimit("volumes", PARALLEL_TRANSFERS)

    claim: Ref

    @property
    def subject(self) -> str:
        return str(self.claim)

    def data_location(self, context: RestoreContext) -> DataLocation:  # noqa: ARG002 - the claim is a field
        return DataLocation(claims=(self.claim,))

    @contextmanager
    def open_claim(self, call: StepCall) -> Iterator[VolumeDirectory]:
        """Yield the claim's directory, after provisioning and mounting its volume if necessary."""
        api = admin_api(call)
        machines = call.context.shared(TargetMachines)
        old_node = VolumeDetails.of(call.source).node
        with ExitStack() as stack:
            preferred = choose_node(inventory.list_nodes(api), machines.successors().get(old_node, old_node))
            _bind_claim(api, self.claim, preferred)
            access = ClaimAccess(api, self.claim, cache(lambda name: connect_target_node(name, call, stack)))
            with access.open(writable=True, preferred_node=preferred) as directory:
                if machines.planned and not directory.is_mount:  # a new node has no static volumes yet
                    directory.node.pipe(["mkdir", "-m", "0777", "-p", "--", directory.path], (), size=0)
                require_disk(directory)
                yield directory
                directory.require_mounted()

    def run_agent(
        self, call: StepCall, directory: VolumeDirectory, function: str, result: type[R], **arguments: object
    ) -> R:
        """Run a task of the agent on the step's archive."""
        source = call.source
        context = call.context
        task = AgentTask(
            function=function,
            arguments={**archive_arguments(source), **arguments},
            progress=call.task,
            total=source.size,
            stall_seconds=context.config.stall_timeout,
        )
        with open_repository(call.vault, source) as repository:
            agent = NodeAgent(
                config=context.config,
                api=admin_api(call),
                directory=directory,
                repository=repository,
                warn=call.warn,
                writable=True,
                is_new_node=bool(context.shared(TargetMachines).planned),
            )
            return agent.run(lambda _: task, result)

    def report_problems(self, call: StepCall, restored: RestoredFiles) -> None:
        for problem in restored.problems:
            retry = f"drkit extract --only {self.source} --path PATH --output DIRECTORY"
            call.partial(f"files of {self.source}", reason=printable_name(problem), retry=retry)


class LoadVolume(_ClaimStep):
    """Fills an empty volume, and reads each file back."""

    action = "load-volume"
    retry_options = " --volumes backup"
    title = "provision the volume on the replacement node; extract its files there and read them back"
    loads_source = True

    survived: bool = False
    """The claim is bound to its old volume."""

    def describe(self) -> str:
        return "mount the old volume; unpack the backup only if it is empty" if self.survived else self.title

    def run(self, call: StepCall) -> StepResult:
        api = admin_api(call)
        path = claim_path(self.claim)
        restore_id = call.context.restore_id
        with self.open_claim(call) as directory:
            was_interrupted = fields.text(api.get(path), "metadata", "annotations", LOADING_ANNOTATION) == restore_id
            if not was_interrupted and _has_files(directory):
                return self._keep_files(call, directory)
            api.patch(path, {"metadata": {"annotations": {LOADING_ANNOTATION: restore_id}}})
            self.report_problems(call, self.run_agent(call, directory, "extract:load", RestoredFiles))
        if directory.is_unpinned and len(call.context.plan.machines) > 1:
            node = directory.node.name
            call.warn(f"{self.source} is a hostPath with its files only on {node}: pin its pods to that node")
        admin_api(call).patch(path, {"metadata": {"annotations": {LOADING_ANNOTATION: None}}})
        return _COMPARED

    def _keep_files(self, call: StepCall, directory: VolumeDirectory) -> StepResult:
        if call.is_retry and self.run_agent(call, directory, "extract:is_loaded", _Comparison).is_equal:
            return _COMPARED
        if not self.survived:
            raise RestoreFailed(
                f"the volume of {self.claim} is not empty; nothing was changed",
                "stop what writes to it and move its files away, then continue with --resume",
            )
        call.warn(f"{self.source} is not loaded: its volume still has its files")
        return StepResult(skipped=True)


class MergeFiles(_ClaimStep):
    """Restores files into a volume that has files of its own."""

    action = "merge-files"
    loads_source = True

    paths: tuple[str, ...] = ()

    def describe(self) -> str:
        return f"restore {', '.join(self.paths) or 'all files'} into the volume; read them back"

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        (namespace, name) = self.claim
        files = ", ".join(self.paths) or "all files"
        live = context.shared(LiveObjects)
        claim = live.get(namespace, claim_path(self.claim))
        is_deleted = claim is None or bool(fields.at(claim, "metadata", "deletionTimestamp"))
        selector = f"manifests/{namespace}/PersistentVolumeClaim/{name}"
        if is_deleted and namespace not in context.plan.namespaces:
            raise AlsoDeleted(f"the claim {self.claim}", selector, self.source)
        if not fields.text(claim, "spec", "volumeName"):
            yield PlannedChange(f"restore {files} into volume {self.claim}")
            return
        added = "are deleted" if context.request.is_revert else "stay"
        yield PlannedChange(
            f"overwrite {files} in volume {self.claim}; added files {added}",
            overwrites=self.source,
            needs_pods=is_deleted or self._is_found_by_pods(live.api),  # a deleted claim goes with its last pod
        )

    def _is_found_by_pods(self, api: KubeApi) -> bool:
        """Return whether the volume is a hostPath that may be on any of several nodes."""
        try:
            _, location = ClaimAccess(api, self.claim, lambda _: None).read()
        except SourceFailed as error:
            raise PreflightFailed(error.message, error.hint, transient=error.transient) from error
        return location is not None and not location.node and len(inventory.list_nodes(api)) > 1

    def run(self, call: StepCall) -> StepResult:
        request = call.context.request
        # A rehearsal's namespace is its own, and an undo has saved the volume.
        prefer = request.volumes if request.policies.existing_data is ExistingData.PROTECT else FROM_BACKUP
        with self.open_claim(call) as directory:
            restored = self.run_agent(
                call,
                directory,
                "merge:merge",
                RestoredFiles,
                paths=spellings(self.paths or ["."]),
                exclude=VolumeDetails.of(call.source).exclude,
                prefer=prefer,
                exact=request.is_revert,
            )
        self.report_problems(call, restored)
        call.note(f"{self.source}: files restored: {restored.files}")
        if restored.kept:
            kept = "added or changed" if prefer == KEEP_EXISTING else "added"
            call.warn(f"{self.source}: kept what was {kept} since the backup: {printable_name(restored.kept)}")
        return StepResult(unverified=bool(restored.kept) and prefer == KEEP_EXISTING)


class ReattachVolumes(Step):
    """Frees ``PendingData.reattached_volumes`` from the old servers."""

    action = "reattach-volumes"
    title = "take over Hetzner volumes: {volumes}"

    volumes: str

    @property
    def can_be_given_up(self) -> bool:
        return True

    def run(self, call: StepCall) -> None:
        infrastructure = call.context.shared(Infrastructure)
        infrastructure.provider.take_over_volumes(infrastructure.desired)


def _bind_claim(api: KubeApi, claim: Ref, node_name: str) -> None:
    """Have the claim's volume provisioned, and raise ``RestoreFailed`` unless it is bound in time."""

    def check_bound() -> None:
        obj = get_if_exists(api, claim_path(claim))
        if obj is None:
            raise PrerequisiteRefused(f"claim {claim} not found", "create the claim")
        if name := fields.text(obj, "spec", "volumeName"):
            volumes = list_if_served(api, claims.VOLUMES)
            if any(fields.name(volume) == name and fields.mapping(volume, "spec", "claimRef") for volume in volumes):
                return
        elif not fields.text(obj, "metadata", "annotations", SELECTED_NODE):
            # On every round: a CSI provisioner removes the annotation after a failure.
            patch_if_exists(api, claim_path(claim), {"metadata": {"annotations": {SELECTED_NODE: node_name}}})
        raise NotReady

    hint = "check kubectl describe pvc and the provisioner's log, then continue with --resume"
    wait_for(f"a volume for {claim} on {node_name}", check_bound, seconds=_BIND_SECONDS, error=RestoreFailed, hint=hint)


def choose_node(nodes: list[Object], preferred: str) -> str:
    """Return the preferred node if it exists, otherwise the first schedulable one.

    Raises:
        RestoreFailed: no node is schedulable.
    """
    by_name: dict[str, Any] = {str(node["metadata"]["name"]): node.get("spec") or {} for node in nodes}
    if preferred in by_name:
        return preferred
    for name, spec in sorted(by_name.items()):
        taints = {taint.get("effect") for taint in spec.get("taints") or []}
        if not spec.get("unschedulable") and not taints & _BLOCKING_TAINT_EFFECTS:
            return name
    raise RestoreFailed("no schedulable node for the volume", "check the nodes' taints: kubectl get nodes")


def _has_files(directory: VolumeDirectory) -> bool:
    result = directory.node.run(["sh", "-c", _FIRST_ENTRY_SCRIPT, "sh", directory.path], deadline=_PROBE_SECONDS)
    return result.status != 0 or bool(result.stdout)


def claim_path(claim: Ref) -> str:
    """Return a claim's path in the API."""
    return f"/api/v1/namespaces/{claim.namespace}/persistentvolumeclaims/{claim.name}"
