"""Objects of Flux and Argo CD, with the fields and statuses that their controllers write."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from drkit.cluster.gitops.reconcilers import (
    APPLICATION,
    APPLICATION_SET,
    HELM_RELEASE,
    KUSTOMIZATION,
    ObjectKey,
    ReconcilerKind,
)
from drkit.cluster.kube.api import Object

REPOSITORY = "https://git.invalid/fleet"
OLD_COMMIT = "a1" * 20
NEW_COMMIT = "b2" * 20
COMMITS_SINCE = f"`git log {OLD_COMMIT[:12]}..{NEW_COMMIT[:12]}`"

_VERSIONS = {KUSTOMIZATION: "v1", HELM_RELEASE: "v2", APPLICATION: "v1alpha1", APPLICATION_SET: "v1alpha1"}


def definition(api_version: str, kind: str, plural: str) -> Object:
    """Return a CRD without a schema. As in Argo CD, an Application has no status subresource."""
    group, version = api_version.split("/")
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    subresources: Object = {} if kind == APPLICATION.kind else {"status": {}}
    served = {"name": version, "served": True, "storage": True, "schema": schema, "subresources": subresources}
    names = {"plural": plural, "kind": kind}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}"},
        "spec": {"group": group, "scope": "Namespaced", "names": names, "versions": [served]},
    }


def gitops_definitions() -> list[Object]:
    """Return a CRD for each kind of reconciler."""
    return [definition(f"{kind.group}/{version}", kind.kind, kind.plural) for kind, version in _VERSIONS.items()]


def kustomization(name: str, owns: Sequence[Object], commit: str = OLD_COMMIT, **spec: Any) -> Object:
    """Return a Kustomization that has applied a commit. Like the other names here, its name is ``NAMESPACE/NAME``."""
    revision = f"main@sha1:{commit}"
    status = {"lastAppliedRevision": revision, "lastAttemptedRevision": revision, "inventory": _inventory(owns)}
    source = {"kind": "GitRepository", "name": "fleet"}
    return _reconciler(KUSTOMIZATION, name, {"prune": True, "sourceRef": source, **spec}, status)


def helm_release(name: str, values_digest: str = "sha256:1", **spec: Any) -> Object:
    """Return a HelmRelease of a Flux that reports no inventory."""
    history = [{"chartVersion": "1.2.0", "configDigest": values_digest}, {"chartVersion": "1.1.0"}]
    ready = {"type": "Ready", "status": "True"}
    status = {"history": history, "lastAttemptedRevision": "1.2.0", "helmChart": "default/chart", "conditions": [ready]}
    return _reconciler(HELM_RELEASE, name, {"interval": "1m", **spec}, status)


def application(name: str, owns: Sequence[Object], commit: str = OLD_COMMIT, **spec: Any) -> Object:
    defaults = {
        "source": {"repoURL": REPOSITORY},
        "destination": {"server": "https://kubernetes.default.svc"},
        "syncPolicy": {"automated": {}},
    }
    status = {"sync": {"status": "Synced", "revision": commit}, "resources": _resources(owns)}
    return _reconciler(APPLICATION, name, {**defaults, **spec}, status)


def application_set(name: str, owns: Sequence[Object], **spec: Any) -> Object:
    return _reconciler(APPLICATION_SET, name, {"generators": [], **spec}, {"resources": _resources(owns)})


def with_metadata(obj: Object, **metadata: Any) -> Object:
    return {**obj, "metadata": {**obj["metadata"], **metadata}}


def _reconciler(kind: ReconcilerKind, qualified_name: str, spec: Object, status: Object) -> Object:
    namespace, name = qualified_name.split("/")
    return {
        "apiVersion": f"{kind.group}/{_VERSIONS[kind]}",
        "kind": kind.kind,
        "metadata": {"namespace": namespace, "name": name},
        "spec": spec,
        "status": status,
    }


def _inventory(objects: Sequence[Object]) -> Object:
    keys = map(ObjectKey.of, objects)
    return {"entries": [{"id": f"{key.namespace}_{key.name}_{key.group}_{key.kind}", "v": "v1"} for key in keys]}


def _resources(objects: Sequence[Object]) -> list[Object]:
    return [{name: value for name, value in ObjectKey.of(obj)._asdict().items() if value} for obj in objects]
