"""Select the objects to restore, spool them for random access, and recognize those that the cluster manages.

The spool is encrypted, so no secret reaches the disk in plaintext. Nothing is applied until the entire archive is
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
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, Final

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.kube.restorable import SkipRule, is_packaged_chart
from drkit.common.errors import NoSuchPoint, RestoreFailed, UsageError, VerificationFailed
from drkit.sources.objects import apply_order
from drkit.sources.objects.apply_order import ApplyPhase, TypedObject
from drkit.sources.objects.restore.owners import Dependent
from drkit.sources.objects.spool import Spool, SpooledItem

MANIFESTS_SOURCE: Final = "manifests"
NO_NAMESPACE: Final = "-"
_MAX_SEGMENTS: Final = 4
_MAX_SUGGESTIONS: Final = 3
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
_RELATED_KINDS: Final = frozenset({"Namespace", "Service", "Endpoints", "PersistentVolume", "PersistentVolumeClaim"})
"""Core kinds whose objects decide how other objects are restored."""


ADDONS: Final = ("k3s.cattle.io", "addons")
CHARTS: Final = ("helm.cattle.io", "helmcharts")
_K3S_GROUPS: Final = frozenset({"k3s.cattle.io", "helm.cattle.io"})
_DEFINITIONS: Final = ("apiextensions.k8s.io", "customresourcedefinitions")
_RBAC_GROUP: Final = "rbac.authorization.k8s.io"
_K3S_MANAGERS: Final = frozenset({"k3s", "k3s-supervisor", "k3s-cloud-controller-manager", "deploy", "helm-controller"})
_BOOKKEEPING_MANAGERS: Final = frozenset({"kube-controller-manager", "kube-scheduler", "kubelet"})
"""Field managers that also update objects they did not create."""
_SYSTEM_MANAGERS: Final = (
    _K3S_MANAGERS | _BOOKKEEPING_MANAGERS | {"kube-apiserver", "clusterrole-aggregation-controller", "helm"}
)
_HELM_RELEASE_TYPE: Final = "helm.sh/release.v1"

NamespacedName = tuple[str, str]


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
    """The ``SkipRule`` that leaves the object out, if any."""
    owned: bool
    edited: bool
    """Whether a client other than Kubernetes and k3s has written to the object."""
    has_chosen_address: bool
    """Such Services go first, before their address or ports can be assigned at random."""
    unbound: bool = False
    """Whether the object is a claim whose volume is not restored."""

    @property
    def selector(self) -> str:
        """The ``--only`` argument that selects this object."""
        kind = f"{self.kind.plural}.{self.kind.group}".rstrip(".")
        return str(ObjectSelector(self.namespace or NO_NAMESPACE, kind, self.name))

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

    def load_raw(self, entry: ObjectEntry) -> Object:
        """Return the object as the old cluster had it."""
        obj: Object = json.loads(self._spool.get(entry.record))
        return obj

    def load(self, entry: ObjectEntry) -> Object:
        """Return the object to apply."""
        raw = self.load_raw(entry)
        return restorable.desired_state(entry.kind, restorable.unbind_claim(raw) if entry.unbound else raw)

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
                entries.append(entry := _spool_object(kind, obj, spool))
                relations.add(entry, obj)
                if not entry.skipped_by:
                    yield kind, obj

        operators = apply_order.detect_operators(spool_all())
        for index, entry in enumerate(entries):
            entries[index] = relations.resolve(entry)
            if apply_order.can_be_operator(entry.kind):
                phase = apply_order.assign_phase(entry.kind, json.loads(spool.get(entry.record)), operators)
                entries[index] = replace(entries[index], phase=phase)
        skipped = [entry for entry in entries if entry.skipped_by]
        yield SpooledObjects([entry for entry in entries if not entry.skipped_by], skipped, spool, renamed)


def _spool_object(kind: Resource, obj: Object, spool: Spool) -> ObjectEntry:
    namespace, name = _require_name(kind, obj)
    try:
        record = spool.put(json.dumps(obj, separators=(",", ":")).encode())
    except OSError as error:
        raise RestoreFailed(
            f"cannot buffer the objects to restore: {error.strerror}", "free up space in the temporary directory"
        ) from error
    return ObjectEntry(
        kind=kind,
        namespace=namespace,
        name=name,
        phase=apply_order.assign_phase(kind, obj, apply_order.OperatorMatcher()),
        record=record,
        skipped_by=restorable.skip_reason(obj, kind),
        owned=bool(obj["metadata"].get("ownerReferences")),
        edited=bool(client_entries(obj)),
        has_chosen_address=kind.kind == "Service"
        and any(restorable.was_set_by_client(obj, field) for field in ("clusterIP", "nodePort", "healthCheckNodePort")),
    )


class _Relations:
    """Decisions that depend on a second object."""

    def __init__(self) -> None:
        self._objects: dict[tuple[str, str, str], Object] = {}
        self._skipped: set[tuple[str, str, str]] = set()
        self._paused: set[str] = set()
        self._replica_set_owners: dict[ObjectEntry, set[str]] = {}

    def add(self, entry: ObjectEntry, obj: Object) -> None:
        if entry.kind.kind == "Deployment" and fields.at(obj, "spec", "paused") and not entry.skipped_by:
            self._paused.add(fields.text(obj, "metadata", "uid"))
        if entry.kind.kind == "ReplicaSet" and fields.at(obj, "spec", "replicas"):
            owners = fields.items(obj, "metadata", "ownerReferences")
            self._replica_set_owners[entry] = {fields.text(owner, "uid") for owner in owners}
        if not entry.kind.group and entry.kind.kind in _RELATED_KINDS:
            key = entry.kind.kind, entry.namespace, entry.name
            self._objects[key] = obj
            if entry.skipped_by:
                self._skipped.add(key)

    def resolve(self, entry: ObjectEntry) -> ObjectEntry:
        if ("Namespace", "", entry.namespace) in self._skipped:
            return replace(entry, skipped_by=entry.skipped_by or SkipRule.BEING_DELETED)
        obj = self._objects.get((entry.kind.kind, entry.namespace, entry.name), {})
        match entry.kind.group, entry.kind.kind:
            case "", "PersistentVolumeClaim":
                volume = "PersistentVolume", "", fields.text(obj, "spec", "volumeName")
                waiting = fields.text(obj, "status", "phase") == "Pending"
                return replace(entry, unbound=volume in self._skipped or not (waiting or volume in self._objects))
            case "", "PersistentVolume" if restorable.provisioner(obj) and not entry.skipped_by:
                # CloudNativePG creates a claim of the same name, and expects an empty volume.
                namespace, name = (fields.text(obj, "spec", "claimRef", key) for key in ("namespace", "name"))
                if ("PersistentVolumeClaim", namespace, name) in self._skipped:
                    return replace(entry, skipped_by=SkipRule.UNCLAIMED_VOLUME)
        return replace(entry, skipped_by="") if entry.skipped_by and self._is_needed(entry) else entry

    def _is_needed(self, entry: ObjectEntry) -> bool:
        """Return whether an object that has no manifest in the export is restored from its raw form."""
        match entry.kind.group, entry.kind.kind:
            case "apps", "ReplicaSet":
                # A paused Deployment scales its ReplicaSets, but never creates one.
                return bool(self._paused & self._replica_set_owners.get(entry, set()))
            case "batch", "Job":
                # Pods wait for finished Jobs, and a GitOps controller would run a missing one again.
                return entry.skipped_by == SkipRule.FINISHED
            case "", "Endpoints" if entry.skipped_by == SkipRule.OWNER_GENERATED:
                # They keep the controller's label after the user has removed the Service's selector.
                key = "Service", entry.namespace, entry.name
                service = None if key in self._skipped else self._objects.get(key)
                return bool(service) and not fields.at(service, "spec", "selector")
        return False


def _require_name(kind: Resource, obj: Object) -> tuple[str, str]:
    metadata = obj.get("metadata")
    name = metadata.get("name") if isinstance(metadata, dict) else None
    namespace = metadata.get("namespace", "") if isinstance(metadata, dict) else None
    if not isinstance(name, str) or not isinstance(namespace, str):
        raise VerificationFailed(f"the manifest export contains an object without a name: {kind.plural}")
    return namespace, name


@dataclass(frozen=True)
class ObjectSelector:
    """One ``--only manifests/…`` argument. Empty fields match everything."""

    namespace: str = ""
    """``-`` selects cluster-scoped objects."""
    kind: str = ""
    name: str = ""

    def __str__(self) -> str:
        return "/".join(segment for segment in (MANIFESTS_SOURCE, self.namespace, self.kind, self.name) if segment)

    def matches(self, kind: Resource, obj: Object) -> bool:
        namespace = fields.namespace(obj)
        name = fields.name(obj)
        if self.kind and not _matches_kind(kind, self.kind):
            return False
        if self.name:
            return self._matches_namespace(namespace) and name == self.name
        is_the_namespace = (kind.group, kind.plural) == ("", "namespaces") and name == self.namespace and not self.kind
        return self._matches_namespace(namespace) or is_the_namespace

    def _matches_namespace(self, namespace: str) -> bool:
        return not self.namespace or namespace == ("" if self.namespace == NO_NAMESPACE else self.namespace)


def parse_selector(text: str) -> ObjectSelector:
    """Parse an ``--only`` argument.

    Raises:
        UsageError: the selector is invalid.
    """
    segments = text.split("/")
    if segments[0] != MANIFESTS_SOURCE or len(segments) > _MAX_SEGMENTS or not all(segments):
        raise UsageError(
            f"--only {text}: expected {MANIFESTS_SOURCE}/NAMESPACE, {MANIFESTS_SOURCE}/NAMESPACE/KIND "
            f"or {MANIFESTS_SOURCE}/NAMESPACE/KIND/NAME",
            f"for cluster-scoped objects: {MANIFESTS_SOURCE}/{NO_NAMESPACE}/ClusterRole/NAME",
        )
    return ObjectSelector(*segments[1:])


def select_objects(objects: Iterable[TypedObject], selectors: Sequence[ObjectSelector]) -> Iterator[TypedObject]:
    """Yield the objects that match any selector. Errors are raised after the last object.

    Raises:
        NoSuchPoint: a selector matched nothing.
        UsageError: a kind is ambiguous.
    """
    kinds: dict[ObjectSelector, set[Resource]] = {selector: set() for selector in selectors}
    suggestions: dict[ObjectSelector, list[str]] = {selector: [] for selector in selectors}
    for kind, obj in objects:
        matching = [selector for selector in selectors if selector.matches(kind, obj)]
        if not restorable.skip_reason(obj, kind):
            for selector in matching:
                kinds[selector].add(kind)
        for selector in selectors:
            if not kinds[selector] and selector not in matching:
                suggestions[selector] += _suggest(selector, kind, obj)
        if matching:
            yield kind, obj
    for selector in selectors:
        _check_matches(selector, kinds[selector], suggestions[selector])


def _check_matches(selector: ObjectSelector, kinds: set[Resource], suggestions: list[str]) -> None:
    if not kinds:
        raise NoSuchPoint(
            f"the recovery point has no {selector}",
            f"did you mean {', or '.join(suggestions[:_MAX_SUGGESTIONS])}?"
            if suggestions
            else f"find the last point that has it: drkit find {shlex.quote(selector.name or selector.namespace)}",
        )
    if selector.kind and len(kinds) > 1:
        choices = ", ".join(sorted(f"{kind.plural}.{kind.group}" if kind.group else kind.plural for kind in kinds))
        raise UsageError(f"--only {selector}: {selector.kind} may be any of {choices}", "use one of these full names")


def _suggest(selector: ObjectSelector, kind: Resource, obj: Object) -> list[str]:
    """Return this object's selector if it resembles the one that the user typed."""
    if not selector.name or not _matches_kind(kind, selector.kind):
        return []
    namespace = fields.namespace(obj)
    name = fields.name(obj)
    candidate = str(ObjectSelector(namespace or NO_NAMESPACE, selector.kind, name))
    return [candidate] if name == selector.name or difflib.get_close_matches(selector.name, [name], 1, 0.8) else []


def _matches_kind(kind: Resource, text: str) -> bool:
    name, _, group = text.lower().partition(".")
    return name in {kind.kind.lower(), kind.plural, _SHORT_NAMES.get(kind.plural)} and group in {"", kind.group}


@dataclass(frozen=True)
class K3sComponents:
    """The components that k3s has deployed in the target cluster."""

    addons: frozenset[NamespacedName] = frozenset()
    """One Addon for each file in ``server/manifests``."""
    releases: frozenset[NamespacedName] = frozenset()
    """Releases of packaged charts."""


def parse_k3s_components(addons: Iterable[Object], charts: Iterable[Object]) -> K3sComponents:
    """Collect the components from Addon and HelmChart objects."""
    names = ((fields.namespace(obj), fields.name(obj)) for obj in addons)
    return K3sComponents(frozenset(names), frozenset(_release_name(obj) for obj in charts if is_packaged_chart(obj)))


def client_entries(obj: Object) -> list[Object]:
    """Return the ``managedFields`` of a raw object that belong to clients other than Kubernetes and k3s."""
    return [
        entry
        for entry in fields.items(obj, "metadata", "managedFields")
        if isinstance(entry, dict) and entry.get("subresource") != "status"
        if str(entry.get("manager")).partition("@")[0] not in _SYSTEM_MANAGERS
    ]


def managed_reason(
    kind: Resource, desired: Object, live: Object | None, components: K3sComponents, *, edited: bool = False
) -> str:
    """Return the reason why the target cluster manages an object, or an empty string if it should be restored.

    k3s deploys ``server/manifests`` and its packaged charts, and the API server creates the default RBAC objects. The
    backup may have another version of these objects, and must not overwrite them.

    k3s marks its objects with wrangler annotations (github.com/rancher/wrangler, pkg/apply), and its field managers are
    named ``CONTROLLER@NODE`` (k3s, pkg/util/client.go: GetUserAgent). Helm uses ``meta.helm.sh`` annotations.
    """
    annotations = fields.mapping(desired, "metadata", "annotations")
    if _wrangler_owner(annotations, "Addon") in components.addons:
        return "deployed by k3s from server/manifests"
    chart = _wrangler_owner(annotations, "HelmChart")
    if chart in components.releases or _belongs_to_release(desired, annotations, components):
        return "installed by k3s with a packaged chart"
    # The API server keeps the rules and subjects that a user adds to its default roles and bindings.
    if live is None or (edited and _is_default_rbac(live)):
        return ""
    if _is_managed_by_k3s(kind, live):
        return "managed by k3s"
    if kind.group == _RBAC_GROUP and _is_default_rbac(live) and _is_auto_updated(annotations):
        return "managed by the API server"
    return ""


def _is_managed_by_k3s(kind: Resource, live: Object) -> bool:
    if (kind.group, kind.plural) == _DEFINITIONS and fields.text(live, "spec", "group") in _K3S_GROUPS:
        return True
    managers = {
        str(entry.get("manager")).partition("@")[0]
        for entry in fields.items(live, "metadata", "managedFields")
        if isinstance(entry, dict) and not entry.get("subresource")
    }
    creators = managers - _BOOKKEEPING_MANAGERS
    return bool(creators) and creators <= _K3S_MANAGERS


def _is_default_rbac(live: Object) -> bool:
    return fields.labels(live).get("kubernetes.io/bootstrapping") == "rbac-defaults"


def _is_auto_updated(annotations: Mapping[str, Any]) -> bool:
    return annotations.get("rbac.authorization.kubernetes.io/autoupdate") != "false"


def _wrangler_owner(annotations: Mapping[str, Any], kind: str) -> NamespacedName | None:
    gvk = annotations.get("objectset.rio.cattle.io/owner-gvk")
    if not isinstance(gvk, str) or not gvk.endswith(f"Kind={kind}"):
        return None
    values = (annotations.get(f"objectset.rio.cattle.io/owner-{part}") for part in ("namespace", "name"))
    namespace, name = (str(value or "") for value in values)
    return namespace, name


def _belongs_to_release(desired: Object, annotations: Mapping[str, Any], components: K3sComponents) -> bool:
    annotated = tuple(str(annotations.get(f"meta.helm.sh/release-{part}") or "") for part in ("namespace", "name"))
    if annotated in components.releases:
        return True
    # The Secret that stores the release.
    release = fields.namespace(desired), fields.labels(desired).get("name", "")
    return desired.get("type") == _HELM_RELEASE_TYPE and release in components.releases


def _release_name(chart: Object) -> NamespacedName:
    return fields.text(chart, "spec", "targetNamespace") or fields.namespace(chart), fields.name(chart)
