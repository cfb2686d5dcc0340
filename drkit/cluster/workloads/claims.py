"""Where the volumes of claims are, and which pods use them.

These are pure functions of Kubernetes objects. A *claim* is a PersistentVolumeClaim, and a *volume* is its
PersistentVolume. A *local* volume is a directory of a node. A *network* volume, such as NFS, may outlive the nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.views.nodes import HOSTNAME_LABEL, hostnames_in
from drkit.cluster.views.postgres import CLUSTER_LABEL, ROLE_LABEL
from drkit.common.errors import SourceFailed
from drkit.common.values import Ref

PREVIOUS_FILES_LABEL = "drkit.dev/previous-files"
"""Marks a PersistentVolume whose claim an undo has replaced, and whose files it has kept."""
CLAIMS = "/api/v1/persistentvolumeclaims"
VOLUMES = "/api/v1/persistentvolumes"
HOST_PATH_PREFIX = "hostpath_"
"""A ``hostPath`` is named like a claim, with this in front. No claim has an underscore in its name."""


@dataclass(frozen=True, kw_only=True)
class HostDirectory:
    """A directory of a node that pods mount as a ``hostPath``, without a claim."""

    node: str
    path: str
    is_pinned: bool
    """Whether its pods can run only on this node."""

    def __str__(self) -> str:
        return f"{self.node}:{self.path}"


@dataclass(frozen=True)
class VolumePath:
    """The location of a local volume. A volume is *pinned* to the nodes that its node affinity names.

    Attributes:
        node: the node's hostname label. It is empty unless the volume is pinned to exactly one node.
        path: the absolute path of the directory.
    """

    node: str
    path: str


@dataclass(frozen=True, kw_only=True)
class NetworkVolume:
    """A bound PersistentVolume that is not a directory of one node, as the topology records it.

    Attributes:
        claim: ``NAMESPACE/NAME``.
        driver: the CSI driver; empty for a built-in type such as NFS.
        handle: the volume's id in its storage system.
        dynamic: a provisioner created it, and can create a replacement.
        cnpg: the CloudNativePG cluster (``NAMESPACE/NAME``) that it belongs to, if any.
        has_primary: it belongs to that cluster's primary, all of whose volumes are such network volumes.
        nfs_server: the address or name of its NFS server, which has it at ``nfs_path``.
        nfs_node: the node that is this server; empty if none is.
    """

    name: str
    claim: str
    driver: str = ""
    handle: str = ""
    dynamic: bool = True
    cnpg: str = ""
    has_primary: bool = False
    storage_class: str = ""
    nfs_server: str = ""
    nfs_path: str = ""
    nfs_node: str = ""


def claim_key(claim: Object) -> Ref:
    """Return a claim's namespace and name."""
    return Ref(claim["metadata"].get("namespace", ""), claim["metadata"]["name"])


def pod_claims(pod: Object) -> dict[str, str]:
    """Map the names of a pod's volumes to those of their claims, as in ``{"data": "data-db-0"}``."""
    claims = {}
    for volume in fields.items(pod, "spec", "volumes"):
        if claim_name := fields.text(volume, "persistentVolumeClaim", "claimName"):
            claims[volume.get("name", claim_name)] = claim_name
        elif "ephemeral" in volume:  # Kubernetes creates a claim with this name
            claims[volume["name"]] = f"{fields.name(pod)}-{volume['name']}"

    return claims


def host_path_volumes(pod: Object, directory: str) -> set[str]:
    """Return the names of a pod's ``hostPath`` volumes through which it mounts a directory, or a part of it."""
    paths = {
        volume["name"]: fields.text(volume, "hostPath", "path")
        for volume in fields.items(pod, "spec", "volumes")
        if "hostPath" in volume
    }

    names = set()
    for container in (*fields.items(pod, "spec", "containers"), *fields.items(pod, "spec", "initContainers")):
        for mount in fields.items(container, "volumeMounts"):
            if mount["name"] in paths and mounted_host_path(paths[mount["name"]], mount).is_relative_to(directory):
                names.add(mount["name"])

    return names


def mounted_host_path(path: str, mount: Object) -> PurePosixPath:
    """Return what a container gets of its node, from the path of a ``hostPath`` and an entry of ``volumeMounts``."""
    return PurePosixPath("/", path.lstrip("/"), fields.text(mount, "subPath"))


def locate_volume(claim: Ref, claims: Mapping[Ref, Object], volumes: Mapping[str, Object]) -> VolumePath | None:
    """Return the node and path of a claim's local volume, or None for a volume that the kubelet mounts.

    Raises:
        SourceFailed: the claim is missing or unbound, or its volume is a raw block device or has an invalid path.
    """
    volume = _bound_volume(claim, claims, volumes)
    spec = volume.get("spec") or {}
    if spec.get("volumeMode") == "Block":
        raise SourceFailed(
            f"the volume of {claim} is a raw block device, which has no files",
            "dump it with the application's own tool under `command_sources`",
        )

    path = local_path(volume)
    if not path:
        return None

    segments = set(path.strip("/").split("/"))
    if not path.startswith("/") or segments & {"", ".", ".."}:
        raise SourceFailed(f"the volume of {claim} has the invalid path {path!r}")

    hostnames = affinity_hostnames(spec)
    node = hostnames[0] if len(hostnames) == 1 else ""
    return VolumePath(node, path)


def local_path(volume: Object) -> str:
    """Return the directory that a PersistentVolume names on its node; empty for a volume that the kubelet mounts."""
    spec = fields.mapping(volume, "spec")
    path = fields.text(spec, "local", "path") or fields.text(spec, "hostPath", "path")

    # The type "local" can also name a disk, whose file system the kubelet mounts.
    is_disk = "local" in spec and path.startswith("/dev/") and not path.startswith("/dev/shm/")  # noqa: S108
    if is_disk:
        return ""
    return path.rstrip("/") or path


def _bound_volume(claim: Ref, claims: Mapping[Ref, Object], volumes: Mapping[str, Object]) -> Object:
    if claim not in claims:
        raise SourceFailed(f"claim {claim} not found", "list the claims: kubectl get pvc -A")

    volume = volumes.get(fields.text(claims[claim], "spec", "volumeName"))
    if volume is None:
        raise SourceFailed(f"the claim {claim} has no volume yet", "start a pod that mounts the claim")

    if not is_bound(claims[claim], volume):
        raise SourceFailed(
            f"the claim {claim} names the volume {volume['metadata']['name']}, which is not bound to it",
            f"inspect the claim: kubectl describe pvc -n {claim.namespace} {claim.name}",
        )
    return volume


def is_bound(claim: Object, volume: Object) -> bool:
    """Return whether the volume's ``claimRef`` names the claim.

    The claim's own ``volumeName`` proves nothing, because its author can name the volume of any other namespace.
    """
    owner = fields.mapping(volume, "spec", "claimRef")
    if (owner.get("namespace"), owner.get("name")) != claim_key(claim):
        return False

    # A volume that an administrator has reserved for the claim has no uid yet.
    return not owner.get("uid") or bool(owner["uid"] == claim["metadata"].get("uid"))


def affinity_hostnames(spec: Mapping[str, Any]) -> list[str]:
    """Return the hostname labels that the spec of a PersistentVolume is pinned to. ``node_names`` has their nodes."""
    return hostnames_in(fields.items(spec, "nodeAffinity", "required", "nodeSelectorTerms"))


def node_names(nodes: Iterable[Object]) -> dict[str, str]:
    """Map hostname labels to node names. The two can differ with a cloud provider.

    A kubelet may change its label but not its name, and would get the volumes of the node whose label it copies. So a
    label that several nodes have belongs to the node with that name, or else to none.
    """
    claimants: dict[str, list[str]] = {}
    for node in nodes:
        name = fields.name(node)
        claimants.setdefault(fields.labels(node).get(HOSTNAME_LABEL, name), []).append(name)

    names = {}
    for hostname, candidates in claimants.items():
        if hostname in candidates:
            names[hostname] = hostname
        elif len(candidates) == 1:
            names[hostname] = candidates[0]

    return names


def find_network_volumes(volumes: Iterable[Object], claims: Iterable[Object]) -> Iterator[NetworkVolume]:
    """Yield the bound volumes that may outlive the nodes: all except those of the types ``local`` and ``hostPath``."""
    volumes_by_name = {fields.name(volume): volume for volume in volumes}

    on_network: list[tuple[Object, Object]] = []
    partly_on_nodes = set()
    for claim in claims:
        volume = volumes_by_name.get(fields.text(claim, "spec", "volumeName"))
        if volume is None or not is_bound(claim, volume):
            continue

        if "local" not in volume["spec"] and "hostPath" not in volume["spec"]:
            on_network.append((claim, volume))
        elif _is_of_primary(claim):
            partly_on_nodes.add(_postgres_cluster(claim))

    for claim, volume in on_network:
        nfs_server, nfs_path = _nfs_location(volume["spec"])
        yield NetworkVolume(
            name=fields.name(volume),
            claim=str(claim_key(claim)),
            driver=fields.text(volume, "spec", "csi", "driver"),
            handle=fields.text(volume, "spec", "csi", "volumeHandle") or fields.name(volume),
            dynamic="pv.kubernetes.io/provisioned-by" in fields.mapping(volume, "metadata", "annotations"),
            cnpg=_postgres_cluster(claim),
            has_primary=_is_of_primary(claim) and _postgres_cluster(claim) not in partly_on_nodes,
            storage_class=fields.text(volume, "spec", "storageClassName"),
            nfs_server=nfs_server,
            nfs_path=nfs_path,
        )


def _nfs_location(spec: Object) -> tuple[str, str]:
    """Return the server and the path of an NFS volume, built in or of csi-driver-nfs. Both are empty for any other."""
    attributes = {key.lower(): value for key, value in fields.strings(spec, "csi", "volumeAttributes").items()}
    if "server" in attributes and "share" in attributes:
        path = PurePosixPath("/", attributes["share"], attributes.get("subdir", "").lstrip("/"))
        return attributes["server"], str(path)

    return fields.text(spec, "nfs", "server"), fields.text(spec, "nfs", "path")


def _postgres_cluster(claim: Object) -> str:
    name = fields.labels(claim).get(CLUSTER_LABEL)
    return f"{fields.namespace(claim)}/{name}" if name else ""


def _is_of_primary(claim: Object) -> bool:
    return bool(_postgres_cluster(claim)) and fields.labels(claim).get(ROLE_LABEL) == "primary"


HETZNER_DRIVER = "csi.hetzner.cloud"
