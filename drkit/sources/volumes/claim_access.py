"""Find the files of a claim on a node. A network volume that no pod uses is mounted by a temporary pod.

A local volume names its directory. The kubelet mounts any other at ``ROOT/pods/POD-UID/volumes/PLUGIN/PV-NAME``, with
``/mount`` appended for CSI (Kubernetes: pkg/kubelet/kubelet_getters.go, pkg/volume/csi/csi_mounter.go). The path is
taken from the node's mount table: ``ROOT`` is configurable, and the directory is empty before the volume is mounted.

Backups and restores both need that path, because they run Borg on the node.
"""

from __future__ import annotations

import logging
import re
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from urllib.parse import urlencode

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import DRKIT_LABELS, KubeApi, Object, list_if_served, rbac_hint
from drkit.cluster.nodes import inventory
from drkit.cluster.nodes.base import Node
from drkit.cluster.workloads.claims import (
    VOLUMES,
    HostDirectory,
    VolumePath,
    claim_key,
    host_path_volumes,
    locate_volume,
    node_names,
    pod_claims,
)
from drkit.common import process
from drkit.common.errors import KubeRefused, NodeUnreachable, SourceFailed
from drkit.common.values import Ref
from drkit.common.waiting import poll

_log = logging.getLogger(__name__)

_IMAGE = "docker.io/rancher/mirrored-pause:3.6"
"""The sandbox image of k3s."""
_LABELS = {**DRKIT_LABELS, "app.kubernetes.io/component": "volume-mount"}
_RESTORE_MOUNT_SECONDS = 600.0
"""Includes the time for a storage driver to start in a new cluster."""
_BACKUP_MOUNT_SECONDS = 150.0
"""The kubelet gives up its first attempt after about two minutes (pkg/kubelet/volumemanager/volume_manager.go)."""
_POLL_SECONDS = 1.0
_ABANDONED_SECONDS = 30 * 86400
"""The deadline of a temporary pod, longer than any transfer. If drkit is killed, the next backup removes it earlier."""

# A line such as "/dev/sdb /mnt/data ext4 rw,noatime 0 0".
_MOUNT_LINE = re.compile(
    r"^[ \t]*[^#\s][^ \t\n]*"  # the device, unless the line is a comment
    r"[ \t]+(?P<mount_point>/[^ \t\n]*)"
    r"[ \t]+\S+"  # the type of file system
    r"[ \t]+(?P<options>\S+)",
    re.MULTILINE,
)
_OCTAL_ESCAPE = re.compile(r"\\(?P<code>[0-7]{3})")


@dataclass(frozen=True, kw_only=True)
class VolumeDirectory:
    """The files of a claim on a node."""

    node: Node
    path: str
    is_mount: bool = False
    """Whether the kubelet has mounted the volume there for a pod."""
    is_unpinned: bool = False
    """Whether a pod on another node would get that node's directory instead."""

    def require_mounted(self) -> None:
        """Raise ``SourceFailed`` if the kubelet has unmounted the volume, so that the path shows the node's disk."""
        if self.is_mount and self.path not in _mount_table(self.node):
            raise SourceFailed(f"{self.node.name}: {self.path} was unmounted while in use", transient=True)


@dataclass(frozen=True)
class ClaimAccess:
    """Access to one claim. ``connect`` returns a node by its name, or None if its address is unknown."""

    api: KubeApi
    claim: Ref
    connect: Callable[[str], Node | None]

    def __str__(self) -> str:
        return str(self.claim)

    @property
    def _pods_path(self) -> str:
        return f"/api/v1/namespaces/{self.claim.namespace}/pods"

    def read(self) -> tuple[Object, VolumePath | None]:
        """Return the claim, and the node and path of its local volume; None for a volume that the kubelet mounts.

        The location's ``node`` is empty unless the volume's node affinity *pins* it to exactly one node.

        Raises:
            SourceFailed: the claim is missing or unbound, or its volume is a block device or has an invalid path.
        """
        claim = self.find_claim()
        claims = {self.claim: claim} if claim else {}

        volume_name = fields.text(claim, "spec", "volumeName")
        volumes = {fields.name(volume): volume for volume in _list_named(self.api, VOLUMES, volume_name)}

        location = locate_volume(self.claim, claims, volumes)
        return claims[self.claim], location

    def find_claim(self) -> Object | None:
        """Return the claim, or None if it does not exist."""
        path = f"/api/v1/namespaces/{self.claim.namespace}/persistentvolumeclaims"
        claims = _list_named(self.api, path, self.claim.name)
        return next((claim for claim in claims if claim_key(claim) == self.claim), None)

    def node_name(self, fallback: str = "") -> str:
        """Return the node that has the volume, or ``fallback`` if a pod has to mount it first.

        Raises:
            SourceFailed: see ``locate_volume``; or the node of a hostPath volume is ambiguous.
        """
        _, location = self.read()
        nodes_by_hostname = node_names(inventory.list_nodes(self.api))
        if location is not None and location.node:
            return nodes_by_hostname.get(location.node, location.node)

        nodes_with_pods: list[str] = sorted({pod["spec"]["nodeName"] for pod in self.workload_pods()})
        if location is None:
            return nodes_with_pods[0] if nodes_with_pods else fallback

        # The volume is a hostPath that is not pinned, so each node may have its own directory at that path.
        if nodes_with_pods:
            candidates = nodes_with_pods
        elif fallback:
            candidates = [fallback]
        else:
            candidates = list(nodes_by_hostname.values())

        if len(candidates) != 1:
            raise SourceFailed(
                f"the volume of {self} is a hostPath that may be on any of {', '.join(candidates)}",
                "add a nodeAffinity for one kubernetes.io/hostname to the PersistentVolume",
            )
        return candidates[0]

    @contextmanager
    def open(self, *, writable: bool = False, preferred_node: str = "") -> Iterator[VolumeDirectory]:
        """Yield the claim's directory. If no pod mounts the volume, a temporary pod does until the block ends.

        Any temporary pod that an earlier run has left for the claim is deleted first.

        Raises:
            SourceFailed: the claim is unbound or a block device, or it cannot be mounted.
        """
        claim, location = self.read()
        node_name = self.node_name(preferred_node)
        if location is not None:
            yield VolumeDirectory(node=self._node(node_name), path=location.path, is_unpinned=not location.node)
            return

        for leftover in filter(_is_mount_pod, self._pods()):
            _log.info("deleting pod %s: an earlier run has started it to mount %s", fields.name(leftover), self.claim)
            self._delete_pod(fields.name(leftover))

        if directory := self._find_mount(self.workload_pods(), claim, writable=writable):
            yield directory
            return

        pod = build_mount_pod(claim, node_name)
        pod_name = fields.name(pod)
        _log.info("mounting %s with the temporary pod %s: no other pod has a usable mount", self.claim, pod_name)
        try:
            self._create_pod(pod)
            yield self._wait_for_mount(pod_name, claim, writable=writable)
        finally:
            with process.cleaning_up():
                self._delete_pod(pod_name)

    def find_directory(self, preferred_node: str) -> VolumeDirectory | None:
        """Return the claim's directory, or None if a pod would have to mount it first. Nothing is changed."""
        claim, location = self.read()
        if location is None:
            return self._find_mount(self.workload_pods(), claim, writable=False)
        return VolumeDirectory(node=self._node(self.node_name(preferred_node)), path=location.path)

    def workload_pods(self) -> list[Object]:
        """Return the user's pods that mount the claim, are on a node, and are not ending."""
        return [pod for pod in self._pods() if _is_active(pod) and not _is_mount_pod(pod)]

    def volumes_in(self, pod: Object) -> set[str]:
        """Return the names under which a pod has the volume."""
        return {volume for volume, claim in pod_claims(pod).items() if claim == self.claim.name}

    def storage_class(self) -> str:
        claim, _ = self.read()
        return fields.text(claim, "spec", "storageClassName")

    def _pods(self) -> list[Object]:
        pods = list_if_served(self.api, self._pods_path)
        return [pod for pod in pods if self.volumes_in(pod)]

    def _node(self, name: str) -> Node:
        node = self.connect(name)
        if node is None:
            raise SourceFailed(
                f"the volume of {self} is on {name}, which is not a node of the cluster",
                f"to restore it on another node: drkit undo volumes/{self}",
            )
        return node

    def _find_mount(self, pods: list[Object], claim: Object, *, writable: bool) -> VolumeDirectory | None:
        """Return the first mount of the volume for one of these pods, or None if it certainly has none."""
        unreachable = None
        for pod in pods:
            node = self._node(pod["spec"]["nodeName"])
            pattern = _mount_point_pattern(pod, claim)
            try:
                table = _mount_table(node)
            except NodeUnreachable as error:
                unreachable = error  # a shared volume may be mounted on another node too
                continue

            for path, options in table.items():
                is_usable = not writable or "rw" in options
                if is_usable and pattern.search(path):
                    return VolumeDirectory(node=node, path=path, is_mount=True)

        if unreachable is not None:
            raise unreachable
        return None

    def _create_pod(self, pod: Object) -> None:
        try:
            self.api.create(self._pods_path, pod)
        except KubeRefused as error:
            if error.status != HTTPStatus.CONFLICT:  # a conflict comes from a retry of this request
                raise SourceFailed(
                    f"no pod mounts {self}, and drkit cannot start one: {error.message}",
                    rbac_hint("rbac-volumes.yaml", self.claim.namespace),
                ) from error

    def _wait_for_mount(self, name: str, claim: Object, *, writable: bool) -> VolumeDirectory:
        def find_mount() -> VolumeDirectory | None:
            pods = [pod for pod in self._pods() if fields.name(pod) == name and fields.text(pod, "spec", "nodeName")]
            return self._find_mount(pods, claim, writable=writable)

        seconds = _RESTORE_MOUNT_SECONDS if writable else _BACKUP_MOUNT_SECONDS
        if directory := poll(find_mount, seconds=seconds, interval=_POLL_SECONDS):
            return directory

        raise SourceFailed(
            f"the volume of {self} was not mounted within {seconds:.0f} s",
            f"check the events: kubectl get events -n {self.claim.namespace}"
            f" --field-selector involvedObject.name={name}",
        )

    def _delete_pod(self, name: str) -> None:
        try:
            self.api.delete(f"{self._pods_path}/{name}")
        except SourceFailed as error:
            _log.info("cannot delete pod %s, which ends at its deadline: %s", name, error.message)


@dataclass(frozen=True)
class HostPathAccess(ClaimAccess):
    """Access to a ``hostPath``. Its ``claim`` is only a name."""

    host: HostDirectory

    def node_name(self, fallback: str = "") -> str:  # noqa: ARG002 - the node is always known
        return self.host.node

    @contextmanager
    def open(self, *, writable: bool = False, preferred_node: str = "") -> Iterator[VolumeDirectory]:  # noqa: ARG002 - as above
        yield VolumeDirectory(node=self._node(self.host.node), path=self.host.path, is_unpinned=not self.host.is_pinned)

    def volumes_in(self, pod: Object) -> set[str]:
        is_on_node = fields.text(pod, "spec", "nodeName") == self.host.node
        return host_path_volumes(pod, self.host.path) if is_on_node else set()

    def storage_class(self) -> str:
        return ""


@dataclass(frozen=True)
class OpenedAccess(ClaimAccess):
    """Access to a directory that is open already."""

    directory: VolumeDirectory

    def node_name(self, fallback: str = "") -> str:  # noqa: ARG002 - the node is always known
        return self.directory.node.name

    @contextmanager
    def open(self, *, writable: bool = False, preferred_node: str = "") -> Iterator[VolumeDirectory]:  # noqa: ARG002 - as above
        yield self.directory

    def storage_class(self) -> str:
        return ""


def _list_named(api: KubeApi, path: str, name: str) -> Iterator[Object]:
    """Have the API server select one object of a list. drkit's account may list all kinds, but not get them."""
    return list_if_served(api, f"{path}?{urlencode({'fieldSelector': f'metadata.name={name}'})}")


def _is_mount_pod(pod: Object) -> bool:
    return _LABELS.items() <= fields.labels(pod).items()


def _is_active(pod: Object) -> bool:
    is_scheduled = bool(fields.text(pod, "spec", "nodeName"))
    has_ended = fields.text(pod, "status", "phase") in {"Succeeded", "Failed"}
    is_terminating = bool(fields.text(pod, "metadata", "deletionTimestamp"))
    return is_scheduled and not has_ended and not is_terminating


def _mount_point_pattern(pod: Object, claim: Object) -> re.Pattern[str]:
    """Return the pattern for the end of the path at which the kubelet mounts a claim's volume for a pod."""
    uid = re.escape(pod["metadata"]["uid"])
    volume = re.escape(claim["spec"]["volumeName"])

    with_csi = f"csi/{volume}/mount"
    with_other_plugin = f"(?!csi/)[^/]+/{volume}"
    return re.compile(rf"/pods/{uid}/volumes/kubernetes\.io~({with_csi}|{with_other_plugin})\Z")


def _mount_table(node: Node) -> dict[str, list[str]]:
    content = node.read("/proc/mounts") or b""
    return parse_mount_table(content.decode(errors="replace"))


def parse_mount_table(text: str) -> dict[str, list[str]]:
    """Return the options of each mount point, as in ``{"/mnt/data": ["rw", "noatime"]}``.

    The text has the format of fstab(5), which escapes white space in octal.
    """
    table = {}
    for line in _MOUNT_LINE.finditer(text):
        escaped = line["mount_point"].rstrip("/") or "/"
        mount_point = _OCTAL_ESCAPE.sub(lambda escape: chr(int(escape["code"], 8)), escaped)
        table[mount_point] = line["options"].split(",")

    return table


def build_mount_pod(claim: Object, preferred_node: str) -> Object:
    """Return a pod that only keeps a claim mounted. It meets the Pod Security Standard "restricted".

    It has no ``fsGroup``, which would change the files' owners. It names the claim as its controller, so that a restore
    does not recreate it if a backup of the objects has caught it.

    Only the container's mount is read-only. A restore writes through the kubelet's mount on the node.
    """
    namespace, name = claim_key(claim)
    owner = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "name": name, "uid": claim["metadata"]["uid"]}

    container = {
        "name": "pause",
        "image": _IMAGE,
        "volumeMounts": [{"name": "data", "mountPath": "/data", "readOnly": True}],
        # The limit also throttles the container's start, and the volume is not released before that ends.
        "resources": {"requests": {"cpu": "10m"}, "limits": {"cpu": "100m", "memory": "32Mi"}},
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }

    preferences = []
    if preferred_node:
        term = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [preferred_node]}]}
        preferences.append({"weight": 100, "preference": term})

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
            "activeDeadlineSeconds": _ABANDONED_SECONDS,
            "automountServiceAccountToken": False,
            "securityContext": {"runAsNonRoot": True, "runAsUser": 65535, "seccompProfile": {"type": "RuntimeDefault"}},
        },
    }
