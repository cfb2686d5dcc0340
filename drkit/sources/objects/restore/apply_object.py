"""Compare one object with the live cluster, then skip, apply or recreate it.

``desired`` is the object as the restore wants it. ``live`` is the object as the cluster has it, or None if it is
missing. ``ObjectApplier`` starts with the mildest request, and goes further only if the API server refuses:

1. Apply the object server-side, without taking fields from other field managers.
2. After a conflict, take these fields over.
3. If the object can work without the refused fields, apply it without them.
4. If immutable fields differ, delete and recreate the object, provided that it has no state beyond its manifest.
"""

from __future__ import annotations

import hashlib
import json
import logging
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from enum import Enum
from http import HTTPStatus
from typing import Final

from drkit.cluster.gitops.pauses import with_live_pause
from drkit.cluster.kube import api_errors, fields, restorable
from drkit.cluster.kube.api import FIELD_MANAGER, KubeApi, Object, Resource, get_if_exists, list_if_served
from drkit.cluster.kube.object_diff import replacing_patch
from drkit.cluster.kube.restorable import desired_state, strip_generated_fields
from drkit.cluster.workloads.pod_specs import NamespacedName
from drkit.common.errors import KubeRefused
from drkit.common.waiting import poll
from drkit.sources.objects.restore.cluster_managed import K3sComponents, managed_reason
from drkit.sources.objects.restore.selection import ObjectEntry
from drkit.sources.objects.restore.workarounds import without_refused_fields

Digest = bytes

RESERVE_FOR_CLAIM: Final = {"uid": None, "resourceVersion": None}
"""The merge patch for a ``claimRef`` after which a released volume is bound to the next claim of that name."""

_DELETE_SECONDS: Final = 30.0
_POLL_SECONDS: Final = 0.2
_MAX_SINGLE_GETS: Final = 8
"""Up to this many objects of a kind are fetched individually instead of listed."""

_COMPLETED_BY_CONTROLLERS: Final = frozenset({"Pod", "PersistentVolume", "PersistentVolumeClaim"})
"""Core kinds to which controllers add fields that must stay, such as a pod's node or a claim's volume."""
_CLAIM_BINDING_FIELDS: Final = ("volumeName", "storageClassName", "dataSource", "dataSourceRef")
_MUTABLE_IN_STATEFUL_SET: Final = tuple(
    f"spec.{name}"
    for name in (
        "replicas",
        "ordinals",
        "template",
        "updateStrategy",
        "persistentVolumeClaimRetentionPolicy",
        "minReadySeconds",
    )
)
"""From ``ValidateStatefulSetUpdate`` in Kubernetes."""
_SPEC_FIELD: Final = re.compile(r"spec\.(?P<key>\w+)")
_NO_PERMISSION: Final = re.compile(r"cannot \w+ resource|attempting to grant RBAC")
"""The account that previews an undo may be another one than the account that carries it out."""
_INTERIM_JOB_CONDITIONS: Final = {"Complete": "SuccessCriteriaMet", "Failed": "FailureTarget"}
"""For each final condition of a Job, the one that must precede it."""

_log = logging.getLogger(__name__)


class ApplyAction(Enum):
    """The action taken for an object."""

    UNCHANGED = "unchanged"
    APPLIED = "applied"
    SKIPPED = "skipped"
    """k3s or the API server manages the object, so the backup must not overwrite it."""
    REPLACED = "replaced"
    """The live object was deleted and created again."""


@dataclass(frozen=True)
class ApplyResult:
    """The result for one object. ``reason`` explains a skip, or lists the fields that forced a replacement."""

    action: ApplyAction
    reason: str = ""
    taken_over: str = ""
    """The fields that drkit took from other field managers, if any, such as ``kubectl-patch: .spec.replicas``."""


class ApplyRejected(Exception):
    """An object could not be applied. If the error is ``transient``, another attempt may succeed."""

    def __init__(self, reason: str, *, transient: bool) -> None:
        super().__init__(reason)
        self.reason = reason
        self.transient = transient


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
        may_exist = self.live_index.may_exist(entry)
        if may_exist and self.live_index.matches(entry, object_digest(desired)):
            return ApplyResult(ApplyAction.UNCHANGED)

        try:
            path = entry.path
            live = get_if_exists(self.api, path) if may_exist else None
            return self._apply_or_replace(entry, path, desired, live)
        except KubeRefused as error:
            raise ApplyRejected(error.reason, transient=api_errors.is_transient(error)) from None
        except ValueError:
            raise ApplyRejected("invalid object name", transient=False) from None
        except RecursionError:
            raise ApplyRejected("nested too deeply", transient=False) from None

    def _apply_or_replace(self, entry: ObjectEntry, path: str, desired: Object, live: Object | None) -> ApplyResult:
        if reason := managed_reason(entry.kind, desired, live, self.k3s_components, edited=entry.edited):
            return ApplyResult(ApplyAction.SKIPPED, reason)
        if live is not None and live["metadata"].get("deletionTimestamp"):
            raise ApplyRejected("the existing object is being deleted", transient=True)
        if restorable.is_finished_job(desired):
            return self._restore_finished_job(entry, desired, live)

        if live is not None:
            desired = _with_revoked_subjects(entry, desired, live)
            desired = keep_live_fields(self.api, entry, desired, live)
            if desired == desired_state(entry.kind, live):
                return ApplyResult(ApplyAction.UNCHANGED)

            if self.exact:
                with suppress(KubeRefused):  # the apply below works around a refusal, or reports it
                    self.api.patch(path, _reverting_patch(entry.kind, desired, live))

        try:
            return self._apply(entry, path, desired, live)
        except KubeRefused as error:
            result = self._work_around(error, entry, desired, live)
            if result is None:
                raise
            return result

    def _apply(self, entry: ObjectEntry, path: str, desired: Object, live: Object | None) -> ApplyResult:
        try:
            applied = self._write(path, desired, take_over=False)
        except KubeRefused as error:
            if not api_errors.is_conflict(error):
                raise
            return self._take_over(entry, desired, error)

        # A no-op apply keeps the resource version, for example if only the API server's defaults differ.
        if live is not None and _resource_version(live) == _resource_version(applied):
            return ApplyResult(ApplyAction.UNCHANGED)
        return ApplyResult(ApplyAction.APPLIED)

    def _take_over(self, entry: ObjectEntry, desired: Object, conflict: KubeRefused) -> ApplyResult:
        # The cluster may have created the object since the last check, and then manages it.
        live = get_if_exists(self.api, entry.path)
        if reason := managed_reason(entry.kind, desired, live, self.k3s_components, edited=entry.edited):
            return ApplyResult(ApplyAction.SKIPPED, reason)

        self._write(entry.path, desired)

        if api_errors.conflicting_managers(conflict) == {FIELD_MANAGER}:  # the fields were drkit's own
            return ApplyResult(ApplyAction.APPLIED)
        return ApplyResult(ApplyAction.APPLIED, taken_over=api_errors.describe_conflicts(conflict))

    def _work_around(
        self, error: KubeRefused, entry: ObjectEntry, desired: Object, live: Object | None
    ) -> ApplyResult | None:
        """Restore a refused object in another way. Return None if there is no such way."""
        reduced = without_refused_fields(desired, error)
        if reduced != desired:
            _log.info("applying %s without some fields: the API server refused them", entry)
            result = self._apply_or_replace(entry, entry.path, reduced, live)

            # The complete object may be accepted as an update. Only on creation must an Ingress agree with its class
            # annotation, and must the ports of a Service have different node ports.
            if entry.kind.kind in {"Ingress", "Service"}:
                with suppress(KubeRefused):
                    self._write(entry.path, desired)
            return result

        if not api_errors.is_immutable_error(error):
            return None

        current = get_if_exists(self.api, entry.path)
        if current is None:
            return None
        return self._replace(entry, desired, current, error)

    def _replace(self, entry: ObjectEntry, desired: Object, live: Object, error: KubeRefused) -> ApplyResult:
        changed_fields = find_immutable_fields(error, entry, desired, live)
        changed = ", ".join(changed_fields)
        if not api_errors.may_replace(entry.kind):
            if self.exact:
                self._revert_other_fields(entry, with_live_values(desired, live, changed_fields), live)

            raise ApplyRejected(
                f"the existing object differs in immutable fields: {changed}; delete it if it is not needed",
                transient=False,
            )

        _log.info("deleting and recreating %s: immutable fields differ", entry)
        uid = str(live["metadata"].get("uid") or "")
        self.api.delete(entry.path, uid=uid)

        def is_deleted() -> bool:
            current = get_if_exists(self.api, entry.path)
            return current is None or current["metadata"].get("uid") != uid

        if not poll(is_deleted, seconds=_DELETE_SECONDS, interval=_POLL_SECONDS):
            raise ApplyRejected("a finalizer is blocking deletion of the existing object", transient=True)

        self._write(entry.path, desired)
        return ApplyResult(ApplyAction.REPLACED, changed)

    def _revert_other_fields(self, entry: ObjectEntry, desired: Object, live: Object) -> None:
        with suppress(KubeRefused):  # the object is reported in any case
            self.api.patch(entry.path, _reverting_patch(entry.kind, desired, live))
            self._write(entry.path, desired)

    def _restore_finished_job(self, entry: ObjectEntry, desired: Object, live: Object | None) -> ApplyResult:
        """Keep the Job suspended until it has its final status, so that it never runs."""
        # A live Job that is not suspended has been restored already, or is a later run.
        if live is not None and not fields.at(live, "spec", "suspend"):
            return ApplyResult(ApplyAction.UNCHANGED)

        job = {key: value for key, value in desired.items() if key != "status"}
        if live is None or not restorable.is_finished_job(live):
            suspended_job = {**job, "spec": {**job["spec"], "suspend": True}}
            self._write(entry.path, suspended_job)
            self.api.patch(f"{entry.path}/status", {"status": _with_interim_condition(desired["status"])})

        self._write(entry.path, job)
        return ApplyResult(ApplyAction.APPLIED)

    def _write(self, path: str, desired: Object, *, take_over: bool = True) -> Object:
        """Write an object, and its status unless a controller has written one. Return the stored object."""
        try:
            written = self.api.apply(path, desired, dry_run=False, take_over=take_over)
        except KubeRefused as error:
            if not api_errors.is_apply_limitation(error):
                raise
            # Server-side apply cannot handle some valid objects, such as those with duplicate keys in a list.
            written = self._create_or_patch(path, desired)

        status = desired.get("status")
        if status is None or status == written.get("status") or has_controller_status(written):
            return written

        try:
            return self.api.patch(f"{path}/status", {"status": status})
        except KubeRefused as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            return written  # the kind has no status subresource, so the status was written with the object

    def _create_or_patch(self, path: str, desired: Object) -> Object:
        if get_if_exists(self.api, path) is not None:
            return self.api.patch(path, desired)

        collection, _, _name = path.rpartition("/")
        return self.api.create(collection, desired)


class LiveObjectIndex:
    """Digests of one phase's live objects, to skip unchanged ones cheaply. Thread-safe after ``refresh``."""

    def __init__(self, api: KubeApi) -> None:
        self._api = api
        self._digests: dict[Resource, dict[NamespacedName, Digest]] = {}
        self._unlisted: set[Resource] = set()

    def refresh(self, entries: Iterable[ObjectEntry]) -> None:
        """Replace the index with the live state of these entries."""
        names_by_kind: dict[Resource, set[NamespacedName]] = {}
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
        return self._digest_of(entry) == desired

    def may_exist(self, entry: ObjectEntry) -> bool:
        """Return whether the object exists or its kind could not be listed."""
        return entry.kind in self._unlisted or self._digest_of(entry) is not None

    def _digest_of(self, entry: ObjectEntry) -> Digest | None:
        digests = self._digests.get(entry.kind, {})
        return digests.get((entry.namespace, entry.name))

    def _read_digests(self, kind: Resource, names: set[NamespacedName]) -> dict[NamespacedName, Digest]:
        objects: Iterable[Object]
        if len(names) > _MAX_SINGLE_GETS:
            objects = list_if_served(self._api, kind.path)
        else:
            objects = self._get_individually(kind, names)

        digests: dict[NamespacedName, Digest] = {}
        for obj in objects:
            name = fields.namespaced_name(obj)
            if name in names:
                comparable = desired_state(kind, with_type_meta(obj, kind))
                digests[name] = object_digest(comparable)

        return digests

    def _get_individually(self, kind: Resource, names: set[NamespacedName]) -> Iterable[Object]:
        for namespace, name in sorted(names):
            try:
                obj = get_if_exists(self._api, kind.object_path(namespace, name))
            except ValueError:
                continue  # the invalid name is reported when the object is applied

            if obj is not None:
                yield obj


def keep_live_fields(api: KubeApi, entry: ObjectEntry, desired: Object, live: Object) -> Object:
    """Return ``desired`` with the fields of the existing object that must not change, above all volume bindings.

    Taking a volume from its claim could make the provisioner delete it. A retained volume that its claim has released
    since the backup is reserved for that claim again. Only that case writes to the cluster.
    """
    if (entry.kind.group, entry.kind.kind) == ("", "PersistentVolume"):
        return _keep_claim_of_volume(api, entry, desired, live)
    return with_fixed_fields(entry, desired, live)


def with_fixed_fields(entry: ObjectEntry, desired: Object, live: Object) -> Object:
    """Return what ``keep_live_fields`` does for every kind but a PersistentVolume. Nothing is changed."""
    desired = with_live_pause(desired, live)

    if "status" in desired and "status" in live and has_controller_status(live):
        # Without a status subresource, applying the object would overwrite the controller's newer status.
        desired = {**desired, "status": live["status"]}

    group_kind = (entry.kind.group, entry.kind.kind)
    live_spec = fields.mapping(live, "spec")

    if live_spec and entry.kind.group in {"coordination.k8s.io", restorable.SNAPSHOT_GROUP}:
        # The spec names the holder of a Lease, or the binding of a volume snapshot.
        return {**desired, "spec": live_spec}

    if group_kind == ("", "Pod") and not live_spec.get("priorityClassName"):
        # An earlier attempt may have created the pod without its class; see without_refused_fields.
        spec = {key: value for key, value in desired["spec"].items() if key != "priorityClassName"}
        return {**desired, "spec": spec}

    if restorable.is_claim(desired) and live_spec.get("volumeName"):
        binding = {key: live_spec.get(key) for key in _CLAIM_BINDING_FIELDS}
        binding["resources"] = live_spec.get("resources")  # a claim cannot shrink, and an undo has no reason to grow it
        merged = fields.mapping(desired, "spec") | binding
        spec = {key: value for key, value in merged.items() if value is not None}
        return {**desired, "spec": spec}

    if group_kind == ("apps", "StatefulSet") and _claim_names(desired) == _claim_names(live) != []:
        # The user has recreated it to enlarge its claims. The templates cannot change, and the claims exist.
        return {**desired, "spec": {**desired["spec"], "volumeClaimTemplates": _claim_templates(entry, live)}}

    if group_kind == ("", "Service") and _has_address(desired) and _has_address(live):
        # A Service that was recreated has another address, which cannot change.
        addresses = {key: live_spec[key] for key in ("clusterIP", "clusterIPs") if key in live_spec}
        return {**desired, "spec": {**desired["spec"], **addresses}}

    return desired


def _claim_names(stateful_set: Object) -> list[str]:
    return [fields.name(template) for template in fields.items(stateful_set, "spec", "volumeClaimTemplates")]


def _claim_templates(entry: ObjectEntry, live: Object) -> list[Object]:
    return fields.items(desired_state(entry.kind, live), "spec", "volumeClaimTemplates")


def with_live_values(desired: Object, live: Object, paths: Iterable[str]) -> Object:
    """Return ``desired`` with the live value of each field of its spec that has one of these paths in it."""
    keys = {match["key"] for path in paths if (match := _SPEC_FIELD.match(path))}
    if not keys:
        return desired

    spec = {key: value for key, value in fields.mapping(desired, "spec").items() if key not in keys}
    spec |= {key: value for key, value in fields.mapping(live, "spec").items() if key in keys}
    return {**desired, "spec": spec}


def try_change(api: KubeApi, entry: ObjectEntry, desired: Object, live: Object | None) -> KubeRefused | None:
    """Have the API server try the revert or the creation of an object, and return its refusal. Nothing is changed."""
    try:
        if live is None or keeps_added_fields(entry.kind):
            api.apply(entry.path, desired, dry_run=True)
        else:
            api.patch(entry.path, _reverting_patch(entry.kind, desired, live), dry_run=True)
    except KubeRefused as error:
        has_way_around = (
            api_errors.is_apply_limitation(error)
            or without_refused_fields(desired, error) != desired
            or (api_errors.is_immutable_error(error) and api_errors.may_replace(entry.kind))
        )
        says_nothing = api_errors.is_transient(error) or _NO_PERMISSION.search(error.server_message)
        return None if has_way_around or says_nothing else error

    return None


def find_immutable_fields(error: KubeRefused, entry: ObjectEntry, desired: Object, live: Object) -> tuple[str, ...]:
    """Return the paths of the fields that a refused request would have changed, and that cannot change."""
    paths = api_errors.changed_immutable_fields(error, entry.kind, strip_generated_fields(live), desired)
    if entry.kind.kind != "StatefulSet":
        return paths

    # The refusal names only "spec".
    return tuple(path for path in paths if not path.startswith(_MUTABLE_IN_STATEFUL_SET))


def _has_address(service: Object) -> bool:
    return fields.text(service, "spec", "clusterIP") not in {"", "None"}


def _keep_claim_of_volume(api: KubeApi, entry: ObjectEntry, desired: Object, live: Object) -> Object:
    live_claim = fields.mapping(live, "spec", "claimRef")
    if not live_claim:
        return desired

    desired_claim = fields.mapping(desired, "spec", "claimRef")
    has_same_name = all(live_claim.get(key) == desired_claim.get(key) for key in ("namespace", "name"))
    is_for_same_claim = has_same_name and "uid" not in desired_claim
    is_retained = fields.text(live, "spec", "persistentVolumeReclaimPolicy") == "Retain"
    is_released = fields.text(live, "status", "phase") == "Released"

    if is_for_same_claim and is_retained and is_released:
        _log.info("reserving %s for its claim again: it was released since the backup", entry)
        api.patch(entry.path, {"spec": {"claimRef": RESERVE_FOR_CLAIM}})
        return desired

    return {**desired, "spec": {**desired["spec"], "claimRef": live_claim}}


def _with_revoked_subjects(entry: ObjectEntry, desired: Object, live: Object) -> Object:
    """Give a role binding without subjects an empty list, which revokes the subjects of the live one.

    The API omits an empty list, and apply leaves omitted fields alone.
    """
    if entry.kind.group == "rbac.authorization.k8s.io" and live.get("subjects"):
        return {"subjects": [], **desired}
    return desired


def keeps_added_fields(kind: Resource) -> bool:
    """Return whether even an exact apply leaves the fields that were added to such an object."""
    return not kind.group and kind.kind in _COMPLETED_BY_CONTROLLERS


def _reverting_patch(kind: Resource, desired: Object, live: Object) -> Object:
    """Return the merge patch that reverts an object. Unlike an apply, it removes the fields of other managers."""
    if keeps_added_fields(kind):
        return {}

    current = desired_state(kind, live)
    return dict(replacing_patch(_editable_fields(current), _editable_fields(desired)))


def _editable_fields(obj: Object) -> Object:
    editable = {key: value for key, value in obj.items() if key != "status"}
    editable["metadata"] = {key: fields.mapping(obj, "metadata", key) for key in ("labels", "annotations")}
    return editable


def _with_interim_condition(status: Object) -> Object:
    """Add the condition that Kubernetes requires before a Job's final one. Versions before 1.31 did not record it."""
    recorded = {fields.text(condition, "type"): condition for condition in status["conditions"]}

    conditions: dict[str, Object] = {}
    for final, interim in _INTERIM_JOB_CONDITIONS.items():
        if final in recorded:
            conditions[interim] = {**recorded[final], "type": interim}
    conditions.update(recorded)

    return {**status, "conditions": list(conditions.values())}


def has_controller_status(live: Object) -> bool:
    """Return whether a client other than drkit has written an object's status."""
    return any(
        fields.text(entry, "manager") != FIELD_MANAGER and "f:status" in fields.mapping(entry, "fieldsV1")
        for entry in fields.items(live, "metadata", "managedFields")
    )


def _resource_version(obj: Object) -> str:
    return str(obj["metadata"].get("resourceVersion"))


def object_digest(obj: Object) -> Digest:
    """Return the SHA-256 of an object, independent of the order of its keys."""
    text = json.dumps(obj, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).digest()


def with_type_meta(obj: Object, kind: Resource) -> Object:
    """Add ``apiVersion`` and ``kind``, which list items of built-in kinds omit."""
    return {**obj, "apiVersion": kind.api_version, "kind": kind.kind}
