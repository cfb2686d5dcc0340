"""What belongs to a Cluster whose volumes are lost, and how it goes without what is needed going with it. Pure.

Kubernetes collects what an object owns when that is deleted (https://kubernetes.io/docs/concepts/architecture/
garbage-collection/): a Cluster owns its secrets, the applications' password among them. They are disowned first,
and keep a note of their owner: the new Cluster gets them back (``drkit.restore.objects.owners``).
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.cluster.cnpg import CLUSTER_LABEL, PostgresCluster
from drkit.cluster.kube import Resource
from drkit.restore.cnpg.remade import RESTORE, Remade
from drkit.restore.objects.owners import FORMER_OWNERS
from drkit.restore.operations import Operation

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from drkit.cluster.kube import Object
    from drkit.cluster.volumes import Claim


def _resource(plural: str, kind: str, *, namespaced: bool = True) -> Resource:
    return Resource("", "v1", plural, kind, namespaced, frozenset())


SECRETS = _resource("secrets", "Secret")
PODS = _resource("pods", "Pod")
CLAIMS = _resource("persistentvolumeclaims", "PersistentVolumeClaim")
VOLUMES = _resource("persistentvolumes", "PersistentVolume", namespaced=False)
CONFIG_MAPS = _resource("configmaps", "ConfigMap")
CLUSTERS = Resource("postgresql.cnpg.io", "v1", "clusters", "Cluster", namespaced=True, verbs=frozenset())
_ROLE = "cnpg.io/podRole"
_GENERATED = ("-app", "-superuser", "-ca", "-server", "-replication", "-pooler")


@dataclass(frozen=True)
class Belongings:
    """The objects that belong to a CloudNativePG Cluster."""

    secrets: Sequence[Object]
    pods: Sequence[Object]
    claims: Sequence[Object]
    volumes: Sequence[Object]


def note_path(cluster: PostgresCluster) -> str:
    """Return the API path of the ConfigMap that records a Cluster's replacement."""
    return CONFIG_MAPS.object_path(cluster.namespace, f"drkit-recreated-{cluster.name}")


def note(cluster: PostgresCluster, remade: Remade, restore: str, volumes: Iterable[str] = ()) -> Object:
    """Return the ConfigMap that records a Cluster's replacement and the volumes to delete.

    The volumes could not be identified once their claims are deleted.
    """
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {
            "name": f"drkit-recreated-{cluster.name}",
            "namespace": cluster.namespace,
            "annotations": {RESTORE: restore},
        },
        "data": {
            "cluster": json.dumps(remade.cluster),
            "database": remade.database,
            "owner": remade.owner,
            "warnings": json.dumps(remade.warnings),
            "volumes": json.dumps(sorted(volumes)),
        },
    }


def noted(found: Object, restore: str) -> Remade | None:
    """Return the recorded replacement, or None if another restore wrote the record."""
    if not is_of(found, restore):
        return None
    data = found["data"]
    return Remade(json.loads(data["cluster"]), data["database"], data["owner"], tuple(json.loads(data["warnings"])))


def noted_volumes(found: Object | None, restore: str) -> frozenset[str]:
    """Return the names of the volumes that this restore recorded for deletion."""
    if found is None or not is_of(found, restore):
        return frozenset()
    return frozenset(json.loads(found["data"]["volumes"]))


def is_of(obj: Object, restore: str) -> bool:
    """Return whether the given restore created the object."""
    return bool((obj["metadata"].get("annotations") or {}).get(RESTORE) == restore)


def belongings(
    cluster: PostgresCluster,
    found: Object | None,
    secrets: Iterable[Object],
    pods: Iterable[Object],
    claims: Iterable[Object],
    volumes: Iterable[Object],
    known: frozenset[str] = frozenset(),
) -> Belongings:
    """Select the objects that belong to a cluster.

    Args:
        existing: the Cluster object, or None if it is already deleted.
        secrets: all Secrets of the cluster's namespace; likewise ``pods`` and ``claims``.
        volumes: all PersistentVolumes.
        volume_names: volumes that belong to the cluster even if their claims are already deleted.
    """
    names = {f"{cluster.name}{suffix}" for suffix in _GENERATED} | set(_named((found or {}).get("spec")))
    own_claims = [claim for claim in claims if _is_labelled(claim, cluster) or _owned(claim, cluster)]
    keys = {(cluster.namespace, claim["metadata"]["name"]) for claim in own_claims}
    return Belongings(
        [secret for secret in secrets if secret["metadata"]["name"] in names or _owned(secret, cluster)],
        [pod for pod in pods if (_is_labelled(pod, cluster) and not _is_pooler(pod)) or _owned(pod, cluster)],
        own_claims,
        [volume for volume in volumes if _claim(volume) in keys or volume["metadata"]["name"] in known],
    )


def claims(cluster: PostgresCluster, found: Iterable[Object]) -> set[Claim]:
    """Return the namespace and name of each claim that belongs to the cluster."""
    return {
        (cluster.namespace, claim["metadata"]["name"])
        for claim in found
        if claim["metadata"].get("namespace") == cluster.namespace
        and (_is_labelled(claim, cluster) or _owned(claim, cluster))
    }


def _is_labelled(obj: Object, cluster: PostgresCluster) -> bool:
    return bool((obj["metadata"].get("labels") or {}).get(CLUSTER_LABEL) == cluster.name)


def _is_pooler(pod: Object) -> bool:
    return bool((pod["metadata"].get("labels") or {}).get(_ROLE) == "pooler")


def _is_owner(reference: Mapping[str, Any], cluster: PostgresCluster) -> bool:
    # Compare names, because the Cluster with this uid may be deleted. An owner is always in the same namespace.
    group = str(reference.get("apiVersion", "")).partition("/")[0]
    return (group, reference.get("kind"), reference.get("name")) == (CLUSTERS.group, CLUSTERS.kind, cluster.name)


def _owned(obj: Object, cluster: PostgresCluster) -> bool:
    return any(_is_owner(reference, cluster) for reference in obj["metadata"].get("ownerReferences") or [])


def _named(value: Any) -> Iterator[str]:
    """Yield possible Secret names: ``…Secret: x``, ``…secret: {name: x}``, ``…: {name: x, key: y}``."""
    if isinstance(value, list):
        for item in value:
            yield from _named(item)
    if not isinstance(value, dict):
        return
    for key, item in value.items():
        if str(key).lower().endswith("secret"):
            yield from (str(name) for name in (item, item.get("name") if isinstance(item, dict) else None) if name)
        if isinstance(item, dict) and {"name", "key"} <= item.keys():
            yield str(item["name"])
        yield from _named(item)


def _claim(volume: Object) -> Claim:
    reference = (volume.get("spec") or {}).get("claimRef") or {}
    return str(reference.get("namespace", "")), str(reference.get("name", ""))


def operations(
    cluster: PostgresCluster, found: Object | None, there: Belongings, remade: Remade, restore: str
) -> list[Operation]:
    """Return the requests that remove a cluster, ordered so that an interruption loses nothing needed later.

    Args:
        existing: the Cluster object, or None if it is already deleted.
    """
    volumes = [volume["metadata"]["name"] for volume in there.volumes]
    record = note(cluster, remade, restore, volumes)
    return [
        *_disowned(cluster, there.secrets),
        Operation("apply", note_path(cluster), f"ConfigMap for {cluster}", record),
        *([] if found is None else _gone(CLUSTERS, found)),
        *(operation for pod in there.pods for operation in _gone(PODS, pod)),
        *(operation for volume in there.volumes for operation in _gone(VOLUMES, volume)),
        *(operation for claim in there.claims for operation in _gone(CLAIMS, claim)),
    ]


def _disowned(cluster: PostgresCluster, secrets: Iterable[Object]) -> Iterator[Operation]:
    for secret in secrets:
        owners = secret["metadata"].get("ownerReferences") or []
        others = [owner for owner in owners if not _is_owner(owner, cluster)]
        if others != owners:
            former = json.dumps([owner for owner in owners if owner not in others])
            patch = {"metadata": {"ownerReferences": others or None, "annotations": {FORMER_OWNERS: former}}}
            yield Operation("patch", SECRETS.object_path(*_key(secret)), f"Secret {'/'.join(_key(secret))}", patch)


def _gone(kind: Resource, obj: Object) -> Iterator[Operation]:
    namespace, name = _key(obj)
    path, description = kind.object_path(namespace, name), f"{kind.kind} {namespace}/{name}".replace(" /", " ")
    uid = str(obj["metadata"].get("uid", ""))
    yield Operation("delete", path, description, uid=uid)
    if obj["metadata"].get("finalizers"):
        # Finalizers would wait for controllers that are not running, or for a node that no longer exists.
        yield Operation("patch", path, description, {"metadata": {"finalizers": None}}, uid)


def _key(obj: Object) -> tuple[str, str]:
    return obj["metadata"].get("namespace", ""), obj["metadata"]["name"]
