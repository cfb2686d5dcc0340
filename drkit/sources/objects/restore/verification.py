"""Compare a cluster with the raw export, kind by kind, and report the result.

Every object and field that differs is either explained by a named rule (``difference_rules``) or reported.
Extra objects are not errors, since a new cluster creates objects of its own.
"""

from __future__ import annotations

import logging
import re
import shlex
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Final

from drkit.cluster.kube import fields, object_diff
from drkit.cluster.kube.api import DRKIT_LABELS, KubeApi, Object, Resource, get_if_exists, list_if_served
from drkit.cluster.kube.object_diff import FieldChange, ObjectChange
from drkit.cluster.kube.restorable import (
    SKIPPED_KINDS,
    SkipRule,
    has_unknown_operator,
    is_account_token,
    is_finished_job,
)
from drkit.common.errors import KubeRefused
from drkit.common.text_format import join_truncated
from drkit.sources.objects import export
from drkit.sources.objects.export import kind_directory
from drkit.sources.objects.partial_manifests import unreadable_kinds
from drkit.sources.objects.restore import readiness
from drkit.sources.objects.restore.apply import ApplySummary, Transform
from drkit.sources.objects.restore.apply_object import with_type_meta
from drkit.sources.objects.restore.difference_rules import ObjectPair, explain_difference, find_losses
from drkit.sources.objects.restore.selection import (
    MANIFESTS_SOURCE,
    K3sComponents,
    ObjectEntry,
    SpooledObjects,
    managed_reason,
)
from drkit.steps.base import RestoreContext, StepCall
from drkit.steps.request import RestoreMode
from drkit.vault.points.descriptor import SourceEntry

_SHORT_LIVED_KINDS: Final = frozenset(
    {"Pod", "ReplicaSet", "ControllerRevision", "Job", "EndpointSlice", "PersistentVolumeClaim", "Secret"}
    | {"CertificateRequest", "Order", "Challenge"}
)
"""Owners create these on demand and under new names. Any other generated object must come back under its name."""


REQUESTED: Final = "requested"
EXPIRED: Final = "expired"
CLUSTER_MANAGED: Final = "cluster-managed"


_MAX_LISTED_FIELDS: Final = 10
_ESSENTIAL_FIELD: Final = re.compile(r"spec\.(clusterIP|volumeName|ports\[.*\]\.nodePort)")
"""Other fields may differ because a running controller has changed them. These mean a lost address or volume."""


@dataclass(frozen=True)
class KindVerification:
    """The result for one kind. Names are ``NAMESPACE/NAME`` or ``NAME``.

    Attributes:
        kind: for example ``apps/deployments``.
        expected: the number of restorable objects in the backup.
        excluded: how many of those were excluded.
        found: how many of those exist in the cluster.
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

        def other_changes(kind: KindVerification) -> Iterable[ObjectChange]:
            for change in kind.different:
                if others := [item for item in change.fields if not item.path.startswith("metadata.ownerReferences")]:
                    yield replace(change, fields=tuple(others))

        return ObjectVerification(tuple(replace(kind, different=tuple(other_changes(kind))) for kind in self.kinds))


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
    entries: dict[Resource, list[ObjectEntry]] = {}
    for entry in (*expected.entries, *expected.skipped):
        entries.setdefault(entry.kind, []).append(entry)
    served = {(resource.group, resource.plural): resource for resource in api.discover().resources}
    comparison = ObjectComparison(
        expected,
        transform,
        readiness.read_k3s_components(api),
        _find_expired_jobs(api, expected),
        cache(partial(_list_events, api)),
    )
    results = []
    for kind in sorted(entries, key=lambda kind: (kind.group, kind.plural)):
        key = kind.group, kind.plural
        is_listable = key in served and key not in SKIPPED_KINDS
        versions = (kind, served[key]) if is_listable else ()
        for version in dict.fromkeys(versions):
            with suppress(KubeRefused):
                live = (obj for page in api.pages(version.path) for obj in page["items"])
                results.append(comparison.compare(kind, entries[kind], live))
                break
        else:
            results.append(comparison.compare(kind, entries[kind], ()))
    return ObjectVerification(tuple(results))


def _list_events(api: KubeApi, namespace: str) -> list[Object]:
    with suppress(KubeRefused):  # it would count all objects of the kind that is being compared as missing
        return list(list_if_served(api, f"/api/v1/namespaces/{namespace}/events"))
    return []


def _find_expired_jobs(api: KubeApi, objects: SpooledObjects) -> set[str]:
    uids = set()
    for entry in (*objects.entries, *objects.skipped):
        if (entry.kind.group, entry.kind.kind) == ("batch", "Job"):
            job = objects.load_raw(entry)
            expires = "ttlSecondsAfterFinished" in fields.mapping(job, "spec") and not fields.at(job, "spec", "suspend")
            with suppress(KubeRefused, ValueError):  # the Job then counts as missing
                if expires and get_if_exists(api, entry.path) is None:
                    uids.add(fields.text(job, "metadata", "uid"))
    return uids - {""}


@dataclass
class _Findings:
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
        list_events: Callable[[str], Iterable[Object]] = lambda _: (),
    ) -> None:
        self._list_events = list_events
        self._objects = objects
        self._transform = transform
        self._components = components
        self._expired = expired
        self._lost_volumes = {entry.name for entry in objects.skipped if entry.skipped_by == SkipRule.LOST_VOLUME}

    def compare(self, kind: Resource, entries: Sequence[ObjectEntry], live: Iterable[Object]) -> KindVerification:
        """Compare all entries of one kind, skipped ones included, with the items that the API lists."""
        remaining = {(entry.namespace, entry.name): entry for entry in entries}
        findings = _Findings()
        for item in live:
            obj = with_type_meta(item, kind)
            key = (fields.namespace(item), fields.name(item))
            if key in remaining:
                self._check(remaining.pop(key), obj, findings)
        for entry in remaining.values():
            self._check(entry, None, findings)
        return KindVerification(
            kind=export.kind_directory(kind),
            expected=sum(not entry.skipped_by for entry in entries),
            excluded=findings.excluded,
            found=findings.found,
            missing=tuple(findings.missing),
            different=tuple(findings.different),
            managed=tuple(findings.managed),
            omitted=tuple(findings.omitted),
            explained=dict(findings.explained),
        )

    def _check(self, entry: ObjectEntry, live: Object | None, findings: _Findings) -> None:
        name = qualified_name(entry.namespace, entry.name)
        if entry.skipped_by:
            if live is None and (reason := self._describe_omission(entry)):
                findings.omitted.append(f"{name} ({reason})")
            else:
                findings.explained[str(entry.skipped_by)] += 1
            return
        requested = self._transform(self._objects.load(entry))
        if requested is None:
            findings.excluded += 1
            findings.explained[REQUESTED] += 1
            return
        if live is None and self._has_expired(entry):
            findings.explained[EXPIRED] += 1
            return
        change = None
        if live is not None:
            findings.found += 1
            change = self._unexplained(entry, requested, live, findings)
            if change is None:
                return
        # The user's changes to an object that k3s manages are not restored, so they are reported.
        has_lost_edits = change is not None and entry.edited
        if not has_lost_edits and managed_reason(entry.kind, requested, live, self._components):
            findings.managed.append(name)
            findings.explained[CLUSTER_MANAGED] += 1
        elif change is None and is_finished_job(requested):  # operators and hooks clean these up
            findings.omitted.append(f"{name} (it had finished)")
        elif change is None:
            findings.missing.append(name)
        else:
            findings.different.append(change)

    def _has_expired(self, entry: ObjectEntry) -> bool:
        """Return whether the object is an expired Job, or was garbage-collected with one."""
        metadata = self._objects.load_raw(entry)["metadata"]
        owners = [fields.text(owner, "uid") in self._expired for owner in fields.items(metadata, "ownerReferences")]
        return fields.text(metadata, "uid") in self._expired or (bool(owners) and all(owners))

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

    def _unexplained(
        self, entry: ObjectEntry, requested: Object, live: Object, findings: _Findings
    ) -> ObjectChange | None:
        kind = entry.kind
        pair = ObjectPair(kind, self._objects.load_raw(entry), live, self._lost_volumes)
        findings.omitted += find_losses(pair, self._list_events)
        changes = _changed_fields(kind, pair.old, live)
        rules = {change.path: explain_difference(pair, change.path) for change in changes}
        if not all(rules.values()):
            unmet = {
                change.path for change in _changed_fields(kind, requested, live) if change.change != object_diff.ADDED
            }
            for change in _changed_fields(kind, self._objects.load(entry), requested):
                if change.path not in unmet:
                    rules[change.path] = REQUESTED
        findings.explained.update(set(rules.values()) - {""})
        unexplained = tuple(change for change in changes if not rules[change.path])
        if not unexplained:
            return None
        return object_diff.ObjectChange(
            export.kind_directory(kind), entry.namespace, entry.name, object_diff.CHANGED, unexplained
        )


def _is_manual_run(job: Object) -> bool:
    is_manual = fields.text(job, "metadata", "annotations", "cronjob.kubernetes.io/instantiate") == "manual"
    is_backup = DRKIT_LABELS.items() <= fields.labels(fields.mapping(job, "spec", "template")).items()
    return is_manual and not is_finished_job(job) and not is_backup


def _changed_fields(kind: Resource, old: Object, new: Object) -> tuple[FieldChange, ...]:
    def normalized(obj: Object) -> list[tuple[Resource, Object]]:
        metadata = {key: value for key, value in obj["metadata"].items() if value and key != "managedFields"}
        return [(kind, {**obj, "metadata": metadata})]

    changes = object_diff.diff_objects(normalized(old), normalized(new))
    return changes[0].fields if changes else ()


def qualified_name(namespace: str, name: str) -> str:
    """Return ``NAMESPACE/NAME``, or ``NAME`` for a cluster-scoped object."""
    return f"{namespace}/{name}" if namespace else name


def report_applied(call: StepCall, objects: SpooledObjects, summary: ApplySummary) -> None:
    """Report the objects that were overwritten, and the tokens that clients outside the cluster have to fetch again."""
    for note in summary.taken_over:
        call.note(f"{note.name}: took over field ownership: {note.reason}")
    for note in summary.replaced:
        call.note(f"{note.name}: recreated: {note.reason}")
    for entry in objects.entries:
        if entry.kind.kind == "Secret" and is_account_token(objects.load(entry)):
            call.reissue(f"copies of the token in {entry}", "a recreated Secret has a new one")


def report_unreadable(call: StepCall, source: SourceEntry) -> None:
    """Report the kinds whose current objects are in no backup."""
    for kind, error in unreadable_kinds(source).items():
        reason = f"the backup could not read them: {error}"
        call.partial(f"the newest state of {kind}", reason=reason, retry="apply these objects from your own manifests")


def find_missing(objects: SpooledObjects, comparison: ObjectVerification) -> list[ObjectEntry]:
    """Return the entries of the objects that the comparison did not find."""
    missing = {(result.kind, name) for result in comparison.kinds for name in result.missing}
    return [
        entry
        for entry in objects.entries
        if missing and (kind_directory(entry.kind), qualified_name(entry.namespace, entry.name)) in missing
    ]


def report_comparison(
    call: StepCall,
    objects: SpooledObjects,
    comparison: ObjectVerification,
    refused: Mapping[ObjectEntry, str],
) -> None:
    """Make the step partial if objects are refused or missing, and warn about each unexplained difference."""
    missing = dict.fromkeys(find_missing(objects, comparison), "not found in the restored cluster")
    for entry, reason in {**missing, **refused}.items():
        call.partial(str(entry), reason=reason, retry=_retry_command(call.context, entry))
    rebuilt = call.context.plan.mode is RestoreMode.MANIFESTS and not call.context.request.namespaces
    explained: Counter[str] = Counter()
    for result in comparison.kinds:
        explained.update(result.explained)
        for change in result.different:
            # Without the values, which may be secret in any kind of object.
            paths = join_truncated([f"{item.path} {item.change}" for item in change.fields], _MAX_LISTED_FIELDS)
            name = f"{result.kind} {qualified_name(change.namespace, change.name)}"
            if rebuilt and any(_ESSENTIAL_FIELD.fullmatch(item.path) for item in change.fields):
                call.partial(
                    f"fields of {name}", reason=paths, retry="free the old address or volume, then recreate the object"
                )
            else:
                call.warn(f"{name} differs from the backup: {paths}")
        if result.omitted:
            call.warn(f"{result.kind} left out: {', '.join(result.omitted)}")
    if explained:
        counts = ", ".join(f"{rule} {count}" for rule, count in sorted(explained.items()))
        logging.getLogger(__name__).info("objects with expected differences, by rule: %s", counts)


def _retry_command(context: RestoreContext, entry: ObjectEntry) -> str:
    plan = context.plan
    if plan.policies.isolates_workloads or plan.request.namespaces:
        return "fix the cause and repeat the restore"
    point = plan.point_of(MANIFESTS_SOURCE)
    accept = [] if context.sources[MANIFESTS_SOURCE].ok else ["--allow-data-loss"]
    return shlex.join(["drkit", "restore", "--to", plan.target, "--point", point, "--only", entry.selector, *accept])
