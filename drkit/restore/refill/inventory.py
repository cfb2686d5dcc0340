"""The objects of the old or the new cluster, and what has deployed each of them. Nothing here has effects."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property
from typing import Final

from drkit.cluster.gitops.reconcilers import (
    APPLICATION,
    HELM_RELEASE,
    ObjectKey,
    Reconciler,
    find_owners,
    find_reconcilers,
    is_marked,
)
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.workloads.cluster_pods import ClusterPods
from drkit.cluster.workloads.helm_charts import chart_release
from drkit.common.values import Ref
from drkit.sources.objects.restore.cluster_managed import K3sComponents, helm_release, is_release_record, managed_reason

SECRET: Final = ("", "Secret")


class ObjectInventory(ClusterPods):
    """Raw objects with ``apiVersion`` and ``kind``, which answer the gate's questions as a cluster does."""

    def __init__(self, objects: Iterable[Object]) -> None:
        self.by_key = {ObjectKey.of(obj): obj for obj in objects}
        self.reconcilers = find_reconcilers(self.by_key.values())

    def objects(self, kind: Resource) -> list[Object]:
        return self.of_kind(kind.group, kind.kind)

    def of_kind(self, group: str, kind: str) -> list[Object]:
        return [obj for key, obj in self.by_key.items() if (key.group, key.kind) == (group, kind)]

    def reconcilers_of(self, obj: Object) -> list[Reconciler]:
        """Return the objects of Flux and Argo CD that deploy an object."""
        return [self.reconcilers[key] for key in sorted(find_owners(obj, self.reconcilers))]

    def is_from_git(self, obj: Object) -> bool:
        """Return whether Flux or Argo CD deploys an object, or the Helm release that it records."""
        if is_release_record(obj):
            return release_of(obj) in self._flux_releases
        return is_marked(obj) or bool(self.reconcilers_of(obj))

    def tolerates_change(self, secret: Object) -> bool:
        """Return whether Flux or Argo CD deploys a Secret, but leaves it alone afterwards, as generated values need."""
        reconcilers = self.reconcilers_of(secret)
        return bool(reconcilers) and all(_tolerates_change(reconciler, secret) for reconciler in reconcilers)

    def is_from_k3s(self, kind: Resource, obj: Object) -> bool:
        """Return whether k3s deploys an object: by itself, from ``server/manifests``, or for a HelmChart."""
        is_of_addon = "Kind=Addon" in fields.text(obj, "metadata", "annotations", "objectset.rio.cattle.io/owner-gvk")
        return is_of_addon or bool(managed_reason(kind, obj, obj, self._charts))

    @cached_property
    def release_records(self) -> dict[Ref | None, Object]:
        """The Secret with the newest revision of each Helm release."""
        records = [secret for secret in self.of_kind(*SECRET) if is_release_record(secret) and release_of(secret)]
        oldest_first = sorted(records, key=_revision_order)
        return {release_of(record): record for record in oldest_first}

    @cached_property
    def _charts(self) -> K3sComponents:
        return K3sComponents(releases=frozenset(map(chart_release, self.of_kind("helm.cattle.io", "HelmChart"))))

    @cached_property
    def _flux_releases(self) -> set[Ref | None]:
        """Flux may store a release beside its HelmRelease, and deploy it to another namespace."""
        releases: set[Ref | None] = set()
        for obj in filter(is_marked, self.by_key.values()):
            storage_namespace = fields.labels(obj).get(f"{HELM_RELEASE.group}/namespace", "")
            releases |= {release_of(obj), Ref(storage_namespace, helm_release(obj))}

        return releases


def owners_of(obj: Object) -> set[ObjectKey]:
    """Return each owner twice, because a reference does not say whether its kind has a namespace."""
    return {
        ObjectKey(fields.api_group(owner), fields.text(owner, "kind"), namespace, fields.text(owner, "name"))
        for owner in fields.items(obj, "metadata", "ownerReferences")
        for namespace in (fields.namespace(obj), "")
    }


def release_of(obj: Object) -> Ref | None:
    """Return the Helm release that an object belongs to or records."""
    name = helm_release(obj)
    namespace = fields.text(obj, "metadata", "annotations", "meta.helm.sh/release-namespace")
    return Ref(namespace or fields.namespace(obj), name) if name else None


def _tolerates_change(reconciler: Reconciler, secret: Object) -> bool:
    spec = fields.mapping(reconciler.document, "spec")
    if reconciler.kind is HELM_RELEASE:
        targets = [fields.mapping(rule, "target") for rule in fields.items(spec, "driftDetection", "ignore")]
        return fields.text(spec, "driftDetection", "mode") != "enabled" or _names_secret(targets, secret)

    return reconciler.kind is APPLICATION and _names_secret(fields.items(spec, "ignoreDifferences"), secret)


def _names_secret(rules: Iterable[Object], secret: Object) -> bool:
    names = {"", fields.name(secret)}
    return any(fields.text(rule, "kind") == "Secret" and fields.text(rule, "name") in names for rule in rules)


def _revision_order(record: Object) -> tuple[int, str]:
    """Sort names such as ``sh.helm.release.v1.shop.v10`` by their last number."""
    name = fields.name(record)
    return len(name), name
