"""Compare a cluster with the raw export, kind by kind.

A restore does this after it has applied the objects, or restored the datastore. Its *transform* is the function that
adapts each object to the target. An object is *excluded* if the transform returns None, and *skipped* if a ``SkipRule``
leaves it out of the restore, as for the pods of a Deployment.

Every object and field that differs is either explained by a named rule (``difference_rules``) or reported.
Extra objects are not errors, since a new cluster creates objects of its own.

An object has three forms here:

- *raw*: as the old cluster had it.
- *requested*: as the restore wanted it, without generated fields and after the transform.
- *live*: as the cluster has it now.

The comparison is between raw and live, so it also finds what the restore has dropped by mistake. The requested form
only explains the changes that the transform made on purpose.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Final

from drkit.cluster.gitops.pauses import with_live_pause
from drkit.cluster.kube import fields, object_diff
from drkit.cluster.kube.api import DRKIT_LABELS, KubeApi, Object, Resource, get_if_exists, list_if_served
from drkit.cluster.kube.object_diff import FieldChange, ObjectChange
from drkit.cluster.kube.restorable import SKIPPED_KINDS, SkipRule, has_unknown_operator, is_finished_job
from drkit.common.errors import KubeRefused
from drkit.sources.objects.export import kind_directory
from drkit.sources.objects.restore import readiness
from drkit.sources.objects.restore.apply import Transform
from drkit.sources.objects.restore.apply_object import with_type_meta
from drkit.sources.objects.restore.cluster_managed import K3sComponents, managed_reason
from drkit.sources.objects.restore.difference_rules import ListEvents, ObjectPair, explain_difference, find_losses
from drkit.sources.objects.restore.selection import ObjectEntry, SpooledObjects

# The names of the rules that are neither a SkipRule nor a DifferenceRule. docs/guides/objects.md explains them.
REQUESTED: Final = "requested"
EXPIRED: Final = "expired"
CLUSTER_MANAGED: Final = "cluster-managed"

_SHORT_LIVED_KINDS: Final = frozenset(
    {"Pod", "ReplicaSet", "ControllerRevision", "Job", "EndpointSlice", "PersistentVolumeClaim", "Secret"}
    | {"CertificateRequest", "Order", "Challenge"}
)
"""Owners create these on demand and under new names. Any other generated object must come back under its name."""


@dataclass(frozen=True)
class KindVerification:
    """The result for one kind. Names are ``NAMESPACE/NAME`` or ``NAME``.

    Attributes:
        kind: for example ``apps/deployments``.
        expected: the number of restorable objects in the backup.
        excluded: how many of those were excluded.
        found: how many of those exist in the cluster.
        missing: restorable objects that do not exist.
        different: objects with fields that no rule explains, and those fields.
        managed: cluster-managed objects that are missing or differ.
        omitted: objects, pods and revisions that were skipped and that nothing has replaced, each with the reason.
        explained: the number of objects to which each rule applied.
    """

    kind: str
    expected: int
    excluded: int = 0
    found: int = 0
    missing: tuple[str, ...] = ()
    different: tuple[ObjectChange, ...] = ()
    managed: tuple[str, ...] = ()
    omitted: tuple[str, ...] = ()
    explained: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class ObjectVerification:
    """The results for all kinds that have objects."""

    kinds: tuple[KindVerification, ...]

    @property
    def complete(self) -> bool:
        """Whether nothing is missing."""
        return not any(kind.missing for kind in self.kinds)

    @property
    def equal(self) -> bool:
        """Whether a rule explains every difference."""
        return self.complete and not self.differing

    @property
    def differing(self) -> int:
        """The number of objects that differ without an explanation, or that were left out and not replaced."""
        return sum(len(kind.different) + len(kind.omitted) for kind in self.kinds)

    def without_owners(self) -> ObjectVerification:
        """Leave out the differences in owner references, which a later step restores and reports."""
        return ObjectVerification(tuple(_without_owners(kind) for kind in self.kinds))


def _without_owners(result: KindVerification) -> KindVerification:
    different = []
    for change in result.different:
        other_fields = tuple(item for item in change.fields if not item.path.startswith("metadata.ownerReferences"))
        if other_fields:
            different.append(replace(change, fields=other_fields))

    return replace(result, different=tuple(different))


def verify_objects(
    api: KubeApi,
    expected: SpooledObjects,
    transform: Transform = lambda obj: obj,
) -> ObjectVerification:
    """Compare the cluster with the raw objects. Those of a kind that cannot be listed count as missing.

    Args:
        transform: returns an object's expected state after workloads are resumed, or ``None`` if it was excluded.

    Raises:
        KubeUnreachable, KubeRefused: the cluster cannot be read.
    """
    entries_by_kind: dict[Resource, list[ObjectEntry]] = {}
    for entry in (*expected.entries, *expected.skipped):
        entries_by_kind.setdefault(entry.kind, []).append(entry)

    served = {(resource.group, resource.plural): resource for resource in api.discover().resources}
    comparison = ObjectComparison(
        objects=expected,
        transform=transform,
        components=readiness.read_k3s_components(api),
        expired=_find_expired_jobs(api, expected),
        list_events=cache(partial(_list_events, api)),
    )

    def compare_kind(kind: Resource) -> KindVerification:
        for version in _versions_to_list(kind, served):
            with suppress(KubeRefused):
                live = (obj for page in api.pages(version.path) for obj in page["items"])
                return comparison.compare(kind, entries_by_kind[kind], live)

        return comparison.compare(kind, entries_by_kind[kind], live=())

    kinds = sorted(entries_by_kind, key=lambda kind: (kind.group, kind.plural))
    return ObjectVerification(tuple(compare_kind(kind) for kind in kinds))


def find_missing(objects: SpooledObjects, comparison: ObjectVerification) -> list[ObjectEntry]:
    """Return the entries of the objects that the comparison did not find."""
    missing = {(result.kind, name) for result in comparison.kinds for name in result.missing}
    if not missing:
        return []

    return [
        entry
        for entry in objects.entries
        if (kind_directory(entry.kind), qualified_name(entry.namespace, entry.name)) in missing
    ]


def _versions_to_list(kind: Resource, served: Mapping[tuple[str, str], Resource]) -> list[Resource]:
    """Return the API versions in which to try to list a kind: that of the backup, then the cluster's preferred one."""
    resource_type = (kind.group, kind.plural)
    if resource_type not in served or resource_type in SKIPPED_KINDS:
        return []

    preferred = served[resource_type]
    return [kind] if preferred == kind else [kind, preferred]


def _list_events(api: KubeApi, namespace: str) -> list[Object]:
    try:
        return list(list_if_served(api, f"/api/v1/namespaces/{namespace}/events"))
    except KubeRefused:
        # If this error reached verify_objects, all objects of the kind that is being compared would count as missing.
        return []


def _find_expired_jobs(api: KubeApi, objects: SpooledObjects) -> set[str]:
    """Return the old UIDs of the Jobs that have a time to live and no longer exist."""
    uids = set()
    for entry in (*objects.entries, *objects.skipped):
        if (entry.kind.group, entry.kind.kind) != ("batch", "Job"):
            continue

        job = objects.load_raw(entry)
        spec = fields.mapping(job, "spec")
        can_expire = "ttlSecondsAfterFinished" in spec and not spec.get("suspend")

        with suppress(KubeRefused, ValueError):  # the Job then counts as missing
            if can_expire and get_if_exists(api, entry.path) is None:
                uids.add(fields.text(job, "metadata", "uid"))

    return uids - {""}


@dataclass
class _Tally:
    """The fields of a ``KindVerification`` while they are collected."""

    found: int = 0
    excluded: int = 0
    missing: list[str] = field(default_factory=list)
    different: list[ObjectChange] = field(default_factory=list)
    managed: list[str] = field(default_factory=list)
    omitted: list[str] = field(default_factory=list)
    explained: Counter[str] = field(default_factory=Counter)


class ObjectComparison:
    """Compares spooled objects with live ones. ``expired`` has the old UIDs of Jobs that their TTL removed."""

    def __init__(
        self,
        objects: SpooledObjects,
        transform: Transform,
        components: K3sComponents,
        expired: Collection[str] = (),
        list_events: ListEvents = lambda _: (),
    ) -> None:
        self._list_events = list_events
        self._objects = objects
        self._transform = transform
        self._components = components
        self._expired = expired
        self._lost_volumes = {entry.name for entry in objects.skipped if entry.skipped_by == SkipRule.LOST_VOLUME}

    def compare(self, kind: Resource, entries: Sequence[ObjectEntry], live: Iterable[Object]) -> KindVerification:
        """Compare all entries of one kind, skipped ones included, with the items that the API lists."""
        unmatched = {(entry.namespace, entry.name): entry for entry in entries}
        tally = _Tally()

        for item in live:
            name = fields.namespaced_name(item)
            if name in unmatched:
                self._check(unmatched.pop(name), with_type_meta(item, kind), tally)

        for entry in unmatched.values():
            self._check(entry, None, tally)

        return KindVerification(
            kind=kind_directory(kind),
            expected=sum(not entry.skipped_by for entry in entries),
            excluded=tally.excluded,
            found=tally.found,
            missing=tuple(tally.missing),
            different=tuple(tally.different),
            managed=tuple(tally.managed),
            omitted=tuple(tally.omitted),
            explained=dict(tally.explained),
        )

    def _check(self, entry: ObjectEntry, live: Object | None, tally: _Tally) -> None:
        if entry.skipped_by:
            self._check_skipped(entry, live, tally)
            return

        requested = self._transform(self._objects.load(entry))
        if requested is None:
            tally.excluded += 1
            tally.explained[REQUESTED] += 1
        elif live is None:
            self._check_missing(entry, requested, tally)
        else:
            self._check_existing(entry, requested, live, tally)

    def _check_skipped(self, entry: ObjectEntry, live: Object | None, tally: _Tally) -> None:
        reason = self._describe_omission(entry) if live is None else ""
        if reason:
            tally.omitted.append(f"{qualified_name(entry.namespace, entry.name)} ({reason})")
        else:
            tally.explained[str(entry.skipped_by)] += 1

    def _check_missing(self, entry: ObjectEntry, requested: Object, tally: _Tally) -> None:
        name = qualified_name(entry.namespace, entry.name)

        if self._has_expired(entry):
            tally.explained[EXPIRED] += 1
        elif managed_reason(entry.kind, requested, None, self._components):
            tally.managed.append(name)
            tally.explained[CLUSTER_MANAGED] += 1
        elif is_finished_job(requested):  # operators and hooks clean these up
            tally.omitted.append(f"{name} (it had finished)")
        else:
            tally.missing.append(name)

    def _check_existing(self, entry: ObjectEntry, requested: Object, live: Object, tally: _Tally) -> None:
        old = with_live_pause(self._objects.load_raw(entry), live)
        pair = ObjectPair(entry.kind, old=old, new=live, lost_volumes=self._lost_volumes)
        tally.found += 1
        tally.omitted += find_losses(pair, self._list_events)

        changes = _changed_fields(entry.kind, pair.old, live)
        # An empty name means that no rule explains the field.
        rule_by_path = {change.path: explain_difference(pair, change.path) for change in changes}
        if not all(rule_by_path.values()):
            for path in self._find_requested_changes(entry, requested, live):
                rule_by_path[path] = REQUESTED
        tally.explained.update({rule for rule in rule_by_path.values() if rule})

        unexplained = tuple(change for change in changes if not rule_by_path[change.path])
        if not unexplained:
            return

        # The user's changes to an object that k3s manages are not restored, so they are reported.
        if not entry.edited and managed_reason(entry.kind, requested, live, self._components):
            tally.managed.append(qualified_name(entry.namespace, entry.name))
            tally.explained[CLUSTER_MANAGED] += 1
        else:
            kind = kind_directory(entry.kind)
            tally.different.append(ObjectChange(kind, entry.namespace, entry.name, object_diff.CHANGED, unexplained))

    def _find_requested_changes(self, entry: ObjectEntry, requested: Object, live: Object) -> set[str]:
        """Return the paths that the transform has changed, except where the cluster has lost the requested value."""
        by_transform = _changed_fields(entry.kind, self._objects.load(entry), requested)
        by_cluster = _changed_fields(entry.kind, requested, live)

        unmet = {change.path for change in by_cluster if change.change != object_diff.ADDED}
        return {change.path for change in by_transform} - unmet

    def _has_expired(self, entry: ObjectEntry) -> bool:
        """Return whether the object is an expired Job, or was garbage-collected with one."""
        metadata = self._objects.load_raw(entry)["metadata"]
        if fields.text(metadata, "uid") in self._expired:
            return True

        owners = fields.items(metadata, "ownerReferences")
        return bool(owners) and all(fields.text(owner, "uid") in self._expired for owner in owners)

    def _describe_omission(self, entry: ObjectEntry) -> str:
        """Return what the user needs to know about a skipped object that the cluster does not have, if anything."""
        match entry.skipped_by:
            case SkipRule.BEING_DELETED:
                return "it was being deleted"
            case SkipRule.NAME_CONFLICT:
                return "it was never served, because another CRD has one of its names"
            case SkipRule.OWNER_GENERATED if entry.kind.kind not in _SHORT_LIVED_KINDS or self._is_named_pod(entry):
                return "its owner has not recreated it"
            case SkipRule.OWNER_GENERATED if entry.kind.kind == "Job" and _is_manual_run(self._objects.load_raw(entry)):
                return "a manual run of a CronJob that had not finished"
            case SkipRule.LOST_VOLUME | SkipRule.UNCLAIMED_VOLUME:
                handle = fields.text(self._objects.load_raw(entry), "spec", "csi", "volumeHandle")
                if handle or entry.skipped_by == SkipRule.UNCLAIMED_VOLUME:
                    return f"its claim gets a new volume; the old one is {handle or entry.name}"

        return ""

    def _is_named_pod(self, entry: ObjectEntry) -> bool:
        """Return whether an operator ran this pod under a fixed name. It may have created the pod only once."""
        if entry.kind.kind != "Pod":
            return False

        pod = self._objects.load_raw(entry)
        has_ended = fields.text(pod, "status", "phase") in {"Succeeded", "Failed"}
        return has_unknown_operator(pod) and not has_ended and not fields.text(pod, "metadata", "generateName")


def _is_manual_run(job: Object) -> bool:
    """Return whether the user had started this Job from a CronJob other than drkit's, and it had not finished."""
    is_manual = fields.text(job, "metadata", "annotations", "cronjob.kubernetes.io/instantiate") == "manual"
    is_backup = DRKIT_LABELS.items() <= fields.labels(fields.mapping(job, "spec", "template")).items()
    return is_manual and not is_finished_job(job) and not is_backup


def _changed_fields(kind: Resource, old: Object, new: Object) -> tuple[FieldChange, ...]:
    changes = object_diff.diff_objects([(kind, _comparable(old))], [(kind, _comparable(new))])
    return changes[0].fields if changes else ()


def _comparable(obj: Object) -> Object:
    """Leave out ``managedFields``, and treat empty metadata fields as absent."""
    metadata = {key: value for key, value in obj["metadata"].items() if value and key != "managedFields"}
    return {**obj, "metadata": metadata}


def qualified_name(namespace: str, name: str) -> str:
    """Return ``NAMESPACE/NAME``, or ``NAME`` for a cluster-scoped object."""
    return f"{namespace}/{name}" if namespace else name
