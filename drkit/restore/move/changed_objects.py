"""Sending the new cluster the objects that were changed, created or deleted in the old one during a move.

Only the differences between the exports are sent. So the other objects keep what the rebuild has adapted in them.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import NamedTuple

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import (
    KubeApi,
    Object,
    Resource,
    get_if_exists,
    is_drkit_object,
    list_if_served,
    patch_if_exists,
)
from drkit.cluster.kube.resources import CLUSTERS, PODS, SECRETS, TypedObject
from drkit.cluster.workloads.pod_specs import controller_identity, list_containers
from drkit.common.errors import RestoreFailed
from drkit.restore.move.old_cluster import start_over_hint
from drkit.sources.images.details import ImageDetails
from drkit.sources.objects.export import exportable_kinds
from drkit.sources.objects.restore.apply import apply
from drkit.sources.objects.restore.apply_object import object_digest, with_type_meta
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects, admission_filter, read_objects
from drkit.sources.objects.restore.owners import FORMER_OWNERS
from drkit.sources.objects.restore.selection import ObjectEntry, SpooledObjects
from drkit.steps.base import RestoreContext, StepCall
from drkit.steps.request import RestoreMode
from drkit.target.admin_api import admin_api
from drkit.target.gate.admission_policy import read_gate
from drkit.target.live_objects import MANIFESTS_SOURCE
from drkit.vault.points.descriptor import SourceEntry


class _Name(NamedTuple):
    """An object, in whichever API version."""

    group: str
    kind: str
    namespace: str
    name: str

    @classmethod
    def of(cls, entry: ObjectEntry) -> "_Name":
        return cls(entry.kind.group, entry.kind.kind, entry.namespace, entry.name)


@dataclass(frozen=True, kw_only=True)
class _State:
    """What a move compares of an object."""

    path: str = field(compare=False)
    images: frozenset[str]
    digest: bytes
    last_schedule: str
    is_finished_job: bool


def has_changed_since_saved(context: RestoreContext, old_api: KubeApi) -> bool:
    """Return whether the old cluster has other objects than the export that the steps read."""
    live = (
        (kind, with_type_meta(obj, kind))
        for kind in exportable_kinds(old_api.discover().resources)
        if (kind.group, kind.plural) not in restorable.SKIPPED_KINDS
        for obj in list_if_served(old_api, kind.path)
    )

    return _states(live) != _states(_all_of(context.shared(BackedUpObjects).load()))


def send_changed_objects(call: StepCall, old_api: KubeApi, *, also_since: Sequence[SourceEntry] = ()) -> None:
    """Bring the new cluster from the first export, or from one of ``also_since``, to the last one. Idempotent.

    Raises:
        RestoreFailed: a change cannot be carried over.
    """
    context = call.context
    api = admin_api(call)
    objects = context.shared(BackedUpObjects).load()
    after = _states(_all_of(objects))

    # The gate has deleted the pods without a controller, and keeps their manifests.
    gate = read_gate(old_api)
    stopped_pods = {_name_of(PODS, pod): pod for pod in (gate.stopped_pods if gate else ())}

    changed: set[_Name] = set()
    for export in (context.sources.usable(MANIFESTS_SOURCE)[0], *also_since):
        before = _states(read_objects(context.vaults, export, call.warn))
        differing = {name for name in {*before, *after} if before.get(name) != after.get(name)} - stopped_pods.keys()
        _require_movable(context, differing, before, after)

        for name in differing & before.keys():
            if _must_be_deleted(name, before[name], after.get(name)):
                api.delete(before[name].path)
        changed |= differing

    entries = [entry for entry in objects.entries if _Name.of(entry) in changed]
    _apply(call, replace(objects, entries=[*entries, *_missing_runs(api, objects)], skipped=()))
    _send_schedule_times(api, objects)

    for pod in stopped_pods.values():
        if get_if_exists(api, PODS.object_path(*fields.namespaced_name(pod))) is None:
            api.create(PODS.collection_path(fields.namespace(pod)), pod)


def _all_of(objects: SpooledObjects) -> Iterator[TypedObject]:
    return ((entry.kind, objects.load_raw(entry)) for entry in chain(objects.entries, objects.skipped))


def _name_of(kind: Resource, obj: Object) -> _Name:
    return _Name(kind.group, kind.kind, *fields.namespaced_name(obj))


def _states(objects: Iterable[TypedObject]) -> dict[_Name, _State]:
    """Return the objects that a restore applies, and the Jobs, which must run neither twice nor never."""
    states = {}
    for kind, obj in objects:
        skipped_by = restorable.skip_reason(obj, kind)
        is_finished_job = restorable.is_finished_job(obj)
        is_finished_by_itself = is_finished_job and skipped_by == restorable.SkipRule.FINISHED
        if skipped_by and not (is_finished_by_itself or _is_scheduled_run(obj)):
            continue

        states[_name_of(kind, obj)] = _State(
            path=kind.object_path(*fields.namespaced_name(obj)),
            images=frozenset(fields.text(container, "image") for container in list_containers(obj)),
            digest=object_digest(restorable.desired_state(kind, obj)),
            last_schedule=fields.text(obj, "status", "lastScheduleTime") if kind.group == "batch" else "",
            is_finished_job=is_finished_job,
        )

    return states


def _is_scheduled_run(obj: Object) -> bool:
    owner_kind, _namespace, _name = controller_identity(obj) or ("", "", "")
    return owner_kind == "CronJob" and not is_drkit_object(obj)


def _require_movable(
    context: RestoreContext, differing: Iterable[_Name], before: Mapping[_Name, _State], after: Mapping[_Name, _State]
) -> None:
    """Refuse the changes that come too late: the database servers exist, and the nodes have got the stored images."""
    stores_images = any(ImageDetails.of(entry).saved for entry in context.sources.values() if entry.kind == "images")
    known_images = frozenset[str]().union(*(state.images for state in before.values()))

    for name in sorted(differing):
        has_new_image = name in after and not after[name].images <= known_images
        if name.group == CLUSTERS.group or (stores_images and has_new_image):
            raise RestoreFailed(
                f"{name.kind} {name.namespace}/{name.name} was changed during the move, and cannot be carried over",
                start_over_hint(context.plan),
                explains_resume=True,
            )


def _must_be_deleted(name: _Name, before: _State, after: _State | None) -> bool:
    if after is None:
        return name.kind != "PersistentVolume"  # its provisioner might delete the data

    # The new cluster has the Job unfinished, and would run it again.
    return after.is_finished_job and not before.is_finished_job


def _missing_runs(api: KubeApi, objects: SpooledObjects) -> Iterator[ObjectEntry]:
    """Yield the unfinished Jobs of CronJobs. The new cluster takes their time for done, and would not create them."""
    for entry in objects.skipped:
        if entry.kind.kind != "Job":
            continue

        job = objects.load_raw(entry)
        if _is_scheduled_run(job) and not restorable.is_finished_job(job) and get_if_exists(api, entry.path) is None:
            yield entry


def _apply(call: StepCall, objects: SpooledObjects) -> None:
    api = admin_api(call)
    admit = admission_filter(call.context)

    def transform(obj: Object) -> Object | None:
        admitted = admit(obj)
        if admitted is None or admitted["kind"] != "Secret":
            return admitted

        # A later step gives the Secrets of CloudNativePG back to the owners in this annotation.
        live = get_if_exists(api, SECRETS.object_path(*fields.namespaced_name(admitted)))
        owners = fields.text(live, "metadata", "annotations", FORMER_OWNERS)
        if not owners:
            return admitted

        annotations = {**fields.mapping(admitted, "metadata", "annotations"), FORMER_OWNERS: owners}
        return {**admitted, "metadata": {**admitted["metadata"], "annotations": annotations}}

    if objects.entries:
        # A rebuild from manifests applies the limits at its end, from the last export.
        defer_limits = call.context.plan.mode is RestoreMode.MANIFESTS
        apply(api, objects, transform, in_use=True, exact=True, defer_limits=defer_limits)


def _send_schedule_times(api: KubeApi, objects: SpooledObjects) -> None:
    """Tell each CronJob when it was last due. Its controller counts from then, or else from the CronJob's creation."""
    for entry in objects.entries:
        if (entry.kind.group, entry.kind.kind) != ("batch", "CronJob"):
            continue

        old = objects.load_raw(entry)
        last_due = fields.text(old, "status", "lastScheduleTime") or old["metadata"]["creationTimestamp"]
        times = {"lastScheduleTime": last_due, "lastSuccessfulTime": fields.at(old, "status", "lastSuccessfulTime")}
        patch_if_exists(api, f"{entry.path}/status", {"status": times})
