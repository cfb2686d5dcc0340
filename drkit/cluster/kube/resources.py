"""The kinds of object that a restore handles by name, and the paths of their objects."""

from __future__ import annotations

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.views.base import api_resource


def _resource(group: str, version: str, plural: str, kind: str, *, namespaced: bool = True) -> Resource:
    return Resource(group, version, plural, kind, namespaced=namespaced, verbs=frozenset())


CLAIMS = _resource("", "v1", "persistentvolumeclaims", "PersistentVolumeClaim")
VOLUMES = _resource("", "v1", "persistentvolumes", "PersistentVolume", namespaced=False)
NODES = _resource("", "v1", "nodes", "Node", namespaced=False)
PODS = _resource("", "v1", "pods", "Pod")
SECRETS = _resource("", "v1", "secrets", "Secret")
CONFIG_MAPS = _resource("", "v1", "configmaps", "ConfigMap")
LEASES = _resource("coordination.k8s.io", "v1", "leases", "Lease")
ATTACHMENTS = _resource("storage.k8s.io", "v1", "volumeattachments", "VolumeAttachment", namespaced=False)
CSI_NODES = _resource("storage.k8s.io", "v1", "csinodes", "CSINode", namespaced=False)
CLUSTERS = _resource("postgresql.cnpg.io", "v1", "clusters", "Cluster")
POOLERS = _resource("postgresql.cnpg.io", "v1", "poolers", "Pooler")
STATEFUL_SETS = _resource("apps", "v1", "statefulsets", "StatefulSet")


WORKLOADS = (
    _resource("apps", "v1", "deployments", "Deployment"),
    _resource("apps", "v1", "replicasets", "ReplicaSet"),
    STATEFUL_SETS,
    _resource("apps", "v1", "daemonsets", "DaemonSet"),
    _resource("batch", "v1", "cronjobs", "CronJob"),
    _resource("batch", "v1", "jobs", "Job"),
)


def describe_object(kind: Resource, obj: Object) -> str:
    """Return a name for messages, such as ``Deployment shop/web``."""
    return f"{kind.kind} {fields.qualified_name(obj)}"


def path_of(kind: Resource, obj: Object) -> str:
    """Return the API path, such as ``/apis/apps/v1/namespaces/shop/deployments/web``."""
    return kind.object_path(*fields.namespaced_name(obj))


TypedObject = tuple[Resource, Object]


STORAGE_CLASSES = api_resource("storage.k8s.io/v1", "storageclasses", "StorageClass", namespaced=False)
