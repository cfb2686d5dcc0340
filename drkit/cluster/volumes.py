"""Find the volumes that no backup covers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.cluster.cnpg import CLUSTER_LABEL, PostgresCluster

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from drkit.cluster.kube import Object

Claim = tuple[str, str]
"""A claim's namespace and name."""


@dataclass(frozen=True, order=True)
class Volume:
    """A volume that is not backed up. A rebuild recreates it empty."""

    namespace: str
    claim: str
    size: str
    """A Kubernetes quantity, such as ``10Gi``."""
    storage_class: str
    used_by: tuple[str, ...]
    """The workloads that mount the volume, such as ``StatefulSet/name``."""


def uncovered(
    volumes: Iterable[Object],
    claims: Iterable[Object],
    pods: Iterable[Object],
    stateful_sets: Iterable[Object],
    covered: Collection[PostgresCluster] | None,
    backed_up: Collection[Claim] = (),
) -> list[Volume]:
    """Return the bound claims that no source covers, and the volumes that outlived their claim.

    Args:
        stateful_sets: needed because a scaled-down StatefulSet keeps claims that no pod mounts.
        covered: the PostgreSQL clusters that are backed up, or ``None`` for all.
        backed_up: the claims whose files are backed up.
    """
    users = _users(pods)
    templates = [_template(stateful_set) for stateful_set in stateful_sets]
    result = []
    for claim in claims:
        spec, key = claim.get("spec") or {}, _key(claim)
        label = (claim["metadata"].get("labels") or {}).get(CLUSTER_LABEL)
        if (label and (covered is None or PostgresCluster(key[0], label) in covered)) or not spec.get("volumeName"):
            continue
        if key in backed_up:
            continue
        used_by = users.get(key) or {owner for owner, namespace, prefixes in templates if _made_by(key, namespace, prefixes)}
        result.append(_volume(key, claim, spec, used_by))
    existing = {(volume.namespace, volume.claim) for volume in result} | {_key(claim) for claim in claims}
    released = [volume for volume in volumes if (volume.get("status") or {}).get("phase") == "Released"]
    orphaned = [(claimed, volume) for volume in released if (claimed := _claimed(volume)) and claimed not in existing]
    result += [_volume(claimed, volume, volume["spec"], ()) for claimed, volume in orphaned]
    return sorted(result)


def _key(thing: Object) -> Claim:
    return thing["metadata"].get("namespace", ""), thing["metadata"]["name"]


def _volume(key: Claim, thing: Object, spec: Mapping[str, Any], used_by: Iterable[str]) -> Volume:
    capacity = (thing.get("status") or {}).get("capacity") or spec.get("capacity")
    size = capacity or ((spec.get("resources") or {}).get("requests") or {})
    return Volume(*key, str(size.get("storage", "")), str(spec.get("storageClassName") or ""), tuple(sorted(used_by)))


def _claimed(volume: Object) -> Claim | None:
    claim = volume["spec"].get("claimRef")
    return (claim.get("namespace", ""), claim["name"]) if claim else None


def _users(pods: Iterable[Object]) -> dict[Claim, set[str]]:
    """Return the controllers, or standalone pods, that mount each claim."""
    users: dict[Claim, set[str]] = {}
    for pod in pods:
        namespace, name = _key(pod)
        owner = next((ref for ref in pod["metadata"].get("ownerReferences") or [] if ref.get("controller")), None)
        user = f"{owner['kind']}/{owner['name']}" if owner else f"Pod/{name}"
        for volume in (pod.get("spec") or {}).get("volumes") or []:
            claim = volume.get("persistentVolumeClaim")
            mounted = claim["claimName"] if claim else f"{name}-{volume['name']}" if "ephemeral" in volume else None
            if mounted:
                users.setdefault((namespace, mounted), set()).add(user)
    return users


def _template(stateful_set: Object) -> tuple[str, str, tuple[str, ...]]:
    """Return a StatefulSet's display name, its namespace, and the name prefixes of its claims."""
    namespace, name = _key(stateful_set)
    templates = (stateful_set.get("spec") or {}).get("volumeClaimTemplates") or []
    return f"StatefulSet/{name}", namespace, tuple(f"{item['metadata']['name']}-{name}-" for item in templates)


def _made_by(claim: Claim, namespace: str, beginnings: tuple[str, ...]) -> bool:
    return claim[0] == namespace and any(
        claim[1].startswith(prefix) and claim[1].removeprefix(prefix).isdecimal() for prefix in beginnings
    )


def shown(volume: Mapping[str, Any]) -> str:
    """Format a volume entry of a descriptor for display."""
    details = ", ".join(part for part in (volume["size"], volume["storage_class"], *volume["used_by"]) if part)
    return f"{volume['namespace']}/{volume['claim']} ({details})"
