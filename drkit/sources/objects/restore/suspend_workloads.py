"""How each kind of workload is suspended and resumed. ``workloads_to_suspend`` decides which ones are.

A restore suspends workloads so that they do not start on missing data. No function here contacts a cluster.

Jobs and CronJobs are suspended, DaemonSets get a node selector that matches no node, and other workloads are scaled to
zero. Each change is available as a merge patch (RFC 7386) for live objects, and as a new object for those yet to be
applied.

Resuming gives back exactly the original object. The values that it needs are the *saved state*, an annotation on the
object, so that it survives a crash of drkit::

    {"annotations": "absent", "awaits": ["SOURCE"], "replicas": 3}

- ``replicas``, ``instances`` or ``suspend`` has the original value, or ``"absent"``.
- ``annotations``, and a DaemonSet's ``nodeSelector``, say whether that mapping was ``"present"`` or ``"absent"``.
- ``awaits`` exists only on a *withheld* workload, which stays suspended until these sources are loaded.

Suspending an object again keeps the saved values. An annotation that is not valid counts as missing.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Iterable
from typing import Any, Final, Literal, TypedDict, cast

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import SUSPENDED_ANNOTATION, Object, is_drkit_object

_NO_NODE_LABEL: Final = "drkit.dev/suspended"
"""A label that no node has, so a DaemonSet that selects it runs nowhere."""
_SCALABLE_KINDS: Final = frozenset({"Deployment", "StatefulSet", "ReplicaSet", "ReplicationController"})
_CNPG_API_PREFIX: Final = "postgresql.cnpg.io/"
_JOB_KINDS: Final = frozenset({"CronJob", "Job"})
_POOLER: Final = "Pooler"
"""The Pooler is scaled instead of its Deployment, which the operator manages."""
_ABSENT: Final = "absent"
_PRESENT: Final = "present"

NamespacedName = tuple[str, str]
ObjectIdentity = tuple[str, str, str]
"""An object's kind, namespace (empty if cluster-scoped) and name."""

# Controllers are recognized by the beginning of the name of their image or chart.
PROVIDER_CONTROLLERS: Final = ("external-dns", "cluster-autoscaler")
"""These would point DNS at the cluster before it is ready, or delete machines that are not its nodes."""
GITOPS_CONTROLLERS: Final = ("argocd", "argo-cd", "kustomize-controller", "helm-controller", "flux2")
"""These would resume suspended workloads within seconds."""
UPGRADE_CONTROLLERS: Final = ("system-upgrade-controller", "k3s-upgrade")
"""The controller and its Jobs, which would drain and upgrade new nodes while data loads."""
DEFERRED_CONTROLLERS: Final = (*PROVIDER_CONTROLLERS, *GITOPS_CONTROLLERS, *UPGRADE_CONTROLLERS)


_SuspensionField = Literal["replicas", "instances", "suspend", "nodeSelector"]


class _SavedState(TypedDict, total=False):
    """The JSON in the annotation. It has the one ``_SuspensionField`` that applies to the workload's kind."""

    annotations: Literal["present", "absent"]
    awaits: list[str]

    replicas: int | Literal["absent"]
    instances: int | Literal["absent"]
    suspend: bool | Literal["absent"]
    nodeSelector: Literal["present", "absent"]


def can_suspend(obj: Object) -> bool:
    """Return whether objects of this kind can be suspended."""
    return obj.get("kind") in _SCALABLE_KINDS | _JOB_KINDS | {"DaemonSet"} or is_pooler(obj)


def suspend(obj: Object) -> Object:
    """Return the object in its suspended form, or the argument itself if there is nothing to suspend."""
    if not can_suspend(obj):
        return obj

    patch = suspend_patch(obj)
    return obj if patch is None else _patched(obj, patch)


def resume(obj: Object) -> Object:
    """Return the object as it was before drkit suspended it."""
    if not can_suspend(obj):
        return obj

    patch = resume_patch(obj)
    return obj if patch is None else _patched(obj, patch)


def withhold(obj: Object, sources: Iterable[str]) -> Object:
    """Return a new object with ``withhold_patch`` applied."""
    return _patched(obj, withhold_patch(obj, sources))


def suspend_patch(obj: Object) -> Object | None:
    """Return the merge patch that suspends a workload, or None if drkit has already suspended it."""
    patch: Object = {"spec": _suspended_spec(obj)}
    if _saved_state(obj) is None:
        patch["metadata"] = _saving_metadata(_current_state(obj))

    if _patched(obj, patch) == obj:
        return None
    return patch


def resume_patch(obj: Object) -> Object | None:
    """Return the merge patch that resumes a workload, even a withheld one, or None if drkit has not suspended it."""
    saved = _saved_state(obj)
    if saved is None:
        return None

    has_other_annotations = len(obj["metadata"]["annotations"]) > 1
    keeps_mapping = saved["annotations"] == _PRESENT or has_other_annotations
    annotations = {SUSPENDED_ANNOTATION: None} if keeps_mapping else None

    return {"metadata": {"annotations": annotations}, "spec": _resumed_spec(obj, saved)}


def withhold_patch(obj: Object, sources: Iterable[str]) -> Object:
    """Return the merge patch that suspends a workload until a later restore has loaded the sources.

    The sources replace those that the workload has awaited so far.
    """
    state = _saved_state(suspend(obj)) or _SavedState()
    state["awaits"] = sorted(sources)
    return {"metadata": _saving_metadata(state), "spec": _suspended_spec(obj)}


def awaited_sources(obj: Object) -> set[str]:
    """Return the names of the sources that ``withhold_patch`` has recorded; empty if the object is not withheld."""
    return {str(source) for source in fields.items(_saved_state(obj), "awaits")}


def scale_to_zero_patch(replica_set: Object) -> Object | None:
    """Return the patch that scales a ReplicaSet to zero without saving its state, or None if it is already at zero."""
    replicas = fields.mapping(replica_set, "spec").get("replicas", 1)
    if not replicas:
        return None
    return {"spec": {"replicas": 0}}


def unannotate_patch(replica_set: Object) -> Object | None:
    """Return the patch that removes the annotation that a ReplicaSet inherited from its Deployment, if any."""
    if SUSPENDED_ANNOTATION not in fields.mapping(replica_set, "metadata", "annotations"):
        return None
    return {"metadata": {"annotations": {SUSPENDED_ANNOTATION: None}}}


def _suspension_field(obj: Object) -> _SuspensionField:
    """Return the field that suspends this kind of workload. It is also the key in the saved state."""
    if is_pooler(obj):
        return "instances"
    if obj.get("kind") in _SCALABLE_KINDS:
        return "replicas"
    if obj.get("kind") in _JOB_KINDS:
        return "suspend"
    return "nodeSelector"


def _current_state(obj: Object) -> _SavedState:
    """Return the state to save before the object is suspended."""
    state: _SavedState = {"annotations": _PRESENT if "annotations" in obj["metadata"] else _ABSENT}

    key = _suspension_field(obj)
    if key == "nodeSelector":
        state[key] = _PRESENT if key in pod_spec(obj) else _ABSENT
    else:
        state[key] = fields.mapping(obj, "spec").get(key, _ABSENT)

    return state


def _saving_metadata(state: _SavedState) -> Object:
    """Return the ``metadata`` of a patch that saves the state."""
    return {"annotations": {SUSPENDED_ANNOTATION: json.dumps(state, sort_keys=True)}}


def _saved_state(obj: Object) -> _SavedState | None:
    """Return the state saved in the annotation, or None if it is missing or invalid."""
    try:
        state = json.loads(fields.text(obj, "metadata", "annotations", SUSPENDED_ANNOTATION))
    except (ValueError, RecursionError):
        return None

    if not isinstance(state, dict) or state.get("annotations") not in (_ABSENT, _PRESENT):
        return None
    if not _is_valid_state(_suspension_field(obj), state):
        return None
    return cast("_SavedState", state)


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


def _suspended_spec(obj: Object) -> Object:
    match _suspension_field(obj):
        case "replicas" | "instances" as key:
            return {key: 0}
        case "suspend":
            return {"suspend": True}
        case _:
            return {"template": {"spec": {"nodeSelector": {_NO_NODE_LABEL: "true"}}}}


def _resumed_spec(obj: Object, saved: _SavedState) -> Object:
    """Return the ``spec`` of the patch that resumes an object. In a merge patch, None removes a field."""
    key = _suspension_field(obj)
    original = saved.get(key, _ABSENT)
    if key != "nodeSelector":
        return {key: None if original == _ABSENT else original}

    selected_labels = fields.mapping(pod_spec(obj), "nodeSelector")
    has_other_labels = any(label != _NO_NODE_LABEL for label in selected_labels)
    keeps_mapping = original == _PRESENT or has_other_labels
    node_selector = {_NO_NODE_LABEL: None} if keeps_mapping else None

    return {"template": {"spec": {"nodeSelector": node_selector}}}


def _patched(obj: Object, patch: Object) -> Object:
    return apply_merge_patch(copy.deepcopy(obj), patch)


def apply_merge_patch(into: Object, patch: Object) -> Object:
    """Apply a JSON merge patch (RFC 7386) to ``into`` in place, and return ``into``."""
    for name, value in patch.items():
        if value is None:
            into.pop(name, None)
        elif isinstance(value, dict):
            into[name] = apply_merge_patch(fields.mapping(into, name), value)
        else:
            into[name] = value

    return into


def replacing_patch(current: Any, desired: Any) -> Any:
    """Return the merge patch that turns one value into another.

    A merge patch removes a key only if it names the key. So from ``{"a": 1}`` to ``{"b": 2}``, the patch is
    ``{"a": None, "b": 2}``.
    """
    if not isinstance(current, dict) or not isinstance(desired, dict):
        return desired
    return {key: replacing_patch(current.get(key), desired.get(key)) for key in current | desired}


def object_identity(obj: Object) -> ObjectIdentity:
    """Return the object's kind, namespace and name, such as ``("Deployment", "shop", "web")``."""
    metadata = obj["metadata"]
    return obj.get("kind", ""), metadata.get("namespace", ""), metadata["name"]


def controller_identity(obj: Object) -> ObjectIdentity | None:
    """Return the identity of the owner that controls an object, with the object's namespace; None if there is none."""
    reference = _controller(obj)
    if reference is None:
        return None
    return reference["kind"], obj["metadata"].get("namespace", ""), reference["name"]


def is_deployment_replica_set(obj: Object) -> bool:
    """Return whether the object is a ReplicaSet that a Deployment controls."""
    if obj["kind"] != "ReplicaSet":
        return False
    return fields.text(_controller(obj), "kind") == "Deployment"


def _controller(obj: Object) -> Object | None:
    owners: list[Object] = obj["metadata"].get("ownerReferences") or []
    return next((reference for reference in owners if reference.get("controller")), None)


def is_controlled_by_cnpg(obj: Object) -> bool:
    """Return whether the object's controller is a resource of CloudNativePG."""
    reference = _controller(obj)
    return reference is not None and str(reference.get("apiVersion", "")).startswith(_CNPG_API_PREFIX)


def is_pooler(obj: Object) -> bool:
    """Return whether the object is a Pooler of CloudNativePG."""
    return obj.get("kind") == _POOLER and str(obj.get("apiVersion", "")).startswith(_CNPG_API_PREFIX)


def pod_spec(workload: Object) -> Object:
    """Return the spec of a workload's pod template, or an empty mapping."""
    if workload.get("kind") == "CronJob":
        workload = fields.mapping(workload, "spec", "jobTemplate")
    return fields.mapping(workload, "spec", "template", "spec")


def list_containers(obj: Object) -> list[Object]:
    """Return the containers and init containers of a pod or of a workload's pod template. A CronJob has none here."""
    if obj["kind"] == "Pod":
        pod = fields.mapping(obj, "spec")
    else:
        pod = fields.mapping(obj, "spec", "template", "spec")

    containers = pod.get("containers") or ()
    init_containers = pod.get("initContainers") or ()
    return [*containers, *init_containers]


def matches_name(reference: Any, prefixes: tuple[str, ...]) -> bool:
    """Return whether an image or chart name, without its repository, starts with one of the prefixes."""
    _repository, _, name = str(reference).rpartition("/")
    return name.startswith(prefixes)


def runs_image(obj: Object, prefixes: tuple[str, ...]) -> bool:
    """Return whether a pod or workload has a container whose image name starts with one of the prefixes."""
    return any(matches_name(container.get("image"), prefixes) for container in list_containers(obj))


def is_deferred_controller(obj: Object) -> bool:
    """Return whether a workload must stay suspended until the restore ends, and never run in a rehearsal."""
    is_drkit_deployment = obj.get("kind") in {"Deployment", "ReplicaSet"} and is_drkit_object(obj)
    return is_drkit_deployment or runs_image(obj, DEFERRED_CONTROLLERS)
