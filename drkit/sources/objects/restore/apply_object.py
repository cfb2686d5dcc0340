"""Compare one object with the live cluster, then skip, apply or recreate it.

An API server may refuse to create an object exactly as the old cluster stored it. The workarounds for that are here
too.
"""

from __future__ import annotations

import copy
import hashlib
import json
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from enum import Enum
from http import HTTPStatus
from typing import Final

from drkit.cluster.kube import api_errors, fields, restorable
from drkit.cluster.kube.api import FIELD_MANAGER, KubeApi, Object, Resource, get_if_exists, list_if_served
from drkit.cluster.kube.restorable import desired_state, strip_generated_fields
from drkit.common.errors import KubeRefused
from drkit.common.waiting import poll
from drkit.sources.objects.restore.selection import K3sComponents, ObjectEntry, managed_reason
from drkit.sources.objects.restore.suspend_workloads import replacing_patch

_DELETE_SECONDS: Final = 30.0
_POLL_SECONDS: Final = 0.2

_MAX_SINGLE_GETS: Final = 8
"""Up to this many objects of a kind are fetched individually instead of listed."""

Digest = bytes


_NODE_PORT: Final = re.compile(r"spec\.ports\[(\d+)\]\.nodePort")
_POD_CONTROLLERS: Final = {
    "/api/v1": ("replicationcontrollers",),
    "/apis/apps/v1": ("replicasets", "statefulsets", "daemonsets"),
    "/apis/batch/v1": ("jobs", "cronjobs"),
}
_COMPLETED_BY_CONTROLLERS: Final = frozenset({"Pod", "PersistentVolume", "PersistentVolumeClaim"})
_PERMISSIVE_SCHEMA: Final = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}


class ApplyAction(Enum):
    """The action taken for an object."""

    UNCHANGED = "unchanged"
    APPLIED = "applied"
    SKIPPED = "skipped"
    REPLACED = "replaced"


@dataclass(frozen=True)
class ApplyResult:
    """The result for one object. ``reason`` explains a skip, or lists the fields that forced a replacement."""

    action: ApplyAction
    reason: str = ""
    taken_over: str = ""
    """The fields that drkit took from other field managers."""


class ApplyRejected(Exception):
    """An object could not be applied."""

    def __init__(self, reason: str, *, transient: bool) -> None:
        super().__init__(reason)
        self.reason = reason
        self.transient = transient


class LiveObjectIndex:
    """Digests of one phase's live objects, to skip unchanged ones cheaply. Thread-safe after ``refresh``."""

    def __init__(self, api: KubeApi) -> None:
        self._api = api
        self._digests: dict[Resource, dict[tuple[str, str], Digest]] = {}
        self._unlisted: set[Resource] = set()

    def refresh(self, entries: Iterable[ObjectEntry]) -> None:
        """Replace the index with the live state of these entries."""
        names_by_kind: dict[Resource, set[tuple[str, str]]] = {}
        for entry in entries:
            names_by_kind.setdefault(entry.kind, set()).add((entry.namespace, entry.name))
        self._digests = {}
        self._unlisted = set()
        for kind, names in names_by_kind.items():
            try:
                self._digests[kind] = self._read_digests(kind, names)
            except KubeRefused:
                # A conversion webhook may have no backend yet. These objects are fetched when they are applied.
                self._unlisted.add(kind)

    def matches(self, entry: ObjectEntry, desired: Digest) -> bool:
        return self._digests.get(entry.kind, {}).get((entry.namespace, entry.name)) == desired

    def may_exist(self, entry: ObjectEntry) -> bool:
        """Return whether the object exists or its kind could not be listed."""
        return entry.kind in self._unlisted or (entry.namespace, entry.name) in self._digests.get(entry.kind, {})

    def _read_digests(self, kind: Resource, names: set[tuple[str, str]]) -> dict[tuple[str, str], Digest]:
        digests: dict[tuple[str, str], Digest] = {}
        use_list = len(names) > _MAX_SINGLE_GETS
        objects = list_if_served(self._api, kind.path) if use_list else self._get_individually(kind, names)
        for obj in objects:
            key = fields.namespace(obj), fields.name(obj)
            if key in names:
                digests[key] = object_digest(desired_state(kind, with_type_meta(obj, kind)))
        return digests

    def _get_individually(self, kind: Resource, names: set[tuple[str, str]]) -> Iterable[Object]:
        for namespace, name in sorted(names):
            try:
                obj = get_if_exists(self._api, kind.object_path(namespace, name))
            except ValueError:
                continue  # the invalid name is reported when the object is applied
            if obj is not None:
                yield obj


@dataclass(frozen=True)
class ObjectApplier:
    """Applies objects to one cluster. Thread-safe."""

    api: KubeApi
    live_index: LiveObjectIndex
    k3s_components: K3sComponents
    _: KW_ONLY
    exact: bool = False
    """Also remove the fields that were added since the backup."""

    def reconcile(self, entry: ObjectEntry, desired: Object) -> ApplyResult:
        """Bring an object to the desired state, unless the cluster manages it.

        Raises:
            ApplyRejected: the object was rejected.
            KubeUnreachable: the API server is unreachable.
        """
        if self.live_index.may_exist(entry) and self.live_index.matches(entry, object_digest(desired)):
            return ApplyResult(ApplyAction.UNCHANGED)
        try:
            path = entry.path
            live = get_if_exists(self.api, path) if self.live_index.may_exist(entry) else None
            return self._apply_or_replace(entry, path, desired, live)
        except KubeRefused as error:
            raise ApplyRejected(error.reason, transient=api_errors.is_transient(error)) from None
        except ValueError:
            raise ApplyRejected("invalid object name", transient=False) from None
        except RecursionError:
            raise ApplyRejected("nested too deeply", transient=False) from None

    def _apply_or_replace(self, entry: ObjectEntry, path: str, desired: Object, live: Object | None) -> ApplyResult:
        reason = managed_reason(entry.kind, desired, live, self.k3s_components, edited=entry.edited)
        if reason:
            return ApplyResult(ApplyAction.SKIPPED, reason)
        if live is not None and live["metadata"].get("deletionTimestamp"):
            raise ApplyRejected("the existing object is being deleted", transient=True)
        if restorable.is_finished_job(desired):
            return self._restore_finished_job(entry, desired, live)
        if live is not None:
            desired = keep_live_fields(self.api, entry, _with_revoked_subjects(entry, desired, live), live)
            if desired == desired_state(entry.kind, live):
                return ApplyResult(ApplyAction.UNCHANGED)
            self._remove_added_fields(entry, desired, live)
        try:
            return self._apply(entry, path, desired, live)
        except KubeRefused as error:
            if (reduced := without_refused_fields(desired, error)) != desired:
                result = self._apply_or_replace(entry, path, reduced, live)
                # Only on creation must an Ingress agree with its class annotation, and two ports not share a node port.
                if entry.kind.kind in {"Ingress", "Service"}:
                    with suppress(KubeRefused):
                        self._write(path, desired)
                return result
            live = get_if_exists(self.api, path) if api_errors.is_immutable_error(error) else None
            if live is None:
                raise
            return self._replace(entry, path, desired, live, error)

    def _remove_added_fields(self, entry: ObjectEntry, desired: Object, live: Object) -> None:
        if self.exact:
            with suppress(KubeRefused):  # applying the object has the workarounds, and reports the rest
                self.api.patch(entry.path, _reverting_patch(entry.kind, desired, live))

    def _restore_finished_job(self, entry: ObjectEntry, desired: Object, live: Object | None) -> ApplyResult:
        """Keep the Job suspended until it has its final status, so that it never runs. Leave a later run alone."""
        job = {key: value for key, value in desired.items() if key != "status"}
        if live is not None and not fields.at(live, "spec", "suspend"):
            return ApplyResult(ApplyAction.UNCHANGED)
        if live is None or not restorable.is_finished_job(live):
            self._write(entry.path, {**job, "spec": {**job["spec"], "suspend": True}})
            self.api.patch(f"{entry.path}/status", {"status": _with_interim_condition(desired["status"])})
        self._write(entry.path, job)
        return ApplyResult(ApplyAction.APPLIED)

    def _apply(self, entry: ObjectEntry, path: str, desired: Object, live: Object | None) -> ApplyResult:
        try:
            applied = self._write(path, desired, take_over=False)
        except KubeRefused as error:
            if not api_errors.is_conflict(error):
                raise
            # The cluster may have created the object since the last check, and then manages it.
            reason = managed_reason(
                entry.kind, desired, get_if_exists(self.api, path), self.k3s_components, edited=entry.edited
            )
            if reason:
                return ApplyResult(ApplyAction.SKIPPED, reason)
            self._write(path, desired)
            own = api_errors.conflicting_managers(error) == {FIELD_MANAGER}
            return ApplyResult(ApplyAction.APPLIED, taken_over="" if own else api_errors.describe_conflicts(error))
        # A no-op apply keeps the resource version, for example if only server defaults differ.
        unchanged = live is not None and _resource_version(live) == _resource_version(applied)
        return ApplyResult(ApplyAction.UNCHANGED if unchanged else ApplyAction.APPLIED)

    def _write(self, path: str, desired: Object, *, take_over: bool = True) -> Object:
        try:
            written = self.api.apply(path, desired, dry_run=False, take_over=take_over)
        except KubeRefused as error:
            if not api_errors.is_apply_limitation(error):
                raise
            exists = get_if_exists(self.api, path) is not None
            written = self.api.patch(path, desired) if exists else self.api.create(path.rpartition("/")[0], desired)
        status = desired.get("status")
        if status is None or status == written.get("status") or has_controller_status(written):
            return written
        try:
            return self.api.patch(f"{path}/status", {"status": status})
        except KubeRefused as error:
            if error.status != HTTPStatus.NOT_FOUND:  # without the subresource, the status was written above
                raise
        return written

    def _replace(self, entry: ObjectEntry, path: str, desired: Object, live: Object, error: KubeRefused) -> ApplyResult:
        changed = ", ".join(
            api_errors.changed_immutable_fields(error, entry.kind, strip_generated_fields(live), desired)
        )
        if not api_errors.may_replace(entry.kind):
            raise ApplyRejected(
                f"the existing object differs in immutable fields: {changed}; delete it if it is not needed",
                transient=False,
            )
        uid = str(live["metadata"].get("uid") or "")
        self.api.delete(path, uid=uid)

        def is_deleted() -> bool:
            return (current := get_if_exists(self.api, path)) is None or current["metadata"].get("uid") != uid

        if not poll(is_deleted, seconds=_DELETE_SECONDS, interval=_POLL_SECONDS):
            raise ApplyRejected("a finalizer is blocking deletion of the existing object", transient=True)
        self._write(path, desired)
        return ApplyResult(ApplyAction.REPLACED, changed)


def _reverting_patch(kind: Resource, desired: Object, live: Object) -> Object:
    """Return the merge patch that reverts an object. Unlike an apply, it removes the fields of other managers."""

    def editable(obj: Object) -> Object:
        metadata = {key: fields.mapping(obj, "metadata", key) for key in ("labels", "annotations")}
        return {key: value for key, value in obj.items() if key != "status"} | {"metadata": metadata}

    if not kind.group and kind.kind in _COMPLETED_BY_CONTROLLERS:
        return {}
    return dict(replacing_patch(editable(desired_state(kind, live)), editable(desired)))


def _with_interim_condition(status: Object) -> Object:
    """Add the condition that Kubernetes requires before a Job's final one. Versions before 1.31 did not record it."""
    conditions = {fields.text(condition, "type"): condition for condition in status["conditions"]}
    interim = {
        name: {**conditions[final], "type": name}
        for final, name in (("Complete", "SuccessCriteriaMet"), ("Failed", "FailureTarget"))
        if final in conditions
    }
    return {**status, "conditions": list((interim | conditions).values())}


def has_controller_status(live: Object) -> bool:
    """Return whether a client other than drkit has written an object's status."""
    return any(
        fields.text(entry, "manager") != FIELD_MANAGER and "f:status" in fields.mapping(entry, "fieldsV1")
        for entry in fields.items(live, "metadata", "managedFields")
    )


def _resource_version(obj: Object) -> str:
    return str(obj["metadata"].get("resourceVersion"))


def object_digest(obj: Object) -> Digest:
    """Return a digest that is independent of key order."""
    text = json.dumps(obj, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).digest()


def with_type_meta(obj: Object, kind: Resource) -> Object:
    """Add ``apiVersion`` and ``kind``, which list items of built-in kinds omit."""
    return {**obj, "apiVersion": kind.api_version, "kind": kind.kind}


def without_refused_fields(desired: Object, error: KubeRefused) -> Object:
    """Return a copy without those refused fields that the object can work without. The comparison reports them."""
    result = copy.deepcopy(desired)
    spec = fields.mapping(result, "spec")
    refused = " ".join(cause.field for cause in error.causes)
    match desired.get("apiVersion"), desired.get("kind"):
        case "v1", "Service":
            for index in _NODE_PORT.findall(refused):
                spec["ports"][int(index)].pop("nodePort", None)
            if "healthCheckNodePort" in refused or "HealthCheck NodePort" in error.server_message:
                spec.pop("healthCheckNodePort", None)
            if "spec.ipFamil" in refused:
                spec.pop("ipFamilies", None)
                spec.pop("ipFamilyPolicy", None)
            if "spec.clusterIP" in refused:
                return restorable.without_cluster_ip(result)
        case "v1", "Pod" if "no PriorityClass with name" in error.server_message:
            spec.pop("priorityClassName", None)
        case "networking.k8s.io/v1", "Ingress" if "kubernetes.io/ingress.class" in refused:
            spec.pop("ingressClassName", None)
    return result


def _with_revoked_subjects(entry: ObjectEntry, desired: Object, live: Object) -> Object:
    """State that a binding has no subjects. The API omits an empty list, and apply leaves omitted fields alone."""
    is_granted = entry.kind.group == "rbac.authorization.k8s.io" and live.get("subjects")
    return {"subjects": [], **desired} if is_granted else desired


def keep_live_fields(api: KubeApi, entry: ObjectEntry, desired: Object, live: Object) -> Object:
    """Return ``desired`` with the fields of the existing object that must not change, above all volume bindings.

    Taking a volume from its claim could make the provisioner delete it. A retained volume that its claim has released
    since the backup is reserved for that claim again.
    """
    if "status" in desired and "status" in live and has_controller_status(live):
        # Without a status subresource, applying the object would overwrite the controller's newer status.
        desired = {**desired, "status": live["status"]}
    spec = fields.mapping(live, "spec")
    if spec and entry.kind.group in {"coordination.k8s.io", restorable.SNAPSHOT_GROUP}:  # the holder, or the binding
        return {**desired, "spec": spec}
    if (entry.kind.group, entry.kind.kind) == ("", "Pod") and not spec.get("priorityClassName"):
        # An earlier attempt may have dropped it.
        return {**desired, "spec": {key: value for key, value in desired["spec"].items() if key != "priorityClassName"}}
    if restorable.is_claim(desired) and spec.get("volumeName"):
        binding = {key: spec.get(key) for key in ("volumeName", "storageClassName", "dataSource", "dataSourceRef")}
        merged = fields.mapping(desired, "spec") | binding
        return {**desired, "spec": {key: value for key, value in merged.items() if value is not None}}
    claim = fields.mapping(spec, "claimRef")
    if (entry.kind.group, entry.kind.kind) != ("", "PersistentVolume") or not claim:
        return desired
    backed_up = fields.mapping(desired, "spec", "claimRef")
    same_claim = "uid" not in backed_up and all(claim.get(key) == backed_up.get(key) for key in ("namespace", "name"))
    retained = spec.get("persistentVolumeReclaimPolicy") == "Retain"
    if same_claim and retained and fields.text(live, "status", "phase") == "Released":
        api.patch(entry.path, {"spec": {"claimRef": {"uid": None, "resourceVersion": None}}})
        return desired
    return {**desired, "spec": {**desired["spec"], "claimRef": claim}}


def find_restriction(api: KubeApi, refused: ObjectEntry, reason: str) -> tuple[str, str] | None:
    """Return the kind and name of the Namespace or CRD whose rules may have become stricter than an object."""
    if "violates PodSecurity" not in reason:
        return "CustomResourceDefinition", f"{refused.kind.plural}.{refused.kind.group}"
    # A controller would use the exemption to start pods that the old cluster never admitted.
    for root, plurals in _POD_CONTROLLERS.items():
        if any(any(list_if_served(api, f"{root}/namespaces/{refused.namespace}/{plural}")) for plural in plurals):
            return None
    return "Namespace", refused.namespace


def exemption_patches(restriction: Object) -> tuple[Object, Object]:
    """Return the patches that lift and reinstate a Namespace's Pod Security level or a CRD's schema."""
    if restriction["kind"] == "Namespace":
        label = "pod-security.kubernetes.io/enforce"
        level = fields.labels(restriction).get(label)
        # Removed rather than overwritten: after a crash, applying the Namespace again reinstates it.
        return {"metadata": {"labels": {label: None}}}, {"metadata": {"labels": {label: level}}}
    versions = fields.items(restriction, "spec", "versions")
    relaxed = copy.deepcopy(versions)
    for version in relaxed:
        version.update(schema=_PERMISSIVE_SCHEMA, selectableFields=[])
        fields.mapping(version, "subresources").pop("scale", None)  # it validates the number of replicas
    return {"spec": {"versions": relaxed}}, {"spec": {"versions": versions}}


def only_defaults(limit_range: Object) -> Object:
    """Return a LimitRange that gives containers their default resources, but has no minimum or maximum."""
    limits = [
        {key: value for key, value in limit.items() if key in {"type", "default", "defaultRequest"}}
        for limit in fields.items(limit_range, "spec", "limits")
        if fields.text(limit, "type") == "Container"
    ]
    return {**limit_range, "spec": {"limits": limits}}
