"""Find the directory on a node in which the files of a claim are visible.

A local volume names its directory. The kubelet mounts any other at ``ROOT/pods/POD-UID/volumes/PLUGIN/PV-NAME``, with
``/mount`` appended for CSI (Kubernetes: pkg/kubelet/kubelet_getters.go, pkg/volume/csi/csi_mounter.go). The path is
taken from the node's mount table: ``ROOT`` is configurable, and the directory is empty before the volume is mounted.
"""

from __future__ import annotations

import logging
import re
import secrets
import time
from contextlib import contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from typing import TYPE_CHECKING

from drkit.cluster import volume_claims
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import APPLICATION, list_if_served
from drkit.cluster.nodes import inventory
from drkit.cluster.nodes.remote_process import MAX_RUN_SECONDS
from drkit.common import process
from drkit.common.errors import KubeRefused, NodeUnreachable, SourceFailed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from drkit.cluster.kube.api import KubeApi, Object
    from drkit.cluster.nodes.node import Node
    from drkit.cluster.volume_claims import Claim


_IMAGE = "docker.io/rancher/mirrored-pause:3.6"
"""The sandbox image of k3s."""
_LABELS = {**APPLICATION, "app.kubernetes.io/component": "volume-mount"}
_MOUNT_SECONDS = 600.0
"""Includes the time for a storage driver to start in a new cluster."""
_POLL_SECONDS = 1.0
_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class VolumeDirectory:
    """The files of a claim on a node."""

    node: Node
    path: str
    is_mount: bool = False

    def require_mounted(self) -> None:
        """Raise ``SourceFailed`` if the kubelet has unmounted the volume, so that the path shows the node's disk."""
        if self.is_mount and self.path not in _mount_table(self.node):
            raise SourceFailed(f"{self.node.name}: {self.path} was unmounted while in use", transient=True)


@dataclass(frozen=True)
class ClaimAccess:
    """Access to one claim. ``connect`` returns a node by its name, or None if its address is unknown."""

    api: KubeApi
    claim: Claim
    connect: Callable[[str], Node | None]

    def __str__(self) -> str:
        return "/".join(self.claim)

    @property
    def _pods_path(self) -> str:
        return f"/api/v1/namespaces/{self.claim[0]}/pods"

    def read(self) -> tuple[Object, volume_claims.VolumePath | None]:
        """Return the claim and the result of ``locate_volume``."""
        claims = {volume_claims.claim_key(item): item for item in list_if_served(self.api, volume_claims.CLAIMS)}
        volumes = {fields.name(item): item for item in list_if_served(self.api, volume_claims.VOLUMES)}
        location = volume_claims.locate_volume(self.claim, claims, volumes)
        return claims[self.claim], location

    def node_name(self, fallback: str = "") -> str:
        """Return the node that has the volume, or ``fallback`` if a pod has to mount it first.

        Raises:
            SourceFailed: see ``locate_volume``; or the node of a hostPath volume is ambiguous.
        """
        location = self.read()[1]
        names = volume_claims.node_names(inventory.list_nodes(self.api))
        if location is not None and location.node:
            return names.get(location.node, location.node)
        in_use = sorted({pod["spec"]["nodeName"] for pod in self._users()})
        if location is None:
            return in_use[0] if in_use else fallback
        candidates = in_use or ([fallback] if fallback else list(names.values()))
        if len(candidates) != 1:
            raise SourceFailed(
                f"the volume of {self} is a hostPath that may be on any of {', '.join(candidates)}",
                "add a nodeAffinity for one kubernetes.io/hostname to the PersistentVolume",
            )
        return str(candidates[0])

    @contextmanager
    def open(self, *, writable: bool = False, preferred_node: str = "") -> Iterator[VolumeDirectory]:
        """Yield the claim's directory. If no pod mounts the volume, a temporary pod does until the block ends.

        Raises:
            SourceFailed: the claim is unbound or a block device, or it cannot be mounted.
        """
        claim, location = self.read()
        node_name = self.node_name(preferred_node)
        if location is not None:
            yield VolumeDirectory(node=self._node(node_name), path=location.path)
            return
        for leftover in filter(_is_mount_pod, self._pods()):
            self._delete(fields.name(leftover))
        if directory := self._find_mount(self._users(), claim, writable=writable):
            yield directory
            return
        pod = build_mount_pod(claim, node_name)
        try:
            self._create(pod)
            yield self._wait_for_mount(fields.name(pod), claim, writable=writable)
        finally:
            self._delete(fields.name(pod))

    def _pods(self) -> list[Object]:
        pods = list_if_served(self.api, self._pods_path)
        return [pod for pod in pods if self.claim[1] in volume_claims.pod_claims(pod).values()]

    def _users(self) -> list[Object]:
        return [
            pod
            for pod in self._pods()
            if fields.text(pod, "spec", "nodeName")
            and fields.text(pod, "status", "phase") not in {"Succeeded", "Failed"}
            and not (fields.text(pod, "metadata", "deletionTimestamp") or _is_mount_pod(pod))
        ]

    def _node(self, name: str) -> Node:
        node = self.connect(name)
        if node is None:
            raise SourceFailed(f"the volume of {self} is on {name}, which is not a node of the cluster")
        return node

    def _find_mount(self, pods: list[Object], claim: Object, *, writable: bool) -> VolumeDirectory | None:
        unreachable = None
        for pod in pods:
            node = self._node(pod["spec"]["nodeName"])
            uid, volume = re.escape(pod["metadata"]["uid"]), re.escape(claim["spec"]["volumeName"])
            pattern = re.compile(rf"/pods/{uid}/volumes/kubernetes\.io~(csi/{volume}/mount|(?!csi/)[^/]+/{volume})\Z")
            try:
                table = _mount_table(node)
            except NodeUnreachable as error:
                unreachable = error  # a shared volume may be mounted on another node too
                continue
            for path, options in table.items():
                if pattern.search(path) and (not writable or "rw" in options):
                    return VolumeDirectory(node=node, path=path, is_mount=True)
        if unreachable is not None:
            raise unreachable
        return None

    def _create(self, pod: Object) -> None:
        try:
            self.api.create(self._pods_path, pod)
        except KubeRefused as error:
            if error.status != HTTPStatus.CONFLICT:  # a conflict comes from a retry of this request
                raise SourceFailed(
                    f"no pod mounts {self}, and drkit cannot start one: {error.message}",
                    f"allow it: kubectl apply -n {self.claim[0]} -f drkit/cluster/rbac-volumes.yaml",
                ) from error

    def _wait_for_mount(self, name: str, claim: Object, *, writable: bool) -> VolumeDirectory:
        deadline = time.monotonic() + _MOUNT_SECONDS
        while time.monotonic() < deadline:
            pods = [pod for pod in self._pods() if fields.name(pod) == name and fields.text(pod, "spec", "nodeName")]
            if directory := self._find_mount(pods, claim, writable=writable):
                return directory
            process.pause(_POLL_SECONDS)
        raise SourceFailed(
            f"the volume of {self} was not mounted within {_MOUNT_SECONDS:.0f} s",
            f"check the events: kubectl get events -n {self.claim[0]} --field-selector involvedObject.name={name}",
        )

    def _delete(self, name: str) -> None:
        try:
            self.api.delete(f"{self._pods_path}/{name}")
        except SourceFailed as error:
            _log.info("cannot delete pod %s, which ends at its deadline: %s", name, error.message)


def _is_mount_pod(pod: Object) -> bool:
    return _LABELS.items() <= fields.labels(pod).items()


def _mount_table(node: Node) -> dict[str, list[str]]:
    """Return the options of each mount point. The kernel escapes white space in octal."""
    lines = (node.read("/proc/mounts") or b"").decode(errors="replace").split("\n")
    rows = [line.split(" ") for line in lines if line]
    return {re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), row[1]): row[3].split(",") for row in rows}


def build_mount_pod(claim: Object, preferred_node: str) -> Object:
    """Return a pod that only keeps a claim mounted. It meets the Pod Security Standard "restricted".

    It has no ``fsGroup``, which would change the files' owners. Its owner keeps it out of restores.
    """
    namespace, name = volume_claims.claim_key(claim)
    owner = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "name": name, "uid": claim["metadata"]["uid"]}
    container = {
        "name": "pause",
        "image": _IMAGE,
        "volumeMounts": [{"name": "data", "mountPath": "/data", "readOnly": True}],
        "resources": {"limits": {"cpu": "10m", "memory": "32Mi"}},
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    term = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [preferred_node]}]}
    preferences = [{"weight": 100, "preference": term}] if preferred_node else []
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "namespace": namespace,
            "name": f"drkit-mount-{secrets.token_hex(5)}",
            "labels": _LABELS,
            "ownerReferences": [{**owner, "controller": True}],
        },
        "spec": {
            "containers": [container],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
            "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferences}},
            "activeDeadlineSeconds": MAX_RUN_SECONDS,
            "automountServiceAccountToken": False,
            "securityContext": {"runAsNonRoot": True, "runAsUser": 65535, "seccompProfile": {"type": "RuntimeDefault"}},
        },
    }
