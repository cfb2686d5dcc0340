"""Backups and restores of objects that have owners."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.kube.client import connect
from drkit.sources.objects.restore.steps import ApplyManifests, ApplySelectedObjects, RestoreOwners, VerifyObjects
from drkit.steps.base import Step
from drkit.vault.points.descriptor import OK, SourceEntry
from tests.support.kube.api_server import CONFIG_MAPS, NAMESPACES, MemoryApi, resource
from tests.support.kube.cluster_site import ClusterSite, cluster_site
from tests.support.restore.step_runner import StepRunner, make_plan

SECRETS = resource("secrets", "Secret")
INGRESSES = resource("ingresses", "Ingress", "networking.k8s.io")
CLUSTERS = resource("clusters", "Cluster", "postgresql.cnpg.io")
BACKUPS = resource("backups", "Backup", "postgresql.cnpg.io")
CERTIFICATES = resource("certificates", "Certificate", "cert-manager.io")
SEALED = resource("sealedsecrets", "SealedSecret", "bitnami.com", "v1alpha1")
EXTERNAL = resource("externalsecrets", "ExternalSecret", "external-secrets.io")
BUNDLES = resource("bundles", "Bundle", "trust.cert-manager.io", "v1alpha1", namespaced=False)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClusterSite]:
    """Serve a cluster with the namespace ``shop`` and the kinds of several operators."""
    monkeypatch.setattr("drkit.sources.objects.restore.steps._OWNERS_SECONDS", 0.0)
    with cluster_site(tmp_path, monkeypatch) as cluster:
        cluster.api.resources = [
            *(NAMESPACES, CONFIG_MAPS, SECRETS, INGRESSES, CLUSTERS, BACKUPS, CERTIFICATES, SEALED, EXTERNAL, BUNDLES),
            resource("nodes", "Node", namespaced=False),
            resource("pods", "Pod"),
            resource("persistentvolumeclaims", "PersistentVolumeClaim"),
            resource("persistentvolumes", "PersistentVolume", namespaced=False),
        ]
        cluster.api.objects.clear()
        add(cluster.api, NAMESPACES, "shop")
        yield cluster


def add(api: MemoryApi, kind: Resource, name: str, *owners: Object, uid: str = "old") -> Object:
    """Create an object and return a controller reference to it."""
    metadata: Object = {"name": name, "uid": uid, **({"namespace": "shop"} if kind.namespaced else {})}
    if owners:
        metadata["ownerReferences"] = list(owners)
    api.put(kind, {"apiVersion": kind.api_version, "kind": kind.kind, "metadata": metadata})
    return {"apiVersion": kind.api_version, "kind": kind.kind, "name": name, "uid": uid, "controller": True}


@contextmanager
def restoring(
    site: ClusterSite, mode: str = "manifests", steps: tuple[Step, ...] = (), **options: Any
) -> Iterator[StepRunner]:
    """Back up the objects and yield the actions of a restore; mode ``manifests`` starts from an empty cluster."""
    sources = {source.name: source for source in site.backup().sources if source.name == "manifests"}
    for name in filter(None, (step.source for step in steps)):
        sources[name] = SourceEntry(name=name, kind="database", vault="cluster", status=OK)

    if mode == "manifests":
        site.api.objects.clear()

    apply = ApplyManifests() if mode == "manifests" else ApplySelectedObjects(objects="")
    plan = make_plan(apply, RestoreOwners(), VerifyObjects(), *steps, mode=mode, **options)
    runner = StepRunner(plan, sources.values(), {"cluster": site.vault}, api=connect(site.api.access))
    with runner.context.stack:
        yield runner
