"""The plan actions that restore and verify the files of persistent volumes.

A local-path claim normally gets its volume when its first pod is scheduled. No pod may run yet, so drkit sets the
scheduler's annotation ``volume.kubernetes.io/selected-node`` itself. It selects the replacement of the old node, so
volumes that shared a node stay together.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from drkit import process
from drkit.cluster import claims, members, volume_files
from drkit.errors import RestoreFailed, SourceFailed, VerificationFailed
from drkit.restore import rebuild_plan
from drkit.restore.bounds import GROUPS
from drkit.restore.engine.action import Action
from drkit.restore.operations import patch
from drkit.restore.stream import Whole, open_checked
from drkit.sources.passing import Incoming

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from drkit.cluster.kube import Api, Object
    from drkit.cluster.node import Node
    from drkit.cluster.volumes import Claim
    from drkit.points.descriptor import SourceEntry
    from drkit.restore.engine.action import Call
    from drkit.restore.machines import Machines
    from drkit.restore.new_cluster import NewCluster
    from drkit.restore.rebuild import Means

SELECTED = "volume.kubernetes.io/selected-node"
_BOUND_SECONDS = 300.0
"""Includes the time to pull the provisioner's helper image."""
_LOOK_SECONDS = 1.0
_BLOCK = 256 * 1024
_NO_PODS = frozenset({"NoSchedule", "NoExecute"})


class Filling:
    """The actions that load and verify volumes."""

    def __init__(self, means: Means, machines: Machines, new: NewCluster) -> None:
        self._means, self._machines, self._new = means, machines, new

    def actions(self) -> dict[str, Action]:
        """Return the actions by name."""
        group = GROUPS[rebuild_plan.FILL]
        return {rebuild_plan.FILL: Action(self._fill, group), rebuild_plan.FILLED: Action(self._prove, group)}

    def _fill(self, call: Call) -> dict[str, Any]:
        api, claim = self._new.api(call), _claim(call)
        source = self._means.sources[call.step.details["source"]]
        location = self._bound(api, claim, call)
        name, node = self._node(api, location, call)
        archive = f"{location.path}.{call.restore}.tar"
        _see_directory(node, location.path)
        if not (call.begun_before and _is_filled(node, location.path, archive, source)):
            with open_checked(self._means.vaults[source.vault], source) as reader:
                blocks = _told(iter(lambda: reader.read(_BLOCK), b""), call, source.size)
                node.send(archive, blocks, size=source.size, sha256=source.sha256, mode=0o600)
            run(node, volume_files.fill(location.path, archive))
        return {"node": name, "path": location.path}

    def _prove(self, call: Call) -> dict[str, Any]:
        """Read the volume back as a backup would, and raise ``VerificationFailed`` if it differs."""
        api, claim = self._new.api(call), _claim(call)
        source = self._means.sources[call.step.details["source"]]
        location = self._bound(api, claim, call)
        _, node = self._node(api, location, call)
        actual = read(node, location.path)
        if actual.digest == source.details["digest"]:
            return {"files": actual.files, "bytes": actual.size}
        # Not open_checked: the volume holds this copy, so no other one may take its place.
        with self._means.vaults[source.vault].open(source.archive) as reader:
            expected = volume_files.listing(Whole(reader, source))
        differences = volume_files.differences(expected, actual) or ["the archive does not match its descriptor"]
        raise VerificationFailed(
            f"{source.name} differs from the backup: {', '.join(differences)}",
            f"check what writes to {location.path} on {node.name}, then continue with --resume",
        )

    def _bound(self, api: Api, claim: Claim, call: Call) -> claims.Place:
        """Return the location of a claim's volume, provisioning it if necessary.

        Raises:
            RestoreFailed: the claim does not exist, or is not bound in time.
        """
        path = f"/api/v1/namespaces/{claim[0]}/persistentvolumeclaims/{claim[1]}"
        deadline = time.monotonic() + _BOUND_SECONDS
        node_name: str = ""
        while True:
            claims_by_key = {claims.key_of(item): item for item in _all(api, claims.CLAIMS)}
            volumes = {item["metadata"]["name"]: item for item in _all(api, claims.VOLUMES)}
            obj = claims_by_key.get(claim)
            if obj is None:
                raise RestoreFailed(f"claim {'/'.join(claim)} not found", "apply it, then continue with --resume")
            volume = volumes.get((obj.get("spec") or {}).get("volumeName"), {})
            if (volume.get("spec") or {}).get("claimRef"):
                return _place(claim, claims_by_key, volumes)
            if not node_name:
                node_name = (obj["metadata"].get("annotations") or {}).get(SELECTED) or self._chosen(api, call)
                patch(api, path, {"metadata": {"annotations": {SELECTED: node_name}}})
            if time.monotonic() > deadline:
                raise RestoreFailed(
                    f"{'/'.join(claim)} got no volume on {node_name} within {_BOUND_SECONDS:.0f} s",
                    "check kubectl describe pvc and the provisioner's log, then continue with --resume",
                )
            process.pause(_LOOK_SECONDS)

    def _chosen(self, api: Api, call: Call) -> str:
        old = call.step.details["node"]
        successor = next((name for name, step in self._machines.steps.items() if step.details["node"] == old), None)
        preferred = "" if successor is None else self._machines.machine(successor, call).name
        return choose(_all(api, members.NODES), preferred)

    def _node(self, api: Api, place: claims.Place, call: Call) -> tuple[str, Node]:
        """Return the name of the node that hosts the volume, and a connection to it."""
        node_name = claims.node_names(_all(api, members.NODES)).get(place.node, place.node)
        for name in self._machines.steps:
            if self._machines.machine(name, call).name == node_name:
                return node_name, self._machines.node(name, call)
        raise RestoreFailed(f"the volume is on {node_name}, which this restore did not create")


def choose(nodes: list[Object], preferred: str) -> str:
    """Return the preferred node if it exists, otherwise the first schedulable one.

    Raises:
        RestoreFailed: no node is schedulable.
    """
    by_name: dict[str, Any] = {str(node["metadata"]["name"]): node.get("spec") or {} for node in nodes}
    if preferred in by_name:
        return preferred
    for name, spec in sorted(by_name.items()):
        taints = {taint.get("effect") for taint in spec.get("taints") or []}
        if not spec.get("unschedulable") and not taints & _NO_PODS:
            return name
    raise RestoreFailed("no schedulable node for the volume", "check the nodes' taints: kubectl get nodes")


def read(node: Node, path: str) -> volume_files.Listing:
    """List the files under a directory on a node, or raise ``SourceFailed``."""
    with node.open(volume_files.command(path)) as output:
        try:
            files = volume_files.listing(Incoming(output.fileno()))
        except VerificationFailed:
            output.finish()  # raises the command's own error, which is more specific
            raise
        output.finish()
    return files


def run(node: Node, argv: list[str]) -> None:
    """Run a command on a node without a timeout, and raise ``RestoreFailed`` if it fails."""
    try:
        with node.open(argv) as output:
            incoming = Incoming(output.fileno())
            while incoming.read(_BLOCK):
                pass
            output.finish()
    except SourceFailed as error:
        if error.passes:
            raise
        raise RestoreFailed(error.message, error.hint) from error


def _see_directory(node: Node, path: str) -> None:
    """Create the directory if necessary: local-path does so, but a static volume may not have one."""
    run(node, ["sh", "-c", '[ -d "$1" ] || mkdir -m 0777 -p -- "$1"', "sh", path])


def _is_filled(node: Node, path: str, archive: str, source: SourceEntry) -> bool:
    """Return whether an earlier attempt finished loading the volume without recording that."""
    was_interrupted = node.read(volume_files.note(archive)) is not None
    return not was_interrupted and read(node, path).digest == source.details["digest"]


def _told(blocks: Iterator[bytes], call: Call, size: int) -> Iterator[bytes]:
    sent = 0
    for block in blocks:
        sent += len(block)
        call.task.update(sent, size)
        yield block


def _claim(call: Call) -> Claim:
    namespace, _, name = call.step.details["claim"].partition("/")
    return namespace, name


def _place(claim: Claim, there: Mapping[Claim, Object], volumes: Mapping[str, Object]) -> claims.Place:
    try:
        return claims.place(claim, there, volumes)
    except SourceFailed as error:
        hint = "extract the files manually: drkit restore --only volumes --into DIR"
        raise RestoreFailed(error.message, hint) from error


def _all(api: Api, path: str) -> list[Object]:
    return [item for page in api.pages(path) for item in page["items"]]
