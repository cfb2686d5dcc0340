"""The plan actions that restore and verify the data of workloads: volume files and the dumps of command sources.

A claim normally gets its volume when its first pod is scheduled. No pod may run yet, so drkit sets the
scheduler's annotation ``volume.kubernetes.io/selected-node`` itself. It selects the replacement of the old node, so
volumes that shared a node stay together.
"""

from __future__ import annotations

import time
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import TYPE_CHECKING, Any

from drkit.cluster import volume_claims
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import get_if_exists, list_if_served
from drkit.cluster.kube.operations import patch_if_exists
from drkit.cluster.nodes import inventory, volume_archive
from drkit.cluster.nodes.connect import connect_node
from drkit.cluster.nodes.ssh import SshNode
from drkit.cluster.volume_mounts import ClaimAccess, VolumeDirectory
from drkit.common import process
from drkit.common.config.sections import Server
from drkit.common.errors import RestoreFailed, SourceFailed, VerificationFailed
from drkit.points.archive_reader import ChecksumReader, open_checked
from drkit.restore.context import retry_command
from drkit.restore.engine.executor import StepAction
from drkit.restore.engine.restore_report import UNVERIFIED
from drkit.restore.engine.step_details import VolumeDetails
from drkit.restore.plan import cluster_plan
from drkit.restore.plan.cluster_plan import CONCURRENCY_GROUPS
from drkit.restore.request import FROM_BACKUP, KEEP_EXISTING
from drkit.restore.volumes.merge_files import format_names, merge_files

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube.api import KubeApi, Object
    from drkit.cluster.nodes.node import Node
    from drkit.cluster.volume_claims import Claim
    from drkit.restore.context import RestoreContext
    from drkit.restore.engine.executor import StepCall
    from drkit.restore.nodes.cluster_api import AdminApi
    from drkit.restore.servers.server_access import TargetMachines


SELECTED_NODE = "volume.kubernetes.io/selected-node"
LOADING = "drkit.dev/loading"
"""On a claim: the volume was empty when the named restore began to fill it, so that restore may start over."""
_BIND_SECONDS = 600.0
"""Includes the time for the provisioner to start in a new cluster."""
_POLL_SECONDS = 1.0
_BLOCK_BYTES = 256 * 1024
_BLOCKING_TAINT_EFFECTS = frozenset({"NoSchedule", "NoExecute"})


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
            was_interrupted = fields.text(api.get(claim_path), "metadata", "annotations", LOADING) == call.restore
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
            api.patch(claim_path, {"metadata": {"annotations": {LOADING: call.restore}}})
            self._unpack(call, directory)
            directory.require_mounted()
        self._admin_api.api(call).patch(claim_path, {"metadata": {"annotations": {LOADING: None}}})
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
        prefer = FROM_BACKUP if request.expires else request.volumes  # a rehearsal's namespace is its own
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
            return {"files": actual.files, "bytes": actual.size}
        # Not open_checked, which could fall back to another vault's copy than the one that was loaded.
        with self._context.vaults[source.vault].open(source.archive) as reader:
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
        successor = next((name for name, planned in self._machines.planned.items() if planned.node == old), None)
        preferred = old if successor is None else self._machines.machine(successor, call).name
        return choose_node(inventory.list_nodes(api), preferred)

    def _connect(self, node_name: str, call: StepCall, stack: ExitStack) -> Node | None:
        if self._machines.planned:
            names = (name for name in self._machines.planned if self._machines.machine(name, call).name == node_name)
            return next((self._machines.node(name, call) for name in names), None)
        target = self._context.config.clusters[self._context.plan.target]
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
