"""Finding the workloads that need restored data, suspending them until it is loaded, and resuming them.

Jobs and CronJobs are suspended, DaemonSets get a node selector that matches no node, and other workloads are scaled to
zero. The original value is saved in an annotation on the object, so it survives a crash of drkit. Each change is
available as a merge patch (RFC 7386) for live objects and as a modified copy for objects yet to be applied.
"""

from __future__ import annotations

import base64
import copy
import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import SUSPENDED_ANNOTATION, Object
from drkit.cluster.kube.restorable import is_finished_job
from drkit.common.values import Ref

_NO_NODE_LABEL: Final = "drkit.dev/suspended"
"""A label that no node has, so a DaemonSet that selects it runs nowhere."""
_SCALABLE_KINDS: Final = frozenset({"Deployment", "StatefulSet", "ReplicaSet", "ReplicationController"})
_CNPG_API_PREFIX: Final = "postgresql.cnpg.io/"
_JOB_KINDS: Final = frozenset({"CronJob", "Job"})
_POOLER: Final = "Pooler"
"""The Pooler is scaled instead of its Deployment, which the operator manages."""
_ABSENT: Final = "absent"
_PRESENT: Final = "present"


ObjectIdentity = tuple[str, str, str]
"""An object's kind, namespace (empty if cluster-scoped) and name."""

PROVIDER_CONTROLLERS: Final = ("external-dns", "cluster-autoscaler")
"""These would point DNS at the cluster before it is ready, or delete servers that are not its nodes."""
GITOPS_CONTROLLERS: Final = ("argocd", "argo-cd", "kustomize-controller", "helm-controller", "flux2")
"""These would resume suspended workloads within seconds."""
UPGRADE_CONTROLLERS: Final = ("system-upgrade-controller", "k3s-upgrade")
"""The controller and its Jobs, which would drain and upgrade new nodes while data loads."""
DEFERRED_CONTROLLERS: Final = (*PROVIDER_CONTROLLERS, *GITOPS_CONTROLLERS, *UPGRADE_CONTROLLERS)


NamespacedName = tuple[str, str]
_SERVICE_SUFFIXES = ("-rw", "-ro", "-r")
_SECRET_SUFFIXES = ("-app", "-superuser", "-replication", "-ca", "-server")


def can_suspend(obj: Object) -> bool:
    """Return whether objects of this kind can be suspended."""
    return obj.get("kind") in _SCALABLE_KINDS | _JOB_KINDS | {"DaemonSet"} or _is_pooler(obj)


def suspend_patch(obj: Object) -> Object | None:
    """Return the patch that suspends an object, or None if it is already suspended."""
    saved = _saved_state(obj)
    patch: Object = {"spec": _suspended_spec(obj)}
    if saved is None:
        metadata = obj["metadata"]
        state = {**_current_state(obj), "annotations": _ABSENT if "annotations" not in metadata else _PRESENT}
        patch["metadata"] = {"annotations": {SUSPENDED_ANNOTATION: json.dumps(state, sort_keys=True)}}
    return patch if _patched_copy(obj, patch) != obj else None


def resume_patch(obj: Object) -> Object | None:
    """Return the patch that resumes an object, or None if it is not suspended."""
    saved = _saved_state(obj)
    if saved is None:
        return None
    drop_map = saved["annotations"] == _ABSENT and len(obj["metadata"]["annotations"]) == 1
    metadata = {"annotations": None if drop_map else {SUSPENDED_ANNOTATION: None}}
    return {"metadata": metadata, "spec": _resumed_spec(obj, saved)}


def suspend(obj: Object) -> Object:
    """Return a suspended copy of the object, or the object itself if there is nothing to suspend."""
    patch = suspend_patch(obj) if can_suspend(obj) else None
    return obj if patch is None else _patched_copy(obj, patch)


def _saved_state(obj: Object) -> dict[str, Any] | None:
    """Return the state saved in the annotation, or None if it is missing or invalid."""
    try:
        state = json.loads(fields.text(obj, "metadata", "annotations", SUSPENDED_ANNOTATION))
    except (ValueError, RecursionError):
        return None
    if not isinstance(state, dict) or state.get("annotations") not in (_ABSENT, _PRESENT):
        return None
    return state if _is_valid_state(_suspension_field(obj), state) else None


def _is_valid_state(key: str, state: dict[str, Any]) -> bool:
    value = state.get(key, _ABSENT)
    if value == _ABSENT:
        return True
    match key:
        case "replicas" | "instances":
            return isinstance(value, int) and not isinstance(value, bool) and value >= 0
        case "suspend":
            return isinstance(value, bool)
        case _:
            return bool(value == _PRESENT)


def _suspension_field(obj: Object) -> str:
    kind = obj.get("kind")
    if _is_pooler(obj):
        return "instances"
    if kind in _SCALABLE_KINDS:
        return "replicas"
    return "suspend" if kind in _JOB_KINDS else "nodeSelector"


def _current_state(obj: Object) -> dict[str, Any]:
    key = _suspension_field(obj)
    spec = obj.get("spec") or {}
    if key != "nodeSelector":
        return {key: spec.get(key, _ABSENT)}
    return {key: _PRESENT if "nodeSelector" in pod_spec(obj) else _ABSENT}


def pod_spec(workload: Object) -> Object:
    """Return the spec of a workload's pod template, or an empty mapping."""
    if workload.get("kind") == "CronJob":
        workload = fields.mapping(workload, "spec", "jobTemplate")
    return fields.mapping(workload, "spec", "template", "spec")


def _suspended_spec(obj: Object) -> Object:
    match _suspension_field(obj):
        case "replicas" | "instances" as key:
            return {key: 0}
        case "suspend":
            return {"suspend": True}
        case _:
            return {"template": {"spec": {"nodeSelector": {_NO_NODE_LABEL: "true"}}}}


def _resumed_spec(obj: Object, saved: dict[str, Any]) -> Object:
    key = _suspension_field(obj)
    value = saved.get(key, _ABSENT)
    if key != "nodeSelector":
        return {key: None if value == _ABSENT else value}
    drop_map = value == _ABSENT and set(pod_spec(obj).get("nodeSelector") or {}) <= {_NO_NODE_LABEL}
    return {"template": {"spec": {"nodeSelector": None if drop_map else {_NO_NODE_LABEL: None}}}}


def _patched_copy(obj: Object, patch: Object) -> Object:
    return apply_merge_patch(copy.deepcopy(obj), patch)


def apply_merge_patch(into: Object, patch: Object) -> Object:
    """Apply a JSON merge patch (RFC 7386) to ``into`` in place."""
    for name, value in patch.items():
        if value is None:
            into.pop(name, None)
        elif isinstance(value, dict):
            child = into.get(name)
            into[name] = apply_merge_patch(child if isinstance(child, dict) else {}, value)
        else:
            into[name] = value
    return into


@dataclass(frozen=True)
class WorkloadSelection:
    """The workloads to suspend.

    Attributes:
        replica_sets: the ReplicaSets of suspended Deployments, which would create pods before their owner scales them.
    """

    workloads: tuple[Object, ...]
    replica_sets: tuple[Object, ...]


def select_workloads(objects: Iterable[Object], needs_data: Collection[ObjectIdentity]) -> WorkloadSelection:
    """Select the workloads that must not run before the data is restored.

    These are CronJobs and their Jobs, Poolers, the workloads in ``needs_data``, and the ``DEFERRED_CONTROLLERS``.
    Objects that CloudNativePG controls are excluded, because they are recreated later.
    """
    candidates = [obj for obj in objects if can_suspend(obj) and not _is_controlled_by_cnpg(obj)]
    roots = {
        object_identity(obj)
        for obj in candidates
        if obj["kind"] == "CronJob"
        or _is_pooler(obj)
        or object_identity(obj) in needs_data
        or is_deferred_controller(obj)
    }
    selected = [obj for obj in candidates if object_identity(obj) in roots or controller_identity(obj) in roots]
    running = [obj for obj in selected if not is_finished_job(obj)]
    return WorkloadSelection(
        tuple(obj for obj in running if not is_deployment_replica_set(obj)),
        tuple(obj for obj in running if is_deployment_replica_set(obj)),
    )


def scale_to_zero_patch(replica_set: Object) -> Object | None:
    """Return the patch that scales a ReplicaSet to zero, or None if it is already at zero."""
    return {"spec": {"replicas": 0}} if (replica_set.get("spec") or {}).get("replicas", 1) else None


def unannotate_patch(replica_set: Object) -> Object | None:
    """Return the patch that removes the annotation that a ReplicaSet inherited from its Deployment, if any."""
    annotated = SUSPENDED_ANNOTATION in (replica_set["metadata"].get("annotations") or {})
    return {"metadata": {"annotations": {SUSPENDED_ANNOTATION: None}}} if annotated else None


def object_identity(obj: Object) -> ObjectIdentity:
    """Return the object's kind, namespace and name."""
    return obj.get("kind", ""), obj["metadata"].get("namespace", ""), obj["metadata"]["name"]


def controller_identity(obj: Object) -> ObjectIdentity | None:
    """Return the identity of the object's controller, if it has one."""
    reference = _controller(obj)
    return (reference["kind"], obj["metadata"].get("namespace", ""), reference["name"]) if reference else None


def is_deployment_replica_set(obj: Object) -> bool:
    """Return whether the object is a ReplicaSet that a Deployment controls."""
    return obj["kind"] == "ReplicaSet" and (controller_identity(obj) or ("",))[0] == "Deployment"


def _controller(obj: Object) -> Object | None:
    owners: list[Object] = obj["metadata"].get("ownerReferences") or []
    return next((reference for reference in owners if reference.get("controller")), None)


def _is_controlled_by_cnpg(obj: Object) -> bool:
    reference = _controller(obj)
    return reference is not None and str(reference.get("apiVersion", "")).startswith(_CNPG_API_PREFIX)


def _is_pooler(obj: Object) -> bool:
    return obj.get("kind") == _POOLER and str(obj.get("apiVersion", "")).startswith(_CNPG_API_PREFIX)


def list_containers(obj: Object) -> list[Object]:
    """Return the containers and init containers of a pod or of a workload's pod template."""
    spec = obj.get("spec") or {}
    pod = spec if obj["kind"] == "Pod" else (spec.get("template") or {}).get("spec") or {}
    return [*(pod.get("containers") or ()), *(pod.get("initContainers") or ())]


def matches_name(reference: Any, prefixes: tuple[str, ...]) -> bool:
    """Return whether an image or chart name, without its repository, starts with one of the prefixes."""
    return str(reference).rpartition("/")[2].startswith(prefixes)


def is_deferred_controller(obj: Object) -> bool:
    """Return whether a workload must stay suspended until the restore ends, and never run in a rehearsal."""
    return any(matches_name(container.get("image"), DEFERRED_CONTROLLERS) for container in list_containers(obj))


@dataclass(frozen=True)
class DatabaseReferences:
    """The Services, Secrets and external host names through which workloads reach databases."""

    services: frozenset[NamespacedName]
    secrets: frozenset[NamespacedName]
    hosts: frozenset[str] = frozenset()


def find_database_references(
    clusters: Iterable[Object], poolers: Iterable[Object], secrets: Iterable[Object], hosts: Iterable[str] = ()
) -> DatabaseReferences:
    """Collect the Services and Secrets of CloudNativePG Clusters and Poolers.

    Args:
        secrets: all Secrets. Those that a Cluster owns count regardless of their names.
        hosts: the names and addresses of external databases, and other Services as ``NAMESPACE/NAME``.
    """
    addresses = [host.partition("/") for host in hosts]
    services = {(namespace, name) for namespace, _, name in addresses if name}
    external_hosts = frozenset(host for host, _, name in addresses if not name)
    credentials = set[NamespacedName]()
    owners = set[NamespacedName]()
    for cluster in clusters:
        namespace, name = fields.namespaced_name(cluster)
        owners.add((namespace, name))
        services |= {(namespace, name + suffix) for suffix in _SERVICE_SUFFIXES}
        services |= {(namespace, service) for service in _managed_services(cluster)}
        credentials |= {(namespace, name + suffix) for suffix in _SECRET_SUFFIXES}
        credentials |= {(namespace, secret_name) for secret_name in _login_secrets(cluster.get("spec") or {})}
    for secret in secrets:
        namespace, name = fields.namespaced_name(secret)
        references = secret["metadata"].get("ownerReferences") or []
        if any(owner.get("kind") == "Cluster" and (namespace, owner.get("name")) in owners for owner in references):
            credentials.add((namespace, name))
    services |= {fields.namespaced_name(pooler) for pooler in poolers}
    return DatabaseReferences(frozenset(services), frozenset(credentials), external_hosts)


def _managed_services(cluster: Object) -> Iterator[str]:
    for service in fields.items(cluster, "spec", "managed", "services", "additional"):
        if name := fields.text(service, "serviceTemplate", "metadata", "name"):
            yield name


def _login_secrets(spec: Mapping[str, Any]) -> Iterator[str]:
    """Yield the names of the login Secrets in a Cluster's spec."""
    bootstrap = spec.get("bootstrap") or {}
    references = [spec.get("superuserSecret"), *((bootstrap.get(method) or {}).get("secret") for method in bootstrap)]
    references += [role.get("passwordSecret") for role in (spec.get("managed") or {}).get("roles") or []]
    for reference in references:
        if isinstance(reference, dict) and reference.get("name"):
            yield reference["name"]


def find_database_clients(
    workloads: Iterable[Object],
    references: DatabaseReferences,
    config_maps: Iterable[Object],
    secrets: Iterable[Object],
) -> set[ObjectIdentity]:
    """Return the workloads that use one of the databases.

    A workload uses a database if it reads one of the database's Secrets or mentions its host name in an environment
    variable, an argument, or a referenced ConfigMap or Secret. A bare Service name counts only within the same
    namespace (Kubernetes, "DNS for Services and Pods").
    """
    texts = {
        ("configMap", *fields.namespaced_name(config_map)): "\n".join(_config_map_texts(config_map))
        for config_map in config_maps
    }
    texts |= {("secret", *fields.namespaced_name(secret)): "\n".join(_secret_texts(secret)) for secret in secrets}
    return {object_identity(workload) for workload in workloads if _uses_database(workload, references, texts)}


def _config_map_texts(config_map: Object) -> Iterator[str]:
    yield from (str(value) for value in (config_map.get("data") or {}).values())


def _secret_texts(secret: Object) -> Iterator[str]:
    yield from (str(value) for value in (secret.get("stringData") or {}).values())
    for value in (secret.get("data") or {}).values():
        try:
            yield base64.b64decode(value, validate=True).decode(errors="replace")
        except (TypeError, ValueError):
            continue


def _uses_database(workload: Object, references: DatabaseReferences, texts: Mapping[tuple[str, str, str], str]) -> bool:
    namespace = workload["metadata"].get("namespace", "")
    pod = pod_spec(workload)
    inputs = set(_config_sources(pod))
    if any(kind == "secret" and (namespace, name) in references.secrets for kind, name in inputs):
        return True
    pattern = _host_pattern(references, namespace)
    candidates = [*_inline_values(pod), *(texts.get((kind, namespace, name), "") for kind, name in inputs)]
    return pattern is not None and any(pattern.search(text) for text in candidates)


def _containers(pod: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    for kind in ("initContainers", "containers"):
        yield from pod.get(kind) or []


def _inline_values(pod: Mapping[str, Any]) -> Iterator[str]:
    """Yield the commands, arguments and literal environment values of a pod's containers."""
    for container in _containers(pod):
        yield from map(str, (*(container.get("command") or []), *(container.get("args") or [])))
        yield from (str(variable["value"]) for variable in container.get("env") or [] if variable.get("value"))


def _config_sources(pod: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the kind and name of each ConfigMap and Secret that a pod reads."""
    for container in _containers(pod):
        sources = [variable.get("valueFrom") or {} for variable in container.get("env") or []]
        for source in (*sources, *(container.get("envFrom") or [])):
            for kind in ("configMap", "secret"):
                reference = source.get(f"{kind}KeyRef") or source.get(f"{kind}Ref") or {}
                if reference.get("name"):
                    yield kind, reference["name"]
    for volume in pod.get("volumes") or []:
        for source in (volume, *((volume.get("projected") or {}).get("sources") or [])):
            config_map, secret = source.get("configMap") or {}, source.get("secret") or {}
            if config_map.get("name"):
                yield "configMap", config_map["name"]
            if secret.get("secretName") or secret.get("name"):
                yield "secret", secret.get("secretName") or secret["name"]


def _host_pattern(references: DatabaseReferences, namespace: str) -> re.Pattern[str] | None:
    """Return a pattern for the complete host names that resolve to a database from the namespace."""
    names = [
        rf"{re.escape(name)}\.{re.escape(service_namespace)}"
        if service_namespace != namespace
        else rf"{re.escape(name)}(?:\.{re.escape(service_namespace)})?"
        for service_namespace, name in sorted(references.services)
    ]
    names += [re.escape(host) for host in sorted(references.hosts)]
    if not names:
        return None
    return re.compile(rf"(?<![A-Za-z0-9_.-])(?:{'|'.join(names)})(?![A-Za-z0-9_-])(?!\.(?!svc\b)[A-Za-z0-9])")


def find_volume_users(workloads: Iterable[Object], claims: Collection[Ref]) -> set[ObjectIdentity]:
    """Return the workloads that mount one of the claims."""
    return {object_identity(workload) for workload in workloads if _mounts_claim(workload, claims)}


def _mounts_claim(workload: Object, claims: Collection[Ref]) -> bool:
    namespace = workload["metadata"].get("namespace", "")
    names = {name for claim_namespace, name in claims if claim_namespace == namespace}
    volumes = pod_spec(workload).get("volumes") or []
    if any((volume.get("persistentVolumeClaim") or {}).get("claimName") in names for volume in volumes):
        return True
    return workload.get("kind") == "StatefulSet" and any(_is_generated_claim(workload, name) for name in names)


def _is_generated_claim(stateful_set: Object, claim: str) -> bool:
    """Return whether the claim's name has the StatefulSet's form ``TEMPLATE-NAME-ORDINAL``."""
    templates = fields.items(stateful_set, "spec", "volumeClaimTemplates")
    prefixes = [f"{template['metadata']['name']}-{stateful_set['metadata']['name']}-" for template in templates]
    return any(claim.startswith(prefix) and claim.removeprefix(prefix).isdecimal() for prefix in prefixes)
