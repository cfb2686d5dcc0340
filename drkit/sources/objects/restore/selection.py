"""Select the objects to restore, and spool them for random access.

The *spool* is an encrypted temporary store, so no secret reaches the disk in plaintext. An ``ObjectEntry`` stands for
one object in it, and its *phase* says when that object is applied. Nothing is applied until the entire archive is
verified. ``--only`` accepts these selectors::

    manifests                          everything
    manifests/NAMESPACE                a namespace and its contents
    manifests/NAMESPACE/KIND           its objects of one kind
    manifests/NAMESPACE/KIND/NAME      one object
    manifests/-[/KIND[/NAME]]          cluster-scoped objects

KIND is written as for kubectl: ``Deployment``, ``deployments``, ``deploy``, or ``clusters.postgresql.cnpg.io``.
"""

from __future__ import annotations

import difflib
import json
import shlex
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.kube.resources import TypedObject
from drkit.cluster.kube.restorable import SkipRule
from drkit.cluster.workloads.database_clients import config_sources
from drkit.cluster.workloads.pod_specs import ObjectIdentity
from drkit.common.errors import NoSuchPoint, RestoreFailed, UsageError, VerificationFailed
from drkit.sources.objects import apply_order
from drkit.sources.objects.apply_order import ApplyPhase
from drkit.sources.objects.restore.cluster_managed import client_entries
from drkit.sources.objects.restore.owners import Dependent
from drkit.sources.objects.spool import Spool, SpooledItem
from drkit.target.live_objects import MANIFESTS_SOURCE

NO_NAMESPACE: Final = "-"
_MAX_SEGMENTS: Final = 4
_MAX_SUGGESTIONS: Final = 3
_MIN_SIMILARITY: Final = 0.8
"""How much a name must resemble the requested one to be suggested, from 0 to 1."""
_SHORT_NAMES: Final = {
    "configmaps": "cm",
    "cronjobs": "cj",
    "daemonsets": "ds",
    "deployments": "deploy",
    "horizontalpodautoscalers": "hpa",
    "ingresses": "ing",
    "persistentvolumeclaims": "pvc",
    "persistentvolumes": "pv",
    "serviceaccounts": "sa",
    "services": "svc",
    "statefulsets": "sts",
}

_ADDRESS_FIELDS: Final = ("clusterIP", "nodePort", "healthCheckNodePort")
_RELATED_KINDS: Final = frozenset({"Namespace", "Service", "Endpoints", "PersistentVolume", "PersistentVolumeClaim"})
"""Core kinds whose objects decide how other objects are restored."""


@dataclass(frozen=True, eq=False, kw_only=True)
class ObjectEntry:
    """A spooled object and its phase. Entries compare by identity."""

    kind: Resource
    namespace: str
    """Empty for cluster-scoped objects."""
    name: str
    phase: ApplyPhase
    record: SpooledItem
    skipped_by: str
    """The ``SkipRule`` that leaves the object out, such as ``owner-generated``. Empty if the object is restored."""
    owned: bool
    """Whether the object had owner references."""
    edited: bool
    """Whether a client other than Kubernetes, k3s and Helm has written to the object."""
    has_chosen_address: bool
    """Whether a client chose this Service's address or ports. It goes first, before they are assigned at random."""
    unbound: bool = False
    """Whether the object is a claim whose volume is not restored. ``load`` removes the binding, to get a new volume."""

    @property
    def selector(self) -> str:
        """The ``--only`` argument that selects this object, such as ``manifests/shop/deployments.apps/web``."""
        return object_selector(self.kind, self.namespace, self.name)

    @property
    def path(self) -> str:
        """The object's API path. Raises ``ValueError`` if the name is invalid."""
        return self.kind.object_path(self.namespace, self.name)

    def __str__(self) -> str:
        return f"{self.kind.kind} {self.namespace}/{self.name}" if self.namespace else f"{self.kind.kind} {self.name}"


@dataclass(frozen=True)
class SpooledObjects:
    """The objects to restore. Thread-safe, and valid only inside the ``spool_objects`` block."""

    entries: Sequence[ObjectEntry]
    skipped: Sequence[ObjectEntry]
    """The objects that are not applied. The comparison accounts for them too."""
    _spool: Spool
    _renamed: Collection[str]
    """The new names of renamed namespaces."""

    def load_raw(self, entry: ObjectEntry) -> Object:
        """Return the object as the old cluster had it."""
        obj: Object = json.loads(self._spool.get(entry.record))
        return obj

    def load(self, entry: ObjectEntry) -> Object:
        """Return the object to apply, without the fields that the cluster generates."""
        raw = self.load_raw(entry)
        if entry.unbound:
            raw = restorable.unbind_claim(raw)

        return restorable.desired_state(entry.kind, raw)

    def dependents(self) -> list[Dependent]:
        """Return the objects that had owner references."""
        return [
            Dependent(
                kind=entry.kind,
                namespace=entry.namespace,
                name=entry.name,
                references=fields.items(self.load_raw(entry), "metadata", "ownerReferences"),
                renamed=entry.namespace in self._renamed,
            )
            for entry in self.entries
            if entry.owned
        ]


@contextmanager
def spool_objects(objects: Iterable[TypedObject], *, renamed: Collection[str] = ()) -> Iterator[SpooledObjects]:
    """Spool the raw objects of an export, decide which ones to restore, and assign each to a phase.

    Args:
        renamed: the new names of renamed namespaces.

    Raises:
        RestoreFailed: the temporary directory is full.
        VerificationFailed: the objects do not match the descriptor.
    """
    with Spool() as spool:
        entries: list[ObjectEntry] = []
        relations = _Relations()

        def spool_all() -> Iterator[TypedObject]:
            for kind, obj in objects:
                spooled = _spool_object(kind, obj, spool)
                entries.append(spooled)
                relations.add(spooled, obj)
                if not spooled.skipped_by:
                    yield kind, obj

        # The objects can be read only once, so they are spooled while the operators are detected.
        operators = apply_order.detect_operators(spool_all())

        # Now that all objects are known, make the decisions that depend on other objects.
        for index, provisional in enumerate(entries):
            final = relations.resolve(provisional)
            if apply_order.can_be_operator(final.kind):
                workload = json.loads(spool.get(final.record))
                final = replace(final, phase=apply_order.assign_phase(final.kind, workload, operators))
            entries[index] = final

        restored = [entry for entry in entries if not entry.skipped_by]
        skipped = [entry for entry in entries if entry.skipped_by]
        yield SpooledObjects(restored, skipped, spool, renamed)


def _spool_object(kind: Resource, obj: Object, spool: Spool) -> ObjectEntry:
    """Store an object, and return its entry as far as the object alone determines it."""
    namespace, name = _require_name(kind, obj)

    try:
        record = spool.put(json.dumps(obj, separators=(",", ":")).encode())
    except OSError as error:
        raise RestoreFailed(
            f"cannot buffer the objects to restore: {error.strerror}", "free up space in the temporary directory"
        ) from error

    is_service = kind.kind == "Service"
    has_chosen_address = is_service and any(restorable.was_set_by_client(obj, field) for field in _ADDRESS_FIELDS)

    return ObjectEntry(
        kind=kind,
        namespace=namespace,
        name=name,
        phase=apply_order.assign_phase(kind, obj, apply_order.OperatorMatcher()),
        record=record,
        skipped_by=restorable.skip_reason(obj, kind),
        owned=bool(obj["metadata"].get("ownerReferences")),
        edited=bool(client_entries(obj)),
        has_chosen_address=has_chosen_address,
    )


def _require_name(kind: Resource, obj: Object) -> tuple[str, str]:
    metadata = fields.mapping(obj, "metadata")
    name = metadata.get("name")
    namespace = metadata.get("namespace", "")

    if not isinstance(name, str) or not isinstance(namespace, str):
        raise VerificationFailed(f"the manifest export contains an object without a name: {kind.plural}")
    return namespace, name


class _Relations:
    """Decisions that depend on a second object. ``add`` every object first, and then ``resolve`` each."""

    def __init__(self) -> None:
        self._objects: dict[ObjectIdentity, Object] = {}
        """The objects of the ``_RELATED_KINDS``."""
        self._skipped: set[ObjectIdentity] = set()
        """Those of them that a ``SkipRule`` leaves out."""

        self._paused_deployment_uids: set[str] = set()
        self._replica_set_owners: dict[ObjectEntry, set[str]] = {}
        """The UIDs of the owners of each ReplicaSet that has replicas."""

    def add(self, entry: ObjectEntry, obj: Object) -> None:
        if entry.kind.kind == "Deployment" and fields.at(obj, "spec", "paused") and not entry.skipped_by:
            self._paused_deployment_uids.add(fields.text(obj, "metadata", "uid"))

        if entry.kind.kind == "ReplicaSet" and fields.at(obj, "spec", "replicas"):
            owners = fields.items(obj, "metadata", "ownerReferences")
            self._replica_set_owners[entry] = {fields.text(owner, "uid") for owner in owners}

        if not entry.kind.group and entry.kind.kind in _RELATED_KINDS:
            identity = (entry.kind.kind, entry.namespace, entry.name)
            self._objects[identity] = obj
            if entry.skipped_by:
                self._skipped.add(identity)

    def resolve(self, entry: ObjectEntry) -> ObjectEntry:
        """Return the entry with its final ``skipped_by`` and ``unbound``."""
        # A Namespace that was being deleted is skipped, and so is everything in it.
        if ("Namespace", "", entry.namespace) in self._skipped:
            return replace(entry, skipped_by=entry.skipped_by or SkipRule.BEING_DELETED)

        group_kind = (entry.kind.group, entry.kind.kind)
        obj = self._objects.get((entry.kind.kind, entry.namespace, entry.name), {})

        if group_kind == ("", "PersistentVolumeClaim"):
            return replace(entry, unbound=self._needs_new_volume(obj))
        if group_kind == ("", "PersistentVolume") and not entry.skipped_by and self._is_unclaimed(obj):
            return replace(entry, skipped_by=SkipRule.UNCLAIMED_VOLUME)
        if entry.skipped_by and self._is_needed(entry):
            return replace(entry, skipped_by="")
        return entry

    def _needs_new_volume(self, claim: Object) -> bool:
        volume = ("PersistentVolume", "", fields.text(claim, "spec", "volumeName"))
        if volume in self._skipped:
            return True

        was_pending = fields.text(claim, "status", "phase") == "Pending"
        return volume not in self._objects and not was_pending

    def _is_unclaimed(self, volume: Object) -> bool:
        """Return whether a volume was provisioned for a claim that is left out.

        CloudNativePG, for example, creates a claim of the same name, and expects an empty volume.
        """
        if not restorable.provisioner(volume):
            return False

        namespace = fields.text(volume, "spec", "claimRef", "namespace")
        name = fields.text(volume, "spec", "claimRef", "name")
        return ("PersistentVolumeClaim", namespace, name) in self._skipped

    def _is_needed(self, entry: ObjectEntry) -> bool:
        """Return whether an object is restored from its raw form, although a ``SkipRule`` would leave it out."""
        match entry.kind.group, entry.kind.kind:
            case "apps", "ReplicaSet":
                # A paused Deployment scales its ReplicaSets, but never creates one.
                owner_uids = self._replica_set_owners.get(entry, set())
                return bool(self._paused_deployment_uids & owner_uids)

            case "batch", "Job":
                # Pods wait for finished Jobs, and a GitOps controller would run a missing one again.
                return entry.skipped_by == SkipRule.FINISHED

            case "", "Endpoints" if entry.skipped_by == SkipRule.OWNER_GENERATED:
                # Endpoints keep the controller's label after the user has removed the Service's selector.
                service = ("Service", entry.namespace, entry.name)
                is_restored = service in self._objects and service not in self._skipped
                return is_restored and not fields.at(self._objects[service], "spec", "selector")

        return False


@dataclass(frozen=True)
class ObjectSelector:
    """One ``--only manifests/…`` argument. Empty fields match everything."""

    namespace: str = ""
    """``-`` selects cluster-scoped objects."""
    kind: str = ""
    name: str = ""

    def __str__(self) -> str:
        return "/".join(segment for segment in (MANIFESTS_SOURCE, self.namespace, self.kind, self.name) if segment)

    @property
    def entire_namespace(self) -> str:
        """The namespace that is selected with all its objects, or an empty string."""
        return "" if self.kind or self.namespace == NO_NAMESPACE else self.namespace

    def matches(self, kind: Resource, obj: Object) -> bool:
        if self.kind and not _matches_kind(kind, self.kind):
            return False

        namespace, name = fields.namespaced_name(obj)
        if self.name:
            return self._matches_namespace(namespace) and name == self.name

        # manifests/NAMESPACE includes the Namespace object, although that is cluster-scoped.
        is_the_namespace = (kind.group, kind.plural) == ("", "namespaces") and name == self.namespace and not self.kind
        return self._matches_namespace(namespace) or is_the_namespace

    def _matches_namespace(self, namespace: str) -> bool:
        if not self.namespace:
            return True
        if self.namespace == NO_NAMESPACE:
            return not namespace
        return namespace == self.namespace


def object_selector(kind: Resource, namespace: str, name: str) -> str:
    """Return the ``--only`` argument that selects one object. The namespace of a cluster-scoped one is empty."""
    return str(ObjectSelector(namespace or NO_NAMESPACE, kind.full_name, name))


def parse_selector(text: str) -> ObjectSelector:
    """Parse an ``--only`` argument.

    Raises:
        UsageError: the selector is invalid.
    """
    segments = text.split("/")
    source, *parts = segments
    if source != MANIFESTS_SOURCE or len(segments) > _MAX_SEGMENTS or not all(segments):
        raise UsageError(
            f"--only {text}: expected {MANIFESTS_SOURCE}/NAMESPACE, {MANIFESTS_SOURCE}/NAMESPACE/KIND "
            f"or {MANIFESTS_SOURCE}/NAMESPACE/KIND/NAME",
            f"for cluster-scoped objects: {MANIFESTS_SOURCE}/{NO_NAMESPACE}/ClusterRole/NAME",
        )

    return ObjectSelector(*parts)


def select_objects(objects: Iterable[TypedObject], selectors: Sequence[ObjectSelector]) -> Iterator[TypedObject]:
    """Yield the objects that match any selector. Errors are raised after the last object.

    Raises:
        NoSuchPoint: a selector matched no restorable object.
        UsageError: a kind is ambiguous.
    """
    matched_kinds: dict[ObjectSelector, set[Resource]] = {selector: set() for selector in selectors}
    suggestions: dict[ObjectSelector, list[str]] = {selector: [] for selector in selectors}

    for kind, obj in objects:
        matching = [selector for selector in selectors if selector.matches(kind, obj)]
        if not restorable.skip_reason(obj, kind):
            for selector in matching:
                matched_kinds[selector].add(kind)

        for selector in selectors:
            is_unmatched = not matched_kinds[selector] and selector not in matching
            if is_unmatched and _resembles(selector, kind, obj):
                suggestion = ObjectSelector(fields.namespace(obj) or NO_NAMESPACE, selector.kind, fields.name(obj))
                suggestions[selector].append(str(suggestion))

        if matching:
            yield kind, obj

    for selector in selectors:
        _check_matches(selector, matched_kinds[selector], suggestions[selector])


def _check_matches(selector: ObjectSelector, kinds: set[Resource], suggestions: list[str]) -> None:
    if not kinds:
        if suggestions:
            hint = f"did you mean {', or '.join(suggestions[:_MAX_SUGGESTIONS])}?"
        else:
            hint = (
                "find the last backup that has it:"
                f" drkit backups find {shlex.quote(selector.name or selector.namespace)}"
            )
        raise NoSuchPoint(f"the backup has no {selector}", hint)

    if selector.kind and len(kinds) > 1:
        choices = ", ".join(sorted(kind.full_name for kind in kinds))
        raise UsageError(f"--only {selector}: {selector.kind} may be any of {choices}", "use one of these full names")


def _resembles(selector: ObjectSelector, kind: Resource, obj: Object) -> bool:
    """Return whether an object, in any namespace, has the kind and about the name that the user typed."""
    if not selector.name or not _matches_kind(kind, selector.kind):
        return False

    name = fields.name(obj)
    return name == selector.name or bool(difflib.get_close_matches(selector.name, [name], n=1, cutoff=_MIN_SIMILARITY))


def _matches_kind(kind: Resource, text: str) -> bool:
    name, _, group = text.lower().partition(".")
    spellings = {kind.kind.lower(), kind.plural, _SHORT_NAMES.get(kind.plural)}
    return name in spellings and group in {"", kind.group}


def config_selectors(workload: Object) -> set[str]:
    """Return the ConfigMaps and Secrets that a workload reads, each like ``manifests/shop/secrets/db``."""
    return {
        str(ObjectSelector(source.namespace, f"{source.kind.lower()}s", source.name))
        for source in config_sources(workload)
    }
