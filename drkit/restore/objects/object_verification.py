"""Compare a cluster with the raw export, kind by kind, and report the result.

Every object and field that differs is either explained by a named rule (docs/guides/objects.md) or reported. The rules
are deliberately not derived from the code that strips fields, so that a field that is stripped by mistake is reported.
Extra objects are not errors, since a new cluster creates objects of its own.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from drkit.cluster.kube import fields
from drkit.cluster.manifests import list_objects, object_diff, read_export
from drkit.cluster.manifests.restorable import SKIPPED_KINDS, SkipRule, skip_reason
from drkit.common.errors import KubeRefused
from drkit.restore.objects import cluster_managed, readiness
from drkit.restore.objects.apply_object import with_type_meta
from drkit.restore.objects.difference_rules import CLUSTER_MANAGED, REQUESTED, ObjectPair, explain_difference

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from drkit.cluster.kube.api import KubeApi, Object, Resource
    from drkit.cluster.manifests.object_diff import FieldChange, ObjectChange
    from drkit.restore.objects.apply import Transform
    from drkit.restore.objects.cluster_managed import K3sComponents
    from drkit.restore.objects.object_selection import ObjectEntry, SpooledObjects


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
        managed: cluster-managed objects that are missing or differ.
        omitted: objects that were skipped and that nothing has replaced, each with the reason.
        explained: the number of objects to which each rule applied.
    """

    kind: str
    expected: int
    excluded: int = 0
    found: int = 0
    missing: tuple[str, ...] = ()
    different: tuple[ObjectChange, ...] = ()
    managed: tuple[str, ...] = ()
    extra: tuple[str, ...] = ()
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


def verify_objects(
    api: KubeApi,
    expected: SpooledObjects,
    details: Mapping[str, Any] | None = None,
    transform: Transform = lambda obj: obj,
) -> ObjectVerification:
    """Compare the cluster with the raw objects. Those of a kind that cannot be listed count as missing.

    Args:
        details: the descriptor's details. If given, extra objects are listed too.
        transform: returns an object's expected state after workloads are resumed, or ``None`` if it was excluded.

    Raises:
        KubeUnreachable, KubeRefused: the cluster cannot be read.
    """
    entries: dict[Resource, list[ObjectEntry]] = {
        kind: [] for kind in (read_export.exported_kinds(details).values() if details else ())
    }
    for entry in (*expected.entries, *expected.skipped):
        entries.setdefault(entry.kind, []).append(entry)
    served = {(resource.group, resource.plural): resource for resource in api.discover().resources}
    comparison = ObjectComparison(expected, transform, readiness.read_k3s_components(api), with_extra=bool(details))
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
    return ObjectVerification(tuple(result for result in results if result != KindVerification(result.kind, 0)))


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
    """Compares spooled objects with live ones. ``with_extra`` also lists objects that are not in the backup."""

    def __init__(
        self, objects: SpooledObjects, transform: Transform, components: K3sComponents, *, with_extra: bool
    ) -> None:
        self._objects, self._transform, self._components, self._with_extra = objects, transform, components, with_extra
        self._lost_volumes = {entry.name for entry in objects.skipped if entry.skipped_by == SkipRule.LOST_VOLUME}

    def compare(self, kind: Resource, entries: Sequence[ObjectEntry], live: Iterable[Object]) -> KindVerification:
        """Compare all entries of one kind, skipped ones included, with the items that the API lists."""
        remaining = {(entry.namespace, entry.name): entry for entry in entries}
        findings, extra = _Findings(), []
        for item in live:
            obj, key = with_type_meta(item, kind), (fields.namespace(item), fields.name(item))
            if key in remaining:
                self._check(remaining.pop(key), obj, findings)
            elif self._with_extra and not skip_reason(obj, kind):
                extra.append(qualified_name(*key))
        for entry in remaining.values():
            self._check(entry, None, findings)
        return KindVerification(
            kind=list_objects.kind_directory(kind),
            expected=sum(not entry.skipped_by for entry in entries),
            excluded=findings.excluded,
            found=findings.found,
            missing=tuple(findings.missing),
            different=tuple(findings.different),
            managed=tuple(findings.managed),
            extra=tuple(extra),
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
        change = None
        if live is not None:
            findings.found += 1
            change = self._unexplained(entry, requested, live, findings)
            if change is None:
                return
        # The user's changes to an object that k3s manages are not restored, so they are reported.
        has_lost_edits = change is not None and entry.edited
        if not has_lost_edits and cluster_managed.managed_reason(entry.kind, requested, live, self._components):
            findings.managed.append(name)
            findings.explained[CLUSTER_MANAGED] += 1
        elif change is None:
            findings.missing.append(name)
        else:
            findings.different.append(change)

    def _describe_omission(self, entry: ObjectEntry) -> str:
        """Return what the user needs to know about a skipped object that the cluster does not have, if anything."""
        match entry.skipped_by:
            case SkipRule.BEING_DELETED:
                return "it was being deleted"
            case SkipRule.OWNER_GENERATED if entry.kind.kind not in _SHORT_LIVED_KINDS:
                return "its owner has not recreated it"
            case SkipRule.LOST_VOLUME | SkipRule.UNCLAIMED_VOLUME:
                handle = fields.text(self._objects.load_raw(entry), "spec", "csi", "volumeHandle")
                if handle or entry.skipped_by == SkipRule.UNCLAIMED_VOLUME:
                    return f"its claim gets a new volume; the old one is {handle or entry.name}"
        return ""

    def _unexplained(
        self, entry: ObjectEntry, requested: Object, live: Object, findings: _Findings
    ) -> ObjectChange | None:
        kind = entry.kind
        pair = ObjectPair(kind, self._objects.load_raw(entry), live, self._lost_volumes)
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
            list_objects.kind_directory(kind), entry.namespace, entry.name, object_diff.CHANGED, unexplained
        )


def _changed_fields(kind: Resource, old: Object, new: Object) -> tuple[FieldChange, ...]:
    def normalized(obj: Object) -> list[tuple[Resource, Object]]:
        metadata = {key: value for key, value in obj["metadata"].items() if value and key != "managedFields"}
        return [(kind, {**obj, "metadata": metadata})]

    changes = object_diff.diff_objects(normalized(old), normalized(new))
    return changes[0].fields if changes else ()


def qualified_name(namespace: str, name: str) -> str:
    """Return ``NAMESPACE/NAME``, or ``NAME`` for a cluster-scoped object."""
    return f"{namespace}/{name}" if namespace else name
