"""The plan actions that restore and verify the files of persistent volumes.

A local-path claim normally gets its volume when its first pod is scheduled. No pod may run yet, so drkit sets the
scheduler's annotation ``volume.kubernetes.io/selected-node`` itself. It selects the replacement of the old node, so
volumes that shared a node stay together.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from drkit.cluster import volume_claims
from drkit.cluster.kube.operations import patch_if_exists
from drkit.cluster.nodes import inventory, volume_archive
from drkit.common import process
from drkit.common.errors import RestoreFailed, SourceFailed, VerificationFailed
from drkit.common.streams import PipeReader
from drkit.points.archive_reader import ChecksumReader, open_checked
from drkit.restore.engine.executor import StepAction
from drkit.restore.engine.step_details import VolumeDetails
from drkit.restore.plan import cluster_plan
from drkit.restore.plan.cluster_plan import CONCURRENCY_GROUPS

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from drkit.cluster.kube.api import KubeApi, Object
    from drkit.cluster.nodes.node import Node
    from drkit.cluster.volume_claims import Claim
    from drkit.points.descriptor import SourceEntry
    from drkit.restore.context import RestoreContext
    from drkit.restore.engine.executor import StepCall
    from drkit.restore.nodes.cluster_api import AdminApi
    from drkit.restore.servers.server_access import TargetMachines


SELECTED_NODE = "volume.kubernetes.io/selected-node"
_BIND_SECONDS = 300.0
"""Includes the time to pull the provisioner's helper image."""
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
        }

    def _load(self, call: StepCall) -> dict[str, Any]:
        api, claim = self._admin_api.api(call), _claim(call)
        source = self._context.sources[call.step.details.source]
        location = self._bind_claim(api, claim, call)
        name, node = self._find_host(api, location, call)
        archive = f"{location.path}.{call.restore}.tar"
        _ensure_directory(node, location.path)
        if not (call.is_retry and _is_loaded(node, location.path, archive, source)):
            with open_checked(self._context.vaults[source.vault], source) as reader:
                blocks = _report_progress(iter(lambda: reader.read(_BLOCK_BYTES), b""), call, source.size)
                node.send(archive, blocks, size=source.size, sha256=source.sha256, mode=0o600)
            run_to_completion(node, volume_archive.extract_command(location.path, archive))
        return {"node": name, "path": location.path}

    def _verify(self, call: StepCall) -> dict[str, Any]:
        """Read the volume back as a backup would, and raise ``VerificationFailed`` if it differs."""
        api, claim = self._admin_api.api(call), _claim(call)
        source = self._context.sources[call.step.details.source]
        location = self._bind_claim(api, claim, call)
        _, node = self._find_host(api, location, call)
        actual = list_volume(node, location.path)
        if actual.digest == source.details["digest"]:
            return {"files": actual.files, "bytes": actual.size}
        # Not open_checked: the volume holds this copy, so no other one may take its place.
        with self._context.vaults[source.vault].open(source.archive) as reader:
            expected = volume_archive.list_archive(ChecksumReader(reader, source))
        differences = volume_archive.diff_listings(expected, actual) or ["the archive does not match its descriptor"]
        raise VerificationFailed(
            f"{source.name} differs from the backup: {', '.join(differences)}",
            f"check what writes to {location.path} on {node.name}, then continue with --resume",
        )

    def _bind_claim(self, api: KubeApi, claim: Claim, call: StepCall) -> volume_claims.VolumePath:
        """Return the location of a claim's volume, provisioning it if necessary.

        Raises:
            RestoreFailed: the claim does not exist, or is not bound in time.
        """
        path = f"/api/v1/namespaces/{claim[0]}/persistentvolumeclaims/{claim[1]}"
        deadline = time.monotonic() + _BIND_SECONDS
        node_name: str = ""
        while True:
            claims_by_key = {volume_claims.claim_key(item): item for item in _list_items(api, volume_claims.CLAIMS)}
            volumes = {item["metadata"]["name"]: item for item in _list_items(api, volume_claims.VOLUMES)}
            obj = claims_by_key.get(claim)
            if obj is None:
                raise RestoreFailed(f"claim {'/'.join(claim)} not found", "apply it, then continue with --resume")
            volume = volumes.get((obj.get("spec") or {}).get("volumeName"), {})
            if (volume.get("spec") or {}).get("claimRef"):
                return _locate_volume(claim, claims_by_key, volumes)
            if not node_name:
                node_name = (obj["metadata"].get("annotations") or {}).get(SELECTED_NODE) or self._select_node(
                    api, call
                )
                patch_if_exists(api, path, {"metadata": {"annotations": {SELECTED_NODE: node_name}}})
            if time.monotonic() > deadline:
                raise RestoreFailed(
                    f"{'/'.join(claim)} got no volume on {node_name} within {_BIND_SECONDS:.0f} s",
                    "check kubectl describe pvc and the provisioner's log, then continue with --resume",
                )
            process.pause(_POLL_SECONDS)

    def _select_node(self, api: KubeApi, call: StepCall) -> str:
        old = call.step.details_as(VolumeDetails).node
        successor = next((name for name, planned in self._machines.planned.items() if planned.node == old), None)
        preferred = "" if successor is None else self._machines.machine(successor, call).name
        return choose_node(_list_items(api, inventory.NODES), preferred)

    def _find_host(self, api: KubeApi, location: volume_claims.VolumePath, call: StepCall) -> tuple[str, Node]:
        """Return the name of the node that hosts the volume, and a connection to it."""
        node_name = volume_claims.node_names(_list_items(api, inventory.NODES)).get(location.node, location.node)
        for name in self._machines.planned:
            if self._machines.machine(name, call).name == node_name:
                return node_name, self._machines.node(name, call)
        raise RestoreFailed(f"the volume is on {node_name}, which this restore did not create")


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
    with node.open(volume_archive.archive_command(path)) as output:
        try:
            files = volume_archive.list_archive(PipeReader(output.fileno()))
        except VerificationFailed:
            output.finish()  # raises the command's own error, which is more specific
            raise
        output.finish()
    return files


def run_to_completion(node: Node, argv: list[str]) -> None:
    """Run a command on a node without a timeout, and raise ``RestoreFailed`` if it fails."""
    try:
        with node.open(argv) as output:
            incoming = PipeReader(output.fileno())
            while incoming.read(_BLOCK_BYTES):
                pass
            output.finish()
    except SourceFailed as error:
        if error.transient:
            raise
        raise RestoreFailed(error.message, error.hint) from error


def _ensure_directory(node: Node, path: str) -> None:
    """Create the directory if necessary: local-path does so, but a static volume may not have one."""
    run_to_completion(node, ["sh", "-c", '[ -d "$1" ] || mkdir -m 0777 -p -- "$1"', "sh", path])


def _is_loaded(node: Node, path: str, archive: str, source: SourceEntry) -> bool:
    """Return whether an earlier attempt finished loading the volume without recording that."""
    was_interrupted = node.read(volume_archive.marker_path(archive)) is not None
    return not was_interrupted and list_volume(node, path).digest == source.details["digest"]


def _report_progress(blocks: Iterator[bytes], call: StepCall, size: int) -> Iterator[bytes]:
    sent = 0
    for block in blocks:
        sent += len(block)
        call.task.update(sent, size)
        yield block


def _claim(call: StepCall) -> Claim:
    namespace, _, name = call.step.details_as(VolumeDetails).claim.partition("/")
    return namespace, name


def _locate_volume(
    claim: Claim, claims_by_key: Mapping[Claim, Object], volumes: Mapping[str, Object]
) -> volume_claims.VolumePath:
    try:
        return volume_claims.locate_volume(claim, claims_by_key, volumes)
    except SourceFailed as error:
        hint = "extract the files manually: drkit restore --only volumes --into DIR"
        raise RestoreFailed(error.message, hint) from error


def _list_items(api: KubeApi, path: str) -> list[Object]:
    return [item for page in api.pages(path) for item in page["items"]]
