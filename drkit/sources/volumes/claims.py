"""Select the claims to back up, find their files on the nodes, and list the volumes that no backup covers.

A local volume names its directory. The kubelet mounts any other at ``ROOT/pods/POD-UID/volumes/PLUGIN/PV-NAME``, with
``/mount`` appended for CSI (Kubernetes: pkg/kubelet/kubelet_getters.go, pkg/volume/csi/csi_mounter.go). The path is
taken from the node's mount table: ``ROOT`` is configurable, and the directory is empty before the volume is mounted.
"""

from __future__ import annotations

import logging
import re
import secrets
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import DRKIT_LABELS, KubeApi, Object, list_if_served, rbac_hint
from drkit.cluster.nodes import inventory
from drkit.cluster.nodes.base import Node
from drkit.cluster.views.postgres import CLUSTER_LABEL
from drkit.common import process
from drkit.common.errors import KubeRefused, NodeUnreachable, SourceFailed
from drkit.common.values import Ref
from drkit.common.waiting import poll
from drkit.config.volume_section import VolumeSelector
from drkit.vault.points.descriptor import UncoveredVolume

CLAIMS = "/api/v1/persistentvolumeclaims"
VOLUMES = "/api/v1/persistentvolumes"
HOSTNAME_LABEL = "kubernetes.io/hostname"


_IMAGE = "docker.io/rancher/mirrored-pause:3.6"
"""The sandbox image of k3s."""
_LABELS = {**DRKIT_LABELS, "app.kubernetes.io/component": "volume-mount"}
_MOUNT_SECONDS = 600.0
"""Includes the time for a storage driver to start in a new cluster."""
_POLL_SECONDS = 1.0
_ABANDONED_SECONDS = 30 * 86400
"""No transfer takes this long. The next backup removes the pod of a killed one earlier."""
_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class VolumePath:
    """The location of a volume: a node's hostname label (empty if it names no single node) and an absolute path."""

    node: str
    path: str


def select_claims(entries: Iterable[VolumeSelector], claims: Iterable[Object]) -> dict[Ref, list[VolumeSelector]]:
    """Return the entries of ``volumes`` that select each claim. A missing one counts unless it is optional."""
    existing = list(claims)
    selected: dict[Ref, list[VolumeSelector]] = {}
    for entry in entries:
        for claim in _matching_claims(entry, existing):
            selected.setdefault(claim, []).append(entry)
    return dict(sorted(selected.items()))


def _matching_claims(entry: VolumeSelector, claims: Sequence[Object]) -> list[Ref]:
    if entry.claim is not None:
        named = Ref.parse(entry.claim)
        return [] if entry.optional and named not in map(claim_key, claims) else [named]
    return [
        claim_key(claim)
        for claim in claims
        if claim_key(claim).namespace == entry.namespace and entry.labels.items() <= fields.labels(claim).items()
    ]


def claim_key(claim: Object) -> Ref:
    """Return a claim's namespace and name."""
    return Ref(claim["metadata"].get("namespace", ""), claim["metadata"]["name"])


def locate_volume(claim: Ref, claims: Mapping[Ref, Object], volumes: Mapping[str, Object]) -> VolumePath | None:
    """Return the node and path of a claim's local volume, or None for a volume that the kubelet mounts.

    Raises:
        SourceFailed: the claim is missing or unbound, or its volume is a block device.
    """
    label = str(claim)
    if claim not in claims:
        raise SourceFailed(f"claim {label} not found", "list the claims: kubectl get pvc -A")
    volume = volumes.get(fields.text(claims[claim], "spec", "volumeName"))
    if volume is None:
        raise SourceFailed(f"the claim {label} has no volume yet", "start a pod that mounts the claim")
    if not is_bound(claims[claim], volume):
        raise SourceFailed(
            f"the claim {label} names the volume {volume['metadata']['name']}, which is not bound to it",
            f"inspect the claim: kubectl describe pvc -n {claim.namespace} {claim.name}",
        )
    spec = volume.get("spec") or {}
    path = str((spec.get("local") or spec.get("hostPath") or {}).get("path") or "")
    hosts = affinity_hosts(spec)
    if spec.get("volumeMode") == "Block":
        raise SourceFailed(
            f"the volume of {label} is a raw block device, which has no files",
            "remove it from `volumes`, and dump it with the application's own tool under `command_sources`",
        )
    if not path or ("local" in spec and path.startswith("/dev/") and not path.startswith("/dev/shm/")):  # noqa: S108
        return None
    if not path.startswith("/") or path == "/" or {"", ".", ".."} & set(path.strip("/").split("/")):
        raise SourceFailed(f"the volume of {label} has the invalid path {path!r}")
    return VolumePath(hosts[0] if len(hosts) == 1 else "", path.rstrip("/"))


def is_bound(claim: Object, volume: Object) -> bool:
    """Return whether the volume's ``claimRef`` names the claim. The claim's author can set any ``volumeName``."""
    owner = fields.mapping(volume, "spec", "claimRef")
    if (owner.get("namespace"), owner.get("name")) != claim_key(claim):
        return False
    # A volume that an administrator has reserved for the claim has no uid yet.
    return not owner.get("uid") or bool(owner["uid"] == claim["metadata"].get("uid"))


def affinity_hosts(spec: Mapping[str, Any]) -> list[str]:
    """Return the hostname labels that the spec of a PersistentVolume is pinned to."""
    return [
        str(value)
        for term in fields.items(spec, "nodeAffinity", "required", "nodeSelectorTerms")
        for expression in term.get("matchExpressions") or []
        if expression.get("key") == HOSTNAME_LABEL and expression.get("operator") == "In"
        for value in expression.get("values") or []
    ]


def node_names(nodes: Iterable[Object]) -> dict[str, str]:
    """Map hostname labels to node names. The two can differ with a cloud provider."""
    return {fields.labels(node).get(HOSTNAME_LABEL, ""): node["metadata"]["name"] for node in nodes}


def find_uncovered_volumes(
    volumes: Iterable[Object],
    claims: Iterable[Object],
    pods: Iterable[Object],
    stateful_sets: Iterable[Object],
    covered: Collection[Ref] | None,
    backed_up: Collection[Ref] = (),
) -> list[UncoveredVolume]:
    """Return the bound claims that no source covers, and the volumes that outlived their claim.

    Args:
        stateful_sets: needed because a scaled-down StatefulSet keeps claims that no pod mounts.
        covered: the PostgreSQL clusters that are backed up, or ``None`` for all.
        backed_up: the claims whose files are backed up.
    """
    users = _users_by_claim(pods)
    templates = [_claim_prefixes(stateful_set) for stateful_set in stateful_sets]
    result = []
    existing = set()
    for claim in claims:
        spec = claim.get("spec") or {}
        key = claim_key(claim)
        existing.add(key)
        label = fields.labels(claim).get(CLUSTER_LABEL)
        if (label and (covered is None or Ref(key.namespace, label) in covered)) or not spec.get("volumeName"):
            continue
        if key in backed_up:
            continue
        used_by = users.get(key) or {
            owner for owner, namespace, prefixes in templates if _matches_template(key, namespace, prefixes)
        }
        result.append(_build_volume(key, claim, spec, used_by))
    released = [volume for volume in volumes if fields.text(volume, "status", "phase") == "Released"]
    orphaned = [(claimed, volume) for volume in released if (claimed := _claim_ref(volume)) and claimed not in existing]
    result += [_build_volume(claimed, volume, volume["spec"], ()) for claimed, volume in orphaned]
    return sorted(result)


def _build_volume(key: Ref, obj: Object, spec: Mapping[str, Any], used_by: Iterable[str]) -> UncoveredVolume:
    capacity = fields.mapping(obj, "status", "capacity") or spec.get("capacity")
    size = capacity or fields.mapping(spec, "resources", "requests")
    return UncoveredVolume(
        *key, str(size.get("storage", "")), str(spec.get("storageClassName") or ""), tuple(sorted(used_by))
    )


def _claim_ref(volume: Object) -> Ref | None:
    claim = volume["spec"].get("claimRef")
    return Ref(claim.get("namespace", ""), claim["name"]) if claim else None


def _users_by_claim(pods: Iterable[Object]) -> dict[Ref, set[str]]:
    """Return the controllers, or standalone pods, that mount each claim."""
    users: dict[Ref, set[str]] = {}
    for pod in pods:
        namespace, name = claim_key(pod)
        owner = next((ref for ref in pod["metadata"].get("ownerReferences") or [] if ref.get("controller")), None)
        user = f"{owner['kind']}/{owner['name']}" if owner else f"Pod/{name}"
        for claim in pod_claims(pod).values():
            users.setdefault(Ref(namespace, claim), set()).add(user)
    return users


def pod_claims(pod: Object) -> dict[str, str]:
    """Return the claim name for each of a pod's volumes that has one."""
    claims = {}
    for volume in fields.items(pod, "spec", "volumes"):
        if name := fields.text(volume, "persistentVolumeClaim", "claimName"):
            claims[volume.get("name", name)] = name
        elif "ephemeral" in volume:
            claims[volume["name"]] = f"{fields.name(pod)}-{volume['name']}"
    return claims


@dataclass(frozen=True, kw_only=True)
class NetworkVolume:
    """A bound PersistentVolume that is not a directory of one node, as the topology records it.

    Attributes:
        claim: ``NAMESPACE/NAME``.
        driver: the CSI driver; empty for a built-in type such as NFS.
        handle: the volume's id in its storage system.
        dynamic: a provisioner created it, and can create a replacement.
        cnpg: the CloudNativePG cluster (``NAMESPACE/NAME``) that it belongs to, if any.
    """

    name: str
    claim: str
    driver: str = ""
    handle: str = ""
    dynamic: bool = True
    cnpg: str = ""


def find_network_volumes(volumes: Iterable[Object], claims: Iterable[Object]) -> Iterator[NetworkVolume]:
    """Yield the volumes in use that may outlive the nodes."""
    by_name = {fields.name(volume): volume for volume in volumes}
    for claim in claims:
        volume = by_name.get(fields.text(claim, "spec", "volumeName"))
        if volume is None or not is_bound(claim, volume) or volume["spec"].keys() & {"local", "hostPath"}:
            continue
        cluster = fields.labels(claim).get(CLUSTER_LABEL)
        yield NetworkVolume(
            name=fields.name(volume),
            claim=str(claim_key(claim)),
            driver=fields.text(volume, "spec", "csi", "driver"),
            handle=fields.text(volume, "spec", "csi", "volumeHandle") or fields.name(volume),
            dynamic="pv.kubernetes.io/provisioned-by" in fields.mapping(volume, "metadata", "annotations"),
            cnpg=f"{fields.namespace(claim)}/{cluster}" if cluster else "",
        )


def _claim_prefixes(stateful_set: Object) -> tuple[str, str, tuple[str, ...]]:
    """Return a StatefulSet's display name, its namespace, and the name prefixes of its claims."""
    namespace, name = claim_key(stateful_set)
    templates = fields.items(stateful_set, "spec", "volumeClaimTemplates")
    return f"StatefulSet/{name}", namespace, tuple(f"{item['metadata']['name']}-{name}-" for item in templates)


def _matches_template(claim: Ref, namespace: str, prefixes: tuple[str, ...]) -> bool:
    return claim.namespace == namespace and any(
        claim.name.startswith(prefix) and claim.name.removeprefix(prefix).isdecimal() for prefix in prefixes
    )


@dataclass(frozen=True, kw_only=True)
class VolumeDirectory:
    """The files of a claim on a node."""

    node: Node
    path: str
    is_mount: bool = False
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
        """Return the claim and the result of ``locate_volume``."""
        claims = {claim_key(item): item for item in list_if_served(self.api, CLAIMS)}
        volumes = {fields.name(item): item for item in list_if_served(self.api, VOLUMES)}
        location = locate_volume(self.claim, claims, volumes)
        return claims[self.claim], location

    def node_name(self, fallback: str = "") -> str:
        """Return the node that has the volume, or ``fallback`` if a pod has to mount it first.

        Raises:
            SourceFailed: see ``locate_volume``; or the node of a hostPath volume is ambiguous.
        """
        location = self.read()[1]
        names = node_names(inventory.list_nodes(self.api))
        if location is not None and location.node:
            return names.get(location.node, location.node)
        in_use = sorted({pod["spec"]["nodeName"] for pod in self.workload_pods()})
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
            yield VolumeDirectory(node=self._node(node_name), path=location.path, is_unpinned=not location.node)
            return
        for leftover in filter(_is_mount_pod, self._pods()):
            self._delete(fields.name(leftover))
        if directory := self._find_mount(self.workload_pods(), claim, writable=writable):
            yield directory
            return
        pod = build_mount_pod(claim, node_name)
        try:
            self._create(pod)
            yield self._wait_for_mount(fields.name(pod), claim, writable=writable)
        finally:
            with process.cleaning_up():
                self._delete(fields.name(pod))

    def _pods(self) -> list[Object]:
        pods = list_if_served(self.api, self._pods_path)
        return [pod for pod in pods if self.claim.name in pod_claims(pod).values()]

    def workload_pods(self) -> list[Object]:
        """Return the user's pods that mount the claim and are on a node."""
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
            raise SourceFailed(
                f"the volume of {self} is on {name}, which is not a node of the cluster",
                "recreate its PersistentVolume with a nodeAffinity for an existing node",
            )
        return node

    def _find_mount(self, pods: list[Object], claim: Object, *, writable: bool) -> VolumeDirectory | None:
        unreachable = None
        for pod in pods:
            node = self._node(pod["spec"]["nodeName"])
            uid = re.escape(pod["metadata"]["uid"])
            volume = re.escape(claim["spec"]["volumeName"])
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
                    rbac_hint("rbac-volumes.yaml", self.claim.namespace),
                ) from error

    def _wait_for_mount(self, name: str, claim: Object, *, writable: bool) -> VolumeDirectory:
        def find_mount() -> VolumeDirectory | None:
            pods = [pod for pod in self._pods() if fields.name(pod) == name and fields.text(pod, "spec", "nodeName")]
            return self._find_mount(pods, claim, writable=writable)

        if directory := poll(find_mount, seconds=_MOUNT_SECONDS, interval=_POLL_SECONDS):
            return directory
        raise SourceFailed(
            f"the volume of {self} was not mounted within {_MOUNT_SECONDS:.0f} s",
            f"check the events: kubectl get events -n {self.claim.namespace}"
            f" --field-selector involvedObject.name={name}",
        )

    def _delete(self, name: str) -> None:
        try:
            self.api.delete(f"{self._pods_path}/{name}")
        except SourceFailed as error:
            _log.info("cannot delete pod %s, which ends at its deadline: %s", name, error.message)


def _is_mount_pod(pod: Object) -> bool:
    return _LABELS.items() <= fields.labels(pod).items()


def _mount_table(node: Node) -> dict[str, list[str]]:
    return parse_mount_table((node.read("/proc/mounts") or b"").decode(errors="replace"))


def parse_mount_table(text: str) -> dict[str, list[str]]:
    """Return the options of each mount point in a file of the format fstab(5), which escapes white space in octal."""
    rows = re.findall(r"^[ \t]*[^#\s][^ \t\n]*[ \t]+(/[^ \t\n]*)[ \t]+\S+[ \t]+(\S+)", text, re.MULTILINE)
    return {
        re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), point.rstrip("/") or "/"): options.split(",")
        for point, options in rows
    }


def build_mount_pod(claim: Object, preferred_node: str) -> Object:
    """Return a pod that only keeps a claim mounted. It meets the Pod Security Standard "restricted".

    It has no ``fsGroup``, which would change the files' owners. Its owner keeps it out of restores.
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
            "activeDeadlineSeconds": _ABANDONED_SECONDS,
            "automountServiceAccountToken": False,
            "securityContext": {"runAsNonRoot": True, "runAsUser": 65535, "seccompProfile": {"type": "RuntimeDefault"}},
        },
    }
