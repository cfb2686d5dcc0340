"""The contents of a copy of a namespace in a running cluster."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.kube.api import DRKIT_LABELS, Resource
from drkit.cluster.kube.client import connect
from drkit.config.sections import Target
from drkit.sources.objects.restore.steps import ApplySelectedObjects
from tests.support.kube.api_server import CONFIG_MAPS, NAMESPACES, resource
from tests.support.kube.cluster_site import ClusterSite, cluster_site
from tests.support.restore.step_runner import StepRunner, make_plan

SECRETS = resource("secrets", "Secret")
CRON_JOBS = resource("cronjobs", "CronJob", "batch")
ISSUERS = resource("issuers", "Issuer", "cert-manager.io")
INGRESSES = resource("ingresses", "Ingress", "networking.k8s.io")


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClusterSite]:
    """Serve a cluster with an application and objects that a copy must not get."""
    mounted = {"volumes": [{"name": "a", "secret": {"secretName": "vault-key"}}], "containers": []}
    job = {"schedule": "0 3 * * *", "jobTemplate": {"spec": {"template": {"spec": mounted}}}}
    with cluster_site(tmp_path, monkeypatch) as cluster:
        cluster.config = cluster.config.model_copy(update={"targets": {"here": Target()}})
        cluster.api.resources = [NAMESPACES, CONFIG_MAPS, SECRETS, CRON_JOBS, ISSUERS, INGRESSES]
        cluster.api.add(NAMESPACES, {"metadata": {"name": "docfast", "uid": "1"}})
        cluster.api.add(CONFIG_MAPS, {"metadata": {"name": "settings", "namespace": "docfast"}, "data": {"a": "b"}})
        for name in ("vault-key", "of-the-application"):
            cluster.api.add(SECRETS, {"metadata": {"name": name, "namespace": "docfast"}, "data": {}})
        marked = {"name": "drkit-databases", "namespace": "docfast", "labels": dict(DRKIT_LABELS)}
        cluster.api.add(CRON_JOBS, {"metadata": marked, "spec": job})
        report = {"schedule": "0 4 * * *", "jobTemplate": {}}
        cluster.api.add(CRON_JOBS, {"metadata": {"name": "report", "namespace": "docfast"}, "spec": report})
        cluster.api.add(ISSUERS, {"metadata": {"name": "letsencrypt", "namespace": "docfast"}, "spec": {"acme": {}}})
        cluster.api.add(INGRESSES, {"metadata": {"name": "docfast", "namespace": "docfast"}, "spec": {"rules": []}})
        yield cluster


def copy_namespace(site: ClusterSite, part: str = "docfast") -> None:
    """Restore a subset of ``docfast`` into ``docfast-copy``."""
    plan = make_plan(only=(f"manifests/{part}",), namespaces=(("docfast", "docfast-copy"),))
    runner = StepRunner(plan, site.backup().sources, {"cluster": site.vault}, api=connect(site.api.access))
    runner.run(ApplySelectedObjects(objects=part))


def objects_in(site: ClusterSite, kind: Resource, namespace: str) -> dict[str, Any]:
    """Return the objects of a kind in a namespace, by name."""
    objects = site.api.objects.get(kind.path, [])
    return {obj["metadata"]["name"]: obj for obj in objects if obj["metadata"].get("namespace") == namespace}


def test_namespace_is_copied_beside_the_live_one(site: ClusterSite) -> None:
    """The copy has no vault key, Issuer, Ingress or CronJob of drkit, and its own CronJob is suspended."""
    originals = {kind.path: objects_in(site, kind, "docfast") for kind in (CONFIG_MAPS, SECRETS, CRON_JOBS, ISSUERS)}

    copy_namespace(site)

    assert set(objects_in(site, CONFIG_MAPS, "docfast-copy")) == {"settings"}
    assert set(objects_in(site, SECRETS, "docfast-copy")) == {"of-the-application"}
    assert objects_in(site, ISSUERS, "docfast-copy") == {}
    assert objects_in(site, INGRESSES, "docfast-copy") == {}
    cron_jobs = objects_in(site, CRON_JOBS, "docfast-copy")
    assert {name: job["spec"]["suspend"] for name, job in cron_jobs.items()} == {"report": True}
    assert {
        kind.path: objects_in(site, kind, "docfast") for kind in (CONFIG_MAPS, SECRETS, CRON_JOBS, ISSUERS)
    } == originals


def test_vault_key_is_excluded_when_only_secrets_are_restored(site: ClusterSite) -> None:
    """The key is identified through drkit's CronJobs, even if those are not selected."""
    site.api.add(NAMESPACES, {"metadata": {"name": "docfast-copy", "uid": "2"}})
    copy_namespace(site, "docfast/Secret")
    assert set(objects_in(site, SECRETS, "docfast-copy")) == {"of-the-application"}
    assert objects_in(site, CRON_JOBS, "docfast-copy") == {}
