"""The plan actions that restore and verify the data of workloads: volume files and the dumps of command sources.

A claim normally gets its volume when its first pod is scheduled. No pod may run yet, so drkit sets the
scheduler's annotation ``volume.kubernetes.io/selected-node`` itself. It selects the replacement of the old node, so
volumes that shared a node stay together.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, KubeClient, Object, get_if_exists, list_if_served, patch_if_exists
from drkit.cluster.nodes import inventory
from drkit.cluster.nodes.inventory import connect_node
from drkit.cluster.nodes.node import Node
from drkit.cluster.nodes.ssh import SshNode
from drkit.common import process
from drkit.common.config.sections import CommandSourceConfig, Server
from drkit.common.errors import RestoreFailed, SourceFailed, VerificationFailed
from drkit.common.text_format import join_truncated, printable
from drkit.restore.blocked_data import CONTINUE_HINT, may_omit_data, refusal_lookup
from drkit.restore.context import RestoreContext, retry_command
from drkit.restore.plan import cluster_plan
from drkit.restore.plan.cluster_plan import CONCURRENCY_GROUPS
from drkit.restore.plan.rebuild_spec import PARTIAL
from drkit.restore.request import FROM_BACKUP, KEEP_EXISTING
from drkit.restore.restore_report import COMPARED, UNVERIFIED
from drkit.sources.commands.details import CommandDetails
from drkit.sources.commands.workload_pod import SavePolicy, WorkloadPod, find_workload_pod
from drkit.sources.k3s.restore.cluster_api import AdminApi
from drkit.sources.k3s.restore.server_access import TargetMachines, node_successors
from drkit.sources.objects.restore.suspend_workloads import resume_patch
from drkit.sources.volumes import volume_archive, volume_claims
from drkit.sources.volumes.volume_claims import Claim, ClaimAccess, VolumeDirectory
from drkit.sources.volumes.volume_merge import format_names, merge_files
from drkit.steps.executor import StepAction, StepCall
from drkit.steps.step_graph import DumpDetails, RestorePlan, VolumeDetails
from drkit.vault.points.archive_reader import ChecksumReader, open_checked, stream_archive
from drkit.vault.points.descriptor import SourceEntry

SELECTED_NODE = "volume.kubernetes.io/selected-node"
LOADING_ANNOTATION = "drkit.dev/loading"
"""On a claim: the volume was empty when the named restore began to fill it, so that restore may start over."""
_BIND_SECONDS = 600.0
"""Includes the time for the provisioner to start in a new cluster."""
_POLL_SECONDS = 1.0
_BLOCK_BYTES = 256 * 1024
_BLOCKING_TAINT_EFFECTS = frozenset({"NoSchedule", "NoExecute"})


_START_SECONDS = 600.0
_START_POLL_SECONDS = 2.0
_RECREATE_SECONDS = 20.0
"""How long a StatefulSet may take to replace a refused claim from its template."""
_MAX_LISTED_TABLES = 5
_NETWORK_STORAGE = frozenset({"nfs", "cephfs", "glusterfs", "iscsi", "rbd", "fc", "csi"})


class VolumeSteps:
    """The actions that load and verify volumes."""

    def __init__(self, context: RestoreContext, machines: TargetMachines, admin_api: AdminApi) -> None:
        self._context, self._machines, self._admin_api = context, machines, admin_api

    def actions(self) -> dict[str, StepAction]:
        """Return the actions by name."""
        group = CONCURRENCY_GROUPS[cluster_plan.LOAD_VOLUME]
        return {
            cluster_plan.LOAD_VOLUME: StepAction(self._load, group),
            cluster_plan.VERIFY_VOLUME: StepAction(self._verify, group),
            cluster_plan.MERGE_FILES: StepAction(self._merge, group),
        }

    def _load(self, call: StepCall) -> dict[str, Any]:
        api, details = self._admin_api.api(call), call.step.details_as(VolumeDetails)
        source, claim_path = self._context.sources[details.source], _claim_path(_claim(call))
        if self._report_missing_claim(call):
            return {"skipped": True}
        with self._open(call) as directory:
            node, path = directory.node, directory.path
            result = {"node": node.name, "path": path}
            was_interrupted = (
                fields.text(api.get(claim_path), "metadata", "annotations", LOADING_ANNOTATION) == call.restore
            )
            if not was_interrupted and _has_files(node, path):
                if call.is_retry and list_volume(node, path).digest == source.details["digest"]:
                    return result
                if not details.survived:
                    raise RestoreFailed(
                        f"the volume of {details.claim} is not empty; nothing was changed",
                        "stop what writes to it and move its files away, then continue with --resume",
                    )
                call.warn(f"{source.name} is not loaded: its volume still has its files")
                return {**result, "skipped": True}
            api.patch(claim_path, {"metadata": {"annotations": {LOADING_ANNOTATION: call.restore}}})
            self._unpack(call, directory)
            directory.require_mounted()
            if directory.is_unpinned and len(self._machines.planned) > 1:
                call.warn(f"{source.name} is a hostPath with its files only on {node.name}: pin its pods to that node")
        self._admin_api.api(call).patch(claim_path, {"metadata": {"annotations": {LOADING_ANNOTATION: None}}})
        return result

    def _report_missing_claim(self, call: StepCall) -> bool:
        """Make the step partial and return True if its claim does not exist."""
        if get_if_exists(self._admin_api.api(call), _claim_path(_claim(call))) is not None:
            return False
        details = call.step.details_as(VolumeDetails)
        retry = f"create the claim, then: {retry_command(self._context.plan, details.source)}"
        call.partial(details.source, reason=f"claim {details.claim} not found", retry=retry)
        return True

    def _unpack(self, call: StepCall, directory: VolumeDirectory) -> None:
        source = self._context.sources[call.step.details.source]
        with open_checked(self._context.vaults[source.vault], source) as reader:
            blocks = _report_progress(iter(lambda: reader.read(_BLOCK_BYTES), b""), call, source.size)
            try:
                directory.node.pipe(volume_archive.replace_command(directory.path), blocks, size=source.size)
            except SourceFailed as error:
                while not error.transient and reader.read(_BLOCK_BYTES):
                    pass  # a damaged archive makes tar fail before its checksum is known
                raise

    def _merge(self, call: StepCall) -> dict[str, Any]:
        if self._report_missing_claim(call):
            return {"skipped": True}
        request, source = self._context.plan.request, self._context.sources[call.step.details.source]
        prefer = FROM_BACKUP if request.is_rehearsal else request.volumes  # a rehearsal's namespace is its own
        with self._open(call) as directory:
            vault = self._context.vaults[source.vault]
            count, others = merge_files(directory, vault, source, request.paths or (".",), prefer=prefer)
        call.note(f"{source.name}: files restored: {count}")
        if others:
            call.warn(f"{source.name}: kept what was added or changed since the backup: {format_names(others)}")
        return {"files": count, **({UNVERIFIED: source.name} if others and prefer == KEEP_EXISTING else {})}

    def _verify(self, call: StepCall) -> dict[str, Any]:
        """Read the volume back as a backup would, and raise ``VerificationFailed`` if it differs."""
        if any(call.results.get(need, {}).get("skipped") for need in call.step.needs):
            return {"skipped": True}
        source = self._context.sources[call.step.details.source]
        with self._open(call) as directory:
            actual = list_volume(directory.node, directory.path)
        if actual.digest == source.details["digest"]:
            return {"files": actual.files, "bytes": actual.size, COMPARED: ["volume files"]}
        # Not open_checked, which could fall back to another vault's copy than the one that was loaded.
        with self._context.vaults[source.vault].open(source.archive, source.path) as reader:
            expected = volume_archive.list_archive(ChecksumReader(reader, source))
        differences = volume_archive.diff_listings(expected, actual) or ["the archive does not match its descriptor"]
        raise VerificationFailed(
            f"{source.name} differs from the backup: {', '.join(differences)}",
            f"check what writes to {directory.path} on {directory.node.name}, then continue with --resume",
        )

    @contextmanager
    def _open(self, call: StepCall) -> Iterator[VolumeDirectory]:
        """Yield the directory of the step's claim, after provisioning and mounting its volume if necessary."""
        api = self._admin_api.api(call)
        try:
            with ExitStack() as stack:
                preferred = self._select_node(api, call)
                _bind_claim(api, _claim(call), preferred)
                access = ClaimAccess(api, _claim(call), cache(lambda name: self._connect(name, call, stack)))
                with access.open(writable=True, preferred_node=preferred) as directory:
                    if self._machines.planned and not directory.is_mount:  # a new node has no static volumes yet
                        directory.node.pipe(["mkdir", "-m", "0777", "-p", "--", directory.path], (), size=0)
                    yield directory
        except SourceFailed as error:
            if error.transient:
                raise
            raise RestoreFailed(error.message, error.hint or "fix the cause, then continue with --resume") from error

    def _select_node(self, api: KubeApi, call: StepCall) -> str:
        old = call.step.details_as(VolumeDetails).node
        preferred = node_successors(self._machines, call).get(old, old)
        return choose_node(inventory.list_nodes(api), preferred)

    def _connect(self, node_name: str, call: StepCall, stack: ExitStack) -> Node | None:
        if self._machines.planned:
            names = (name for name in self._machines.planned if self._machines.machine(name, call).name == node_name)
            return next((self._machines.node(name, call) for name in names), None)
        target = self._context.config.targets[self._context.plan.target]
        members = inventory.merge_members((), inventory.list_nodes(self._admin_api.api(call)))
        addresses = {member.name: member.address for member in members}
        for host in (*target.servers, *target.agents):
            if isinstance(host, Server) and host.address:
                addresses[host.name] = host.address
        if node_name not in addresses:
            return None
        node = connect_node(node_name, addresses[node_name], self._machines.ssh)
        if isinstance(node, SshNode):
            stack.callback(node.close)
        return node


def _bind_claim(api: KubeApi, claim: Claim, node_name: str) -> None:
    """Have the claim's volume provisioned, and raise ``RestoreFailed`` unless it is bound in time."""
    deadline = time.monotonic() + _BIND_SECONDS
    while obj := get_if_exists(api, _claim_path(claim)):
        if name := fields.text(obj, "spec", "volumeName"):
            volumes = list_if_served(api, volume_claims.VOLUMES)
            if any(fields.name(volume) == name and fields.mapping(volume, "spec", "claimRef") for volume in volumes):
                return
        elif not fields.text(obj, "metadata", "annotations", SELECTED_NODE):
            # On every round: a CSI provisioner removes the annotation after a failure.
            patch_if_exists(api, _claim_path(claim), {"metadata": {"annotations": {SELECTED_NODE: node_name}}})
        if time.monotonic() > deadline:
            raise RestoreFailed(
                f"{'/'.join(claim)} got no volume on {node_name} within {_BIND_SECONDS:.0f} s",
                "check kubectl describe pvc and the provisioner's log, then continue with --resume",
            )
        process.pause(_POLL_SECONDS)
    raise RestoreFailed(f"claim {'/'.join(claim)} not found", "apply it, then continue with --resume")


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


def list_volume(node: Node, path: str) -> volume_archive.VolumeListing:
    """List the files under a directory on a node, or raise ``SourceFailed``."""
    return volume_archive.read_from_node(node, volume_archive.archive_command(path), volume_archive.list_archive)


def _has_files(node: Node, path: str) -> bool:
    command = volume_archive.first_entry_command(path)
    return bool(volume_archive.read_from_node(node, command, lambda output: output.read(_BLOCK_BYTES)))


def _report_progress(blocks: Iterator[bytes], call: StepCall, size: int) -> Iterator[bytes]:
    sent = 0
    for block in blocks:
        sent += len(block)
        call.task.update(sent, size)
        yield block


def _claim(call: StepCall) -> Claim:
    namespace, _, name = call.step.details_as(VolumeDetails).claim.partition("/")
    return namespace, name


def _claim_path(claim: Claim) -> str:
    return f"/api/v1/namespaces/{claim[0]}/persistentvolumeclaims/{claim[1]}"


class CommandSteps:
    """The action that loads the dump of a command source into its workload, and compares the record counts."""

    def __init__(self, context: RestoreContext, admin_api: AdminApi) -> None:
        self._context, self._admin_api = context, admin_api

    def actions(self) -> dict[str, StepAction]:
        """Return the actions by name."""
        group = cluster_plan.CONCURRENCY_GROUPS[cluster_plan.LOAD_DUMP]
        return {cluster_plan.LOAD_DUMP: StepAction(self._load, group, blocks_only_dependents=True)}

    def _load(self, call: StepCall) -> dict[str, Any]:
        plan, source = self._context.plan, self._context.sources[call.step.details.source]
        retry = retry_command(plan, source.name)
        try:
            return self._load_and_compare(call, source, retry)
        except SourceFailed as error:
            if error.transient:
                raise
            refused = isinstance(error, _PrerequisiteRefused)
            # Unless the server cannot start at all, its clients would be resumed on an empty database.
            if plan.mode != PARTIAL and not may_omit_data(plan.request, call, refused=refused):
                raise RestoreFailed(f"{source.name}: {error.message}", CONTINUE_HINT) from error
            if refused:
                retry = f"stop its clients, restore the refused object, then: {retry}"
            call.partial(source.name, reason="; ".join(error.message.splitlines()), retry=retry)
            return {}

    def _load_and_compare(self, call: StepCall, source: SourceEntry, retry: str) -> dict[str, Any]:
        api, entry, plan = self._admin_api.api(call), self._source_config(call, source), self._context.plan
        is_new = plan.mode != PARTIAL or bool(plan.request.objects)
        pod = _start_workload(api, entry, source.details["claims"], call) if is_new else find_workload_pod(api, entry)
        _require_own_storage(pod, plan)
        save = _save_policy(pod, plan)
        with pod.replace_data(
            lambda write: stream_archive(self._context.vaults[source.vault], source, write, call.task),
            size=source.size,
            details=CommandDetails.of(source),
            save=save,
        ) as warnings:
            for warning in warnings:
                call.warn(f"{source.name}: {printable(warning)}")
            result = _compare_counts(pod, call, source, retry=retry, allow_partial=save != "required")
        if is_new and entry.path and pod.claims():
            # The application started on an empty database, and may have cached what it found.
            path = f"/api/v1/namespaces/{entry.namespace}/pods/{fields.name(pod.pod)}"
            api.delete(path, uid=pod.pod["metadata"]["uid"])
        return result

    def _source_config(self, call: StepCall, source: SourceEntry) -> CommandSourceConfig:
        """Prefer the configured entry to the recorded one, so that the user can correct a restore command."""
        entry = CommandSourceConfig.model_validate(source.details["entry"])
        for configured in self._context.config.command_sources:
            if (configured.source, configured.preset) == (source.name, entry.preset):
                entry = configured
        return entry.model_copy(update={"workload": call.step.details_as(DumpDetails).workload})


def _save_policy(pod: WorkloadPod, plan: RestorePlan) -> SavePolicy:
    if _is_original(pod, plan):
        return "optional" if plan.request.accept_data_loss else "required"
    # A new workload has no data, unless it got a volume that outlived the old cluster.
    return "optional" if plan.mode == PARTIAL or plan.request.volumes == FROM_BACKUP else "never"


def _is_original(pod: WorkloadPod, plan: RestorePlan) -> bool:
    return plan.mode == PARTIAL and pod.entry.namespace not in dict(plan.request.namespaces).values()


def _compare_counts(
    pod: WorkloadPod, call: StepCall, source: SourceEntry, *, retry: str, allow_partial: bool
) -> dict[str, Any]:
    """Return the step's result, or raise ``SourceFailed`` if the loaded data must not be kept."""
    if pod.entry.commands:
        call.warn(f"{source.name}: the restore command succeeded, but drkit cannot verify its result")
        return {UNVERIFIED: source.name}
    actual = pod.count()
    missing = [
        f"{printable(table)} has {actual.get(table, 'none')} of {count} {pod.preset.unit}"
        for table, count in source.details["counts"].items()
        if actual.get(table, -1) < count
    ]
    listed = join_truncated(missing, _MAX_LISTED_TABLES)
    if missing and (pod.preset.exact or source.details["counts"].keys() - actual.keys()):
        if not any(actual.values()):
            raise SourceFailed(f"empty after the load: {listed}")
        if not allow_partial:
            raise SourceFailed(f"after the load, {listed} (--accept-data-loss keeps such a result)")
        call.partial(source.name, reason=listed, retry=retry)
    elif missing:
        call.warn(f"{source.name}: {listed}; the rest may have expired")
    outcome = {UNVERIFIED: source.name} if missing else {COMPARED: [f"counts of {pod.preset.unit}"]}
    return {pod.preset.unit: sum(actual.values()), **outcome}


def _require_own_storage(pod: WorkloadPod, plan: RestorePlan) -> None:
    """Keep a copy of a workload from overwriting the original's data, which is newer and may be in use."""
    if _is_original(pod, plan):
        return  # the user has confirmed that the original is overwritten
    shared = _NETWORK_STORAGE | {"hostPath"} if plan.mode == PARTIAL else _NETWORK_STORAGE
    for volume in fields.items(pod.pod, "spec", "volumes"):
        if volume["name"] in pod.data_volumes() and shared & volume.keys():
            raise SourceFailed(f"not loaded: the pod shares its volume {volume['name']} with the original workload")


class _PrerequisiteRefused(SourceFailed):
    """The workload of a dump, or one of its claims, could not be applied."""


def _start_workload(api: KubeClient, entry: CommandSourceConfig, claims: Iterable[str], call: StepCall) -> WorkloadPod:
    """Resume the workload ahead of its clients, and wait until it can take the dump."""
    namespace, _, name = entry.workload.partition("/")
    needed = {f"persistentvolumeclaims/{claim}": _claim_path((namespace, claim)) for claim in claims}
    for plural in ("deployments", "statefulsets", "daemonsets"):
        path = needed[f"{plural}.apps/{name}"] = f"/apis/apps/v1/namespaces/{namespace}/{plural}/{name}"
        if (workload := get_if_exists(api, path)) and (patch := resume_patch(workload)):
            api.patch(path, patch)
    refusal, deadline = refusal_lookup(call), time.monotonic() + _RECREATE_SECONDS
    for label, path in needed.items():
        while (reason := refusal(f"manifests/{namespace}/{label}")) and get_if_exists(api, path) is None:
            if time.monotonic() > deadline:
                raise _PrerequisiteRefused(f"{label} was refused: {reason}")
            process.pause(_START_POLL_SECONDS)
    deadline = time.monotonic() + _START_SECONDS
    while True:
        try:
            return _find_ready_pod(api, entry)
        except SourceFailed as error:
            if time.monotonic() > deadline:
                raise SourceFailed(f"not ready within {_START_SECONDS:.0f} s: {error.message}") from error
        process.pause(_START_POLL_SECONDS)


def _find_ready_pod(api: KubeClient, entry: CommandSourceConfig) -> WorkloadPod:
    pod = find_workload_pod(api, entry)
    if not fields.has_condition(pod.pod, "Ready"):
        raise SourceFailed(f"pod {entry.namespace}/{fields.name(pod.pod)} is not ready")
    pod.probe()
    return pod
