"""Rehearsals in namespaces of a live cluster: their contents and their removal after expiry."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.kube.api import DRKIT_LABELS, Resource
from drkit.cluster.kube.client import connect
from drkit.common.errors import TargetNotEmpty
from drkit.config.sections import Target
from drkit.sources.objects.restore.steps import ApplySelectedObjects
from drkit.target.rehearsal_namespaces import (
    EXPIRES_LABEL,
    REHEARSAL_LABEL,
    create_namespaces,
    delete_namespaces,
    namespace_labels,
    reap_namespaces,
)
from tests.support.kube.api_server import CONFIG_MAPS, NAMESPACES, MemoryApi, memory_api, resource
from tests.support.kube.cluster_site import ClusterSite, cluster_site
from tests.support.restore.step_runner import RESTORE_ID, StepRunner, make_plan

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)


@pytest.fixture
def memory_server() -> Iterator[MemoryApi]:
    """Serve a cluster with two regular namespaces."""
    with memory_api() as api:
        for name in ("default", "docfast"):
            api.add(NAMESPACES, {"metadata": {"name": name, "uid": f"uid-{name}"}})
        yield api


def names(memory_server: MemoryApi) -> set[str]:
    """Return the names of all namespaces."""
    return {obj["metadata"]["name"] for obj in memory_server.objects[NAMESPACES.path]}


def test_only_expired_namespaces_are_removed(memory_server: MemoryApi) -> None:
    api = connect(memory_server.access)
    create_namespaces(api, ["a-copy", "b-copy"], namespace_labels("first", NOW))
    create_namespaces(api, ["c-copy"], namespace_labels("second", NOW + timedelta(hours=1)))
    assert list(reap_namespaces(api, NOW - timedelta(seconds=1))) == []
    assert {removed.name for removed in reap_namespaces(api, NOW)} == {"a-copy", "b-copy"}
    assert list(reap_namespaces(api, NOW)) == []
    assert names(memory_server) == {"default", "docfast", "c-copy"}


def test_resumed_rehearsal_reuses_its_namespaces(memory_server: MemoryApi) -> None:
    api = connect(memory_server.access)
    for _ in range(2):
        create_namespaces(api, ["a-copy"], namespace_labels("first", NOW))
    assert names(memory_server) == {"default", "docfast", "a-copy"}


@pytest.mark.parametrize("existing_namespace", ["docfast", "a-copy"])
def test_foreign_namespace_is_not_taken_over(memory_server: MemoryApi, existing_namespace: str) -> None:
    """The rehearsal's labels would cause the namespace to be removed later."""
    api = connect(memory_server.access)
    create_namespaces(api, ["a-copy"], namespace_labels("first", NOW))
    before = memory_server.objects[NAMESPACES.path]
    with pytest.raises(TargetNotEmpty, match=existing_namespace):
        create_namespaces(api, [existing_namespace], namespace_labels("second", NOW))
    assert memory_server.objects[NAMESPACES.path] == before


SECRETS = resource("secrets", "Secret")
CRON_JOBS = resource("cronjobs", "CronJob", "batch")
ISSUERS = resource("issuers", "Issuer", "cert-manager.io")
INGRESSES = resource("ingresses", "Ingress", "networking.k8s.io")


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClusterSite]:
    """Serve a cluster with an application and objects that a rehearsal must not copy."""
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
        cluster.api.add(ISSUERS, {"metadata": {"name": "letsencrypt", "namespace": "docfast"}, "spec": {"acme": {}}})
        cluster.api.add(INGRESSES, {"metadata": {"name": "docfast", "namespace": "docfast"}, "spec": {"rules": []}})
        yield cluster


def rehearse(site: ClusterSite, expires: datetime, part: str = "docfast") -> str:
    """Restore a subset of ``docfast`` into ``docfast-rehearsal`` and return the restore ID."""
    plan = make_plan(only=(f"manifests/{part}",), namespaces=(("docfast", "docfast-rehearsal"),), expires=expires)
    runner = StepRunner(plan, site.backup().sources, {"cluster": site.vault}, api=connect(site.api.access))
    runner.run(ApplySelectedObjects(objects=part))
    return RESTORE_ID


def objects_in(site: ClusterSite, kind: Resource, namespace: str) -> dict[str, Any]:
    """Return the objects of a kind in a namespace, by name."""
    objects = site.api.objects.get(kind.path, [])
    return {obj["metadata"]["name"]: obj for obj in objects if obj["metadata"].get("namespace") == namespace}


def test_namespace_is_rehearsed_beside_the_live_one(site: ClusterSite) -> None:
    """The copy has no vault key, Issuer or Ingress, and its CronJob is suspended."""
    originals = {kind.path: objects_in(site, kind, "docfast") for kind in (CONFIG_MAPS, SECRETS, CRON_JOBS, ISSUERS)}
    restore = rehearse(site, NOW)
    assert set(objects_in(site, CONFIG_MAPS, "docfast-rehearsal")) == {"settings"}
    assert set(objects_in(site, SECRETS, "docfast-rehearsal")) == {"of-the-application"}
    assert objects_in(site, ISSUERS, "docfast-rehearsal") == {}
    assert objects_in(site, INGRESSES, "docfast-rehearsal") == {}
    assert objects_in(site, CRON_JOBS, "docfast-rehearsal")["drkit-databases"]["spec"]["suspend"] is True
    assert {
        kind.path: objects_in(site, kind, "docfast") for kind in (CONFIG_MAPS, SECRETS, CRON_JOBS, ISSUERS)
    } == originals
    (copied,) = [obj for obj in site.api.objects[NAMESPACES.path] if obj["metadata"]["name"] == "docfast-rehearsal"]
    assert copied["metadata"]["labels"][REHEARSAL_LABEL] == restore
    assert copied["metadata"]["labels"][EXPIRES_LABEL] == f"{NOW.timestamp():.0f}"
    assert [removed.name for removed in reap_namespaces(connect(site.api.access), NOW)] == ["docfast-rehearsal"]
    assert names(site.api) == {"docfast"}


def test_vault_key_is_excluded_when_only_secrets_are_restored(site: ClusterSite) -> None:
    """The key is identified through drkit's CronJobs, even if those are not selected."""
    rehearse(site, NOW, "docfast/Secret")
    assert set(objects_in(site, SECRETS, "docfast-rehearsal")) == {"of-the-application"}
    assert objects_in(site, CRON_JOBS, "docfast-rehearsal") == {}


def test_a_stopped_rehearsal_loses_only_its_own_namespaces(memory_server: MemoryApi) -> None:
    api = connect(memory_server.access)
    create_namespaces(api, ["a-copy"], namespace_labels("first", NOW))
    create_namespaces(api, ["b-copy"], namespace_labels("second", NOW))
    assert [removed.name for removed in delete_namespaces(api, "second")] == ["b-copy"]
    assert names(memory_server) == {"default", "docfast", "a-copy"}
