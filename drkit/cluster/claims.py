"""Select the claims to back up, locate their volumes, and find the volumes that no backup covers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.errors import SourceFailed

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from drkit.cluster.kube import Object
    from drkit.cluster.volumes import Claim
    from drkit.config.model import Volumes

CLAIMS, VOLUMES = "/api/v1/persistentvolumeclaims", "/api/v1/persistentvolumes"
HOST = "kubernetes.io/hostname"


@dataclass(frozen=True)
class Place:
    """The location of a volume: a node's hostname label and an absolute path."""

    node: str
    path: str


def chosen(entries: Iterable[Volumes], claims: Iterable[Object]) -> dict[Claim, tuple[str, ...]]:
    """Return the vaults for each claim that ``volumes`` selects. A claim selected by name need not exist."""
    existing = list(claims)
    vaults_by_claim: dict[Claim, tuple[str, ...]] = {}
    for entry in entries:
        for claim in _meant(entry, existing):
            vaults_by_claim[claim] = tuple(dict.fromkeys((*vaults_by_claim.get(claim, ()), *entry.vaults)))
    return dict(sorted(vaults_by_claim.items()))


def _meant(entry: Volumes, claims: Sequence[Object]) -> list[Claim]:
    if entry.claim is not None:
        namespace, _, name = entry.claim.partition("/")
        return [(namespace, name)]
    return [
        key_of(claim)
        for claim in claims
        if key_of(claim)[0] == entry.namespace
        and entry.labels.items() <= (claim["metadata"].get("labels") or {}).items()
    ]


def key_of(claim: Object) -> Claim:
    """Return a claim's namespace and name."""
    return claim["metadata"].get("namespace", ""), claim["metadata"]["name"]


def place(claim: Claim, claims: Mapping[Claim, Object], volumes: Mapping[str, Object]) -> Place:
    """Return the node and path of a claim's volume.

    Raises:
        SourceFailed: the claim is missing or unbound, or its volume is not local to one node.
    """
    label = "/".join(claim)
    if claim not in claims:
        raise SourceFailed(f"claim {label} not found", "list the claims: kubectl get pvc -A")
    volume = volumes.get((claims[claim].get("spec") or {}).get("volumeName") or "")
    if volume is None:
        raise SourceFailed(f"the claim {label} has no volume yet", "start a pod that mounts the claim")
    if not is_bound(claims[claim], volume):
        raise SourceFailed(
            f"the claim {label} names the volume {volume['metadata']['name']}, which is not bound to it",
            f"inspect the claim: kubectl describe pvc -n {claim[0]} {claim[1]}",
        )
    spec = volume.get("spec") or {}
    path = str((spec.get("local") or spec.get("hostPath") or {}).get("path") or "")
    hosts = _hosts(spec)
    if not path or len(hosts) != 1:
        raise SourceFailed(
            f"the volume of {label} is not local to one node, as local-path volumes are",
            "remove it from `volumes` and back it up with its storage system",
        )
    if not path.startswith("/") or path == "/" or {"", ".", ".."} & set(path.strip("/").split("/")):
        raise SourceFailed(f"the volume of {label} has the invalid path {path!r}")
    return Place(hosts[0], path.rstrip("/"))


def is_bound(claim: Object, volume: Object) -> bool:
    """Return whether the volume's ``claimRef`` names the claim. The claim's author can set any ``volumeName``."""
    owner = (volume.get("spec") or {}).get("claimRef") or {}
    if (owner.get("namespace"), owner.get("name")) != key_of(claim):
        return False
    # A volume that an administrator has reserved for the claim has no uid yet.
    return not owner.get("uid") or bool(owner["uid"] == claim["metadata"].get("uid"))


def _hosts(spec: Mapping[str, Any]) -> list[str]:
    required = (spec.get("nodeAffinity") or {}).get("required") or {}
    return [
        str(value)
        for term in required.get("nodeSelectorTerms") or []
        for expression in term.get("matchExpressions") or []
        if expression.get("key") == HOST and expression.get("operator") == "In"
        for value in expression.get("values") or []
    ]


def node_names(nodes: Iterable[Object]) -> dict[str, str]:
    """Map hostname labels to node names. The two can differ with a cloud provider."""
    return {(node["metadata"].get("labels") or {}).get(HOST, ""): node["metadata"]["name"] for node in nodes}
