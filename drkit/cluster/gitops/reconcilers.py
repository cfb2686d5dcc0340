"""The objects with which Flux and Argo CD deploy: what each one owns, and which revision it has applied.

A *reconciler* is a Kustomization or HelmRelease of Flux, or an Application or ApplicationSet of Argo CD. Its
*inventory* is the list of the objects that it deploys. A reconciler that deploys another one is its *parent*.

The sources of the formats:

- Flux: ``docs/spec`` of kustomize-controller and of helm-controller, sections "Inventory" and "History".
- Argo CD: ``pkg/apis/application/v1alpha1/types.go``, and ``util/argo/resource_tracking.go``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, list_if_served
from drkit.cluster.kube.resources import path_of
from drkit.cluster.views.base import api_resource
from drkit.common.text_format import join_truncated
from drkit.common.values import Ref


class ReconcilerKind(NamedTuple):
    """A kind of reconciler, in any API version."""

    group: str
    kind: str
    plural: str


KUSTOMIZATION: Final = ReconcilerKind("kustomize.toolkit.fluxcd.io", "Kustomization", "kustomizations")
HELM_RELEASE: Final = ReconcilerKind("helm.toolkit.fluxcd.io", "HelmRelease", "helmreleases")
APPLICATION: Final = ReconcilerKind("argoproj.io", "Application", "applications")
APPLICATION_SET: Final = ReconcilerKind("argoproj.io", "ApplicationSet", "applicationsets")
_KINDS: Final = {(kind.group, kind.kind): kind for kind in (KUSTOMIZATION, HELM_RELEASE, APPLICATION, APPLICATION_SET)}

TRACKING_ID: Final = "argocd.argoproj.io/tracking-id"
_OWN_CLUSTER: Final = frozenset({"https://kubernetes.default.svc", "in-cluster"})
"""The address and the name by which Argo CD refers to the cluster in which it runs."""
_MAX_LISTED: Final = 3


class ObjectKey(NamedTuple):
    """Identifies an object across API versions. As text it is ``KIND NAMESPACE/NAME``."""

    group: str
    kind: str
    namespace: str
    name: str

    @classmethod
    def of(cls, obj: Object) -> ObjectKey:
        return cls(fields.api_group(obj), fields.text(obj, "kind"), *fields.namespaced_name(obj))

    def __str__(self) -> str:
        return f"{self.kind} {Ref(self.namespace, self.name)}"


@dataclass(frozen=True, kw_only=True)
class Reconciler:
    """A reconciler as the API server has returned it, now or during a backup."""

    kind: ReconcilerKind
    document: Object
    inventory: frozenset[ObjectKey] | None
    """What it deploys in this cluster. None if it reports nothing, as a HelmRelease of an older Flux."""

    @property
    def key(self) -> ObjectKey:
        return ObjectKey.of(self.document)

    @property
    def path(self) -> str:
        return object_path(self.document, self.kind.plural)

    @property
    def argo_sources(self) -> list[Object]:
        """The repositories of an Application, in the order of its revisions."""
        single = fields.mapping(self.document, "spec", "source")
        return fields.items(self.document, "spec", "sources") or ([single] if single else [])

    @property
    def revision(self) -> str:
        """What it has applied, such as ``main@sha1:4f2a…`` or the version of a chart. Empty if that is unknown."""
        status = fields.mapping(self.document, "status")

        if self.kind is APPLICATION:
            # A commit that changes none of the Application's objects causes no sync, and so no entry in the history.
            if fields.text(status, "sync", "status") == "Synced":
                return _argo_revision(status["sync"])
            oldest_first = fields.items(status, "history")
            return _argo_revision(oldest_first[-1]) if oldest_first else ""

        return fields.text(self._newest_release, "chartVersion") or fields.text(status, "lastAppliedRevision")

    @property
    def newest_revision(self) -> str:
        """The newest revision that it has seen, and will apply if it has not yet."""
        status = fields.mapping(self.document, "status")
        seen = _argo_revision(status.get("sync")) or fields.text(status, "lastAttemptedRevision")
        return seen or self.revision

    @property
    def content_digest(self) -> str:
        """Identifies the values of a HelmRelease, or the manifests that a Kustomization has built (since Flux 2.7).

        Both can change while the revision stays, as when a parent in another repository sets a variable.
        """
        return fields.text(self._newest_release, "configDigest" if self.kind is HELM_RELEASE else "digest")

    @property
    def acts_by_itself(self) -> bool:
        """False for an Application that only the user syncs (Argo CD: ``SyncPolicy.IsAutomatedSyncEnabled``)."""
        if self.kind is not APPLICATION:
            return True

        automated = fields.at(self.document, "spec", "syncPolicy", "automated")
        is_automated = automated is not None and fields.at(automated, "enabled") is not False
        # An ApplicationSet with the strategy RollingSync starts the syncs of its Applications itself.
        return is_automated or bool(_generating_sets(self.document))

    @property
    def is_applying(self) -> bool:
        """Whether Flux is in the middle of a reconciliation, and may still change objects.

        Between retries, the reason is ``ProgressingWithRetry``. While it waits for a dependency, it is not ready.
        The health checks of a Kustomization come last and only read. After a bad release, they run for minutes.
        """
        reconciling = fields.condition(self.document, "Reconciling")
        if fields.text(reconciling, "message").startswith("Running health checks"):
            return False

        is_progressing = reconciling.get("reason") == "Progressing"
        return is_progressing and fields.condition(self.document, "Ready").get("status") != "False"

    def has_applied(self, revision: str) -> bool:
        """Return whether it has applied a revision of its source. That of an OCIRepository is ``TAG@DIGEST``."""
        if oci_digest := fields.text(self._newest_release, "ociDigest"):
            _tag, _, digest = revision.rpartition("@")
            return digest == oci_digest

        return bool(revision) and revision == self.revision

    @property
    def _newest_release(self) -> object:
        newest_first = fields.items(self.document, "status", "history") if self.kind is not APPLICATION else []
        return next(iter(newest_first), None)


Reconcilers = Mapping[ObjectKey, Reconciler]


def reconciler_kind(obj: Object) -> ReconcilerKind | None:
    """Return the kind of an object that is a reconciler, and None for any other object."""
    return _KINDS.get((fields.api_group(obj), fields.text(obj, "kind")))


def find_reconcilers(objects: Iterable[Object]) -> dict[ObjectKey, Reconciler]:
    """Return the reconcilers among raw objects, except those that are being deleted."""
    found = {}
    for obj in objects:
        kind = reconciler_kind(obj)
        if kind and not fields.at(obj, "metadata", "deletionTimestamp"):
            found[ObjectKey.of(obj)] = Reconciler(kind=kind, document=obj, inventory=_read_inventory(kind, obj))

    return found


def read_reconcilers(api: KubeApi) -> dict[ObjectKey, Reconciler]:
    """Return the reconcilers of all namespaces. This needs only the permission to list them.

    Raises:
        KubeUnreachable, KubeRefused: the cluster cannot be read.
    """
    objects: list[Object] = []
    for kind in _KINDS.values():
        objects += list_preferred_version(api, kind.group, kind.plural)

    return find_reconcilers(objects)


def list_preferred_version(api: KubeApi, group: str, plural: str) -> list[Object]:
    """Return the custom resources of all namespaces, in the most preferred version that has this kind."""
    for version in fields.items(get_if_exists(api, f"/apis/{group}"), "versions"):
        if objects := list(list_if_served(api, f"/apis/{version['groupVersion']}/{plural}")):
            return objects

    return []


def object_path(obj: Object, plural: str) -> str:
    """Return the API path of a custom resource in a namespace."""
    return path_of(api_resource(fields.text(obj, "apiVersion"), plural, obj["kind"]), obj)


def find_owners(obj: Object, reconcilers: Reconcilers) -> set[ObjectKey]:
    """Return those of the reconcilers that have an object in their inventory, or have marked it as theirs."""
    key = ObjectKey.of(obj)
    owners = {owner for owner, reconciler in reconcilers.items() if key in (reconciler.inventory or ())}
    owners.update(_generating_sets(obj))

    labels = fields.labels(obj)
    for kind in (KUSTOMIZATION, HELM_RELEASE):
        namespace = labels.get(f"{kind.group}/namespace", "")
        name = labels.get(f"{kind.group}/name", "")
        owners.add(ObjectKey(kind.group, kind.kind, namespace, name))

    # An Application outside the namespace of Argo CD is written as NAMESPACE_NAME.
    tracked_by = _tracking_application(obj)
    for owner, reconciler in reconcilers.items():
        if reconciler.kind is APPLICATION and tracked_by in {owner.name, f"{owner.namespace}_{owner.name}"}:
            owners.add(owner)

    return owners & reconcilers.keys()


def is_marked(obj: Object) -> bool:
    """Return whether Flux or Argo CD has marked an object as its own, from this cluster or from another one."""
    labels = fields.labels(obj)
    is_from_flux = any(f"{kind.group}/name" in labels for kind in (KUSTOMIZATION, HELM_RELEASE))
    return is_from_flux or bool(_tracking_application(obj))


def parse_inventory_id(text: str) -> ObjectKey:
    """Parse Flux's ``NAMESPACE_NAME_GROUP_KIND``, in which a colon of the name is written as two underscores."""
    namespace, _, rest = text.partition("_")
    rest, _, kind = rest.rpartition("_")
    name, _, group = rest.rpartition("_")
    return ObjectKey(group, kind, namespace, name.replace("__", ":"))


def name_objects(keys: Iterable[ObjectKey]) -> str:
    """Return the first few objects for a message."""
    return join_truncated([str(key) for key in sorted(keys)], _MAX_LISTED)


def _read_inventory(kind: ReconcilerKind, obj: Object) -> frozenset[ObjectKey] | None:
    if _deploys_elsewhere(obj):
        return frozenset()

    if kind in {APPLICATION, APPLICATION_SET}:
        resources = fields.at(obj, "status", "resources")
        return None if resources is None else frozenset(_argo_inventory(obj))

    if fields.at(obj, "status", "inventory") is None:
        return None
    entries = fields.items(obj, "status", "inventory", "entries")
    return frozenset(parse_inventory_id(fields.text(entry, "id")) for entry in entries)


def _argo_inventory(obj: Object) -> Iterator[ObjectKey]:
    for resource in fields.items(obj, "status", "resources"):
        is_in_git = not fields.at(resource, "requiresPruning")
        if is_in_git:
            yield ObjectKey(*(fields.text(resource, field) for field in ObjectKey._fields))


def _deploys_elsewhere(obj: Object) -> bool:
    destination = fields.mapping(obj, "spec", "destination")
    cluster = fields.text(destination, "server") or fields.text(destination, "name")
    has_other_destination = bool(cluster) and cluster not in _OWN_CLUSTER
    return has_other_destination or bool(fields.at(obj, "spec", "kubeConfig"))


def _argo_revision(entry: object) -> str:
    """Return the revision in a sync status or an entry of the history. With several sources, each has one."""
    return fields.text(entry, "revision") or ", ".join(map(str, fields.items(entry, "revisions")))


def _tracking_application(obj: Object) -> str:
    """Return the first part of ``APPLICATION:GROUP/KIND:NAMESPACE/NAME``, or an empty string.

    Argo CD ignores an annotation that names another object, as when an operator has copied it to a dependent.
    """
    application, _, identity = fields.text(obj, "metadata", "annotations", TRACKING_ID).partition(":")
    key = ObjectKey.of(obj)
    names_itself = identity.startswith(f"{key.group}/{key.kind}:") and identity.endswith(f"/{key.name}")
    return application if names_itself else ""


def _generating_sets(obj: Object) -> list[ObjectKey]:
    return [
        ObjectKey(APPLICATION_SET.group, APPLICATION_SET.kind, fields.namespace(obj), fields.text(owner, "name"))
        for owner in fields.items(obj, "metadata", "ownerReferences")
        if reconciler_kind(owner) is APPLICATION_SET
    ]
