"""Decide what a clone of a namespace gets, for ``--namespace OLD=NEW`` in a running cluster.

The *original* runs beside the clone, and the same controllers read the objects of both. A cloned HelmRelease, for
example, manages the original's objects, and deletes them when the clone is deleted. So ``decide_clone`` admits only the
kinds and annotations that are known to act within their namespace, and gives a reason for everything else.

A rebuild has no original. It renames a namespace with all its objects, and does not use this module.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import Object, Resource, is_drkit_object
from drkit.cluster.kube.resources import TypedObject
from drkit.cluster.workloads.pod_specs import NamespacedName, pod_spec
from drkit.common.values import Ref
from drkit.sources.objects.restore.rename_namespaces import NamespaceMap, rename_in_object

_CNPG_GROUP: Final = "postgresql.cnpg.io"
_NAMESPACE: Final = ("", "Namespace")

_WORKLOAD_KINDS: Final = {
    "": {"Pod", "ReplicationController"},
    "apps": {"DaemonSet", "Deployment", "ReplicaSet", "StatefulSet"},
    "batch": {"CronJob", "Job"},
}
_OTHER_KINDS: Final = {
    "": {
        "ConfigMap",
        "Endpoints",
        "LimitRange",
        "PersistentVolumeClaim",
        "PodTemplate",
        "ResourceQuota",
        "Secret",
        "Service",
        "ServiceAccount",
    },
    "apps": {"ControllerRevision"},
    "autoscaling": {"HorizontalPodAutoscaler"},
    "coordination.k8s.io": {"Lease"},
    "discovery.k8s.io": {"EndpointSlice"},
    "networking.k8s.io": {"NetworkPolicy"},
    "policy": {"PodDisruptionBudget"},
    # A RoleBinding grants rights only in its own namespace, even those of a ClusterRole.
    "rbac.authorization.k8s.io": {"Role", "RoleBinding"},
    _CNPG_GROUP: {"Cluster", "Database", "ImageCatalog", "Pooler", "Publication"},
}
"""With ``_WORKLOAD_KINDS``, all kinds that a clone gets, by API group."""

_REFUSED_KINDS: Final = {
    ("networking.k8s.io", "Ingress"): "it would take the original's traffic",
    (_CNPG_GROUP, "ScheduledBackup"): "it would write to the original's backups",
    (_CNPG_GROUP, "Subscription"): "it would consume the original's replication slot",
}
"""Kinds for which the user gets a more exact reason than that they are unknown."""

_OWN_VOLUME_TYPES: Final = frozenset(
    {"configMap", "downwardAPI", "emptyDir", "ephemeral", "image", "persistentVolumeClaim", "projected", "secret"}
)
"""Any other volume of a pod, such as ``hostPath`` or ``nfs``, names the same storage in every namespace."""

_HARMLESS_ANNOTATION_PREFIXES: Final = frozenset(
    {
        "",
        "batch.kubernetes.io",
        "cnpg.io",
        "container.apparmor.security.beta.kubernetes.io",
        "deployment.kubernetes.io",
        "drkit.dev",
        "helm.sh",
        "kubectl.kubernetes.io",
        "kubernetes.io",
        "meta.helm.sh",
        "pv.kubernetes.io",
        "scheduler.alpha.kubernetes.io",
        "service.kubernetes.io",
        "volume.beta.kubernetes.io",
        "volume.kubernetes.io",
    }
)
"""Another annotation may ask a controller to publish a DNS name, or to write a Secret to other namespaces."""

_TRACKING_LABELS: Final = (
    "app.kubernetes.io/instance",  # Argo CD before version 3
    "applyset.kubernetes.io/",
    "argocd.argoproj.io/",
    "helm.toolkit.fluxcd.io/",
    "kapp.k14s.io/",
    "kustomize.toolkit.fluxcd.io/",
    "objectset.rio.cattle.io/",  # k3s and Fleet
)
"""The starts of the labels by which a deployment tool finds its objects in any namespace, and prunes them."""

_EXTERNAL_SERVICE_FIELDS: Final = (
    "allocateLoadBalancerNodePorts",
    "externalIPs",
    "externalTrafficPolicy",
    "healthCheckNodePort",
    "loadBalancerClass",
    "loadBalancerIP",
    "loadBalancerSourceRanges",
)
_EXTERNAL_CLUSTER_FIELDS: Final = ("backup", "externalClusters", "plugins", "replica")

_SERVICE_ADDRESS: Final = re.compile(r"\.[\w-]+(?=\.svc\b)|(?<![\w.-])[\w-]+\.[\w-]+(?=:[0-9])")
"""Ends with the namespace: ``.shop`` in ``db.shop.svc``, or ``db.shop`` in ``db.shop:5432``."""


@dataclass(frozen=True)
class CloneDecision:
    """What a clone gets of one object."""

    obj: Object | None
    """The object, still with its old namespace. None if it is left out."""
    reasons: tuple[str, ...] = ()
    """Why the object is left out, or each way in which it was changed."""


def decide_clone(
    kind: Resource,
    obj: Object,
    names: NamespaceMap,
    backup_secrets: Collection[NamespacedName] = (),
) -> CloneDecision:
    """Decide about a selected object as the backup has it. The argument is not modified.

    Args:
        backup_secrets: the Secrets that drkit's own jobs use.
    """
    is_namespace = (kind.group, kind.kind) == _NAMESPACE
    namespace = fields.name(obj) if is_namespace else fields.namespace(obj)

    # Such an object exists only once, so it cannot refer to both. A ClusterRoleBinding or a webhook is an example.
    if namespace not in names:
        if rename_in_object(obj, names) != obj:
            return CloneDecision(
                None, ("it is outside the namespace, and would be turned from the original to the clone",)
            )
        return CloneDecision(obj)

    if not is_namespace and (refusal := _find_refusal(kind, obj, backup_secrets)):
        return CloneDecision(None, (refusal,))

    if kind.kind == "NetworkPolicy":
        return CloneDecision(None, ("it would open the clone's network, because policies only add to each other",))

    restrictions: list[_Restriction] = [_without_annotations, _without_tracking_labels]
    if _is_restored(kind, obj):  # any other object needs its owners, because they are the reason to skip it
        restrictions.append(_without_missing_owners)
    if restriction := _RESTRICTIONS.get((kind.group, kind.kind)):
        restrictions.append(restriction)
    restrictions.append(partial(_redirect_addresses, names=names))

    reasons: list[str] = []
    for restrict in restrictions:
        restricted, reason = restrict(obj)
        if restricted != obj:
            reasons.append(reason)
        obj = restricted

    return CloneDecision(obj, tuple(reasons))


class CloneFilter:
    """Applies ``decide_clone`` to a stream of objects, and records how the clone differs from the backup."""

    def __init__(self, names: NamespaceMap, backup_secrets: Collection[NamespacedName] = ()) -> None:
        self._names = names
        self._backup_secrets = backup_secrets

        self._objects_by_reason: dict[tuple[str, str], list[str]] = {}
        self.differing = 0
        """The number of objects that were left out or changed."""

    def __call__(self, objects: Iterable[TypedObject]) -> Iterator[TypedObject]:
        """Yield what the clone gets. The namespaces are not renamed yet."""
        for kind, obj in objects:
            decision = decide_clone(kind, obj, self._names, self._backup_secrets)
            if decision.reasons and _is_restored(kind, obj):
                self._record(kind, obj, decision)
            if decision.obj is not None:
                yield kind, decision.obj

    def warnings(self) -> list[str]:
        """Return one message for each reason, with all objects to which it applies."""
        return [
            f"{outcome}: {', '.join(sorted(objects))}: {reason}"
            for (outcome, reason), objects in sorted(self._objects_by_reason.items())
        ]

    def _record(self, kind: Resource, obj: Object, decision: CloneDecision) -> None:
        name = Ref(*fields.namespaced_name(obj)) if kind.namespaced else fields.name(obj)
        outcome = "not cloned" if decision.obj is None else "changed in the clone"

        self.differing += 1
        for reason in decision.reasons:
            self._objects_by_reason.setdefault((outcome, reason), []).append(f"{kind.kind} {name}")


def creates_pods(kind: Resource) -> bool:
    """Return whether an object that a clone gets can lead to a running pod."""
    return kind.kind in _WORKLOAD_KINDS.get(kind.group, ()) or kind.group == _CNPG_GROUP


def _is_restored(kind: Resource, obj: Object) -> bool:
    """Return False for an object that no restore applies, such as an Event or the pod of a Deployment."""
    reason = restorable.skip_reason(obj, kind)
    return not reason or (reason == restorable.SkipRule.FINISHED and restorable.is_finished_job(obj))


def _is_copied_kind(group: str, kind: str) -> bool:
    return kind in _WORKLOAD_KINDS.get(group, ()) or kind in _OTHER_KINDS.get(group, ())


def _find_refusal(kind: Resource, obj: Object, backup_secrets: Collection[NamespacedName]) -> str:
    """Return why an object of the namespace is left out, or an empty string."""
    if not _is_copied_kind(kind.group, kind.kind):
        unknown = "its kind is not known to act only within its namespace"
        return _REFUSED_KINDS.get((kind.group, kind.kind), unknown)

    # Helm's storage drivers for Secrets and for ConfigMaps both set this label.
    is_release_record = fields.labels(obj).get("owner") == "helm" or obj.get("type") == "helm.sh/release.v1"
    if kind.kind in {"Secret", "ConfigMap"} and is_release_record:
        return "with this record of a release, Helm would upgrade or delete the original's objects"

    is_backup_secret = kind.kind == "Secret" and fields.namespaced_name(obj) in backup_secrets
    if is_backup_secret or is_drkit_object(obj):
        return "it belongs to drkit, and a clone must not reach the vaults"

    if kind.kind in {"Endpoints", "EndpointSlice"} and _leads_to_pods(obj):
        return "it would lead the clone's Service to the original's pods"

    if kind.kind in _WORKLOAD_KINDS.get(kind.group, ()):
        return _find_workload_refusal(kind, obj)
    return ""


def _leads_to_pods(endpoints: Object) -> bool:
    """Return whether an address is that of a pod. A database that elects its primary writes such endpoints itself."""
    targets = list(fields.items(endpoints, "endpoints"))
    for subset in fields.items(endpoints, "subsets"):
        targets += fields.items(subset, "addresses")

    return any(fields.text(target, "targetRef", "kind") == "Pod" for target in targets)


def _find_workload_refusal(kind: Resource, workload: Object) -> str:
    pod = fields.mapping(workload, "spec") if kind.kind == "Pod" else pod_spec({**workload, "kind": kind.kind})
    containers = [*fields.items(pod, "containers"), *fields.items(pod, "initContainers")]

    ports = [port for container in containers for port in fields.items(container, "ports")]
    if pod.get("hostNetwork"):
        return "its pods would take the original's ports on the nodes, where no network policy applies"
    if any(port.get("hostPort") for port in ports):
        return "its pods would take the original's ports on the nodes"

    mounts = [mount for container in containers for mount in fields.items(container, "volumeMounts")]
    written = {mount.get("name") for mount in mounts if not mount.get("readOnly")}
    shared = {volume.get("name") for volume in fields.items(pod, "volumes") if _OWN_VOLUME_TYPES.isdisjoint(volume)}
    if written & shared:
        return "its pods would write to the original's storage, which they mount without a claim"

    return ""


_Restricted = tuple[Object, str]
"""An object without something unsafe, and the message for the user in case it has changed."""
_Restriction = Callable[[Object], _Restricted]


def _without_annotations(obj: Object) -> _Restricted:
    annotations = fields.mapping(obj, "metadata", "annotations")

    unknown = []
    for key in sorted(annotations):
        prefix, _, _name = key.rpartition("/")
        if prefix not in _HARMLESS_ANNOTATION_PREFIXES:
            unknown.append(key)

    reason = f"removed annotations that may act outside the namespace ({', '.join(unknown)})"
    return _without(obj, ("metadata", "annotations"), unknown), reason


def _without_tracking_labels(obj: Object) -> _Restricted:
    # Services and Deployments select these two kinds by their labels.
    is_selected = obj.get("kind") in {"Pod", "ReplicaSet"}
    tracking = [] if is_selected else sorted(key for key in fields.labels(obj) if key.startswith(_TRACKING_LABELS))

    reason = f"removed labels by which the original's deployment tool could prune it ({', '.join(tracking)})"
    return _without(obj, ("metadata", "labels"), tracking), reason


def _without_missing_owners(obj: Object) -> _Restricted:
    """Remove the references to owners that no clone gets, so that the restore does not wait for them."""
    cloned = []
    missing = []
    for owner in fields.items(obj, "metadata", "ownerReferences"):
        owner_kind = fields.text(owner, "kind")
        if _is_copied_kind(fields.api_group(owner), owner_kind):
            cloned.append(owner)
        else:
            missing.append(owner_kind)

    if missing:
        obj = {**obj, "metadata": {**obj["metadata"], "ownerReferences": cloned}}
    return obj, f"its owner ({', '.join(missing)}) is not cloned, so nothing updates it"


def _redirect_addresses(obj: Object, names: NamespaceMap) -> _Restricted:
    """Replace the namespace in ``db.shop.svc`` and in ``db.shop:5432``. A bare ``db.shop`` may be a public name."""
    redirected = dict(obj)
    if obj.get("kind") == "Secret" and obj.get("data"):
        redirected["data"] = {key: _redirect_encoded(value, names) for key, value in obj["data"].items()}
    else:
        redirected |= {key: _redirect(obj[key], names) for key in ("spec", "data") if key in obj}

    return redirected, "its addresses of the original's Services now lead to those of the clone"


def _redirect_encoded(value: str, names: NamespaceMap) -> str:
    try:
        text = base64.b64decode(value, validate=True).decode()
    except (TypeError, ValueError):  # binary data would not survive a change of its length
        return value

    return base64.b64encode(_redirect(text, names).encode()).decode()


def _redirect(value: Any, names: NamespaceMap) -> Any:
    if isinstance(value, dict):
        # The nodes pull images, and the clone of a registry may be empty.
        return {key: item if key == "image" else _redirect(item, names) for key, item in value.items()}
    if isinstance(value, list):
        return [_redirect(item, names) for item in value]
    if not isinstance(value, str):
        return value

    def rename(address: re.Match[str]) -> str:
        service, _, namespace = address.group().rpartition(".")
        return f"{service}.{names.get(namespace, namespace)}"

    return _SERVICE_ADDRESS.sub(rename, value)


def _suspend_cron_job(cron_job: Object) -> _Restricted:
    suspended = {**cron_job, "spec": {**fields.mapping(cron_job, "spec"), "suspend": True}}
    return suspended, "suspended, because it would repeat the original's work"


def _make_service_internal(service: Object) -> _Restricted:
    spec = dict(fields.mapping(service, "spec"))
    if spec.get("type") in {"LoadBalancer", "NodePort"}:
        spec["type"] = "ClusterIP"
        spec["ports"] = [_without(port, (), ["nodePort"]) for port in fields.items(spec, "ports")]

    internal = _without({**service, "spec": spec}, ("spec",), _EXTERNAL_SERVICE_FIELDS)
    if restorable.was_set_by_client(service, "clusterIP"):  # an assigned one is replaced when it is not free
        internal = restorable.without_cluster_ip(internal)

    return internal, "removed its load balancer, node ports and fixed addresses, which belong to the original"


def _detach_cluster(cluster: Object) -> _Restricted:
    """Return a CloudNativePG Cluster that starts empty, and contacts no other server and no archive."""
    detached = _without(cluster, ("spec",), _EXTERNAL_CLUSTER_FIELDS)
    detached = _without(detached, ("spec", "managed", "services"), ["additional"])
    detached = _without(detached, ("spec", "bootstrap", "initdb"), ["import"])

    for method in ("recovery", "pg_basebackup"):
        if options := fields.mapping(detached, "spec", "bootstrap", method):
            application = {key: options[key] for key in ("database", "owner", "secret") if options.get(key)}
            detached = {**detached, "spec": {**detached["spec"], "bootstrap": {"initdb": application}}}

    return detached, "removed its backups, plugins, outside data sources and added Services, which the original uses"


def _make_pooler_internal(pooler: Object) -> _Restricted:
    internal = _without(pooler, ("spec",), ["serviceTemplate"])
    return internal, "removed its serviceTemplate, which may name the original's load balancer"


def _without(obj: Object, path: tuple[str, ...], keys: Collection[str]) -> Object:
    """Return the object without these keys of the mapping at ``path``, which need not exist."""
    if not path:
        return {key: value for key, value in obj.items() if key not in keys}

    first = path[0]
    if not isinstance(obj.get(first), dict):
        return obj
    return {**obj, first: _without(obj[first], path[1:], keys)}


_RESTRICTIONS: Final[Mapping[tuple[str, str], _Restriction]] = {
    ("", "Service"): _make_service_internal,
    ("batch", "CronJob"): _suspend_cron_job,
    (_CNPG_GROUP, "Cluster"): _detach_cluster,
    (_CNPG_GROUP, "Pooler"): _make_pooler_internal,
}
