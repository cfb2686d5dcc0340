"""Which objects a rehearsal admits."""

from __future__ import annotations

import copy
from typing import Any

import pytest

from drkit.cluster.kube.api import DRKIT_LABELS
from drkit.sources.objects.restore.isolation import RehearsalFilter, find_backup_secrets

ADMIT = RehearsalFilter()


def obj(api_version: str, kind: str, spec: dict[str, Any] | None = None, **metadata: Any) -> dict[str, Any]:
    """Return an object in the namespace ``docfast``."""
    manifest = {"apiVersion": api_version, "kind": kind, "metadata": {"name": "it", "namespace": "docfast", **metadata}}
    return manifest if spec is None else {**manifest, "spec": spec}


CRON_JOB = obj("batch/v1", "CronJob", {"schedule": "0 3 * * *", "jobTemplate": {}})


def test_cron_jobs_are_suspended() -> None:
    assert ADMIT(CRON_JOB) == obj("batch/v1", "CronJob", {**CRON_JOB["spec"], "suspend": True})


@pytest.mark.parametrize(
    "stays_out",
    [
        obj("postgresql.cnpg.io/v1", "ScheduledBackup", {"schedule": "0 0 0 * * *"}),
        obj("postgresql.cnpg.io/v1", "Backup", {}),
        obj("apps/v1", "Deployment", {}, labels=dict(DRKIT_LABELS)),
    ],
    ids=lambda manifest: manifest["kind"],
)
def test_objects_that_act_for_the_live_cluster_are_excluded(stays_out: dict[str, Any]) -> None:
    assert ADMIT(stays_out) is None


@pytest.mark.parametrize(
    ("spec", "admitted"),
    [
        ({"csi": {"driver": "csi.hetzner.cloud", "volumeHandle": "4711"}, "claimRef": {"name": "data"}}, False),
        ({"nfs": {"server": "10.0.0.9", "path": "/srv"}}, False),
        ({"local": {"path": "/mnt/data"}}, True),
        ({"hostPath": {"path": "/srv/data"}}, True),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else "",
)
def test_volumes_of_the_live_cluster_are_excluded(spec: dict[str, Any], *, admitted: bool) -> None:
    """Unless it is node-local, a static volume refers to the same storage from any cluster."""
    volume = obj("v1", "PersistentVolume", {"capacity": {"storage": "10Gi"}, **spec})
    assert (ADMIT(volume) == volume) is admitted


@pytest.mark.parametrize("kind", ["Ingress", "IngressRoute", "HTTPRoute"])
def test_routes_are_admitted(kind: str) -> None:
    route = obj("networking.k8s.io/v1", kind, {"rules": [{"host": "docfast.example"}]})
    assert ADMIT(route) == route


def test_load_balancer_service_is_admitted() -> None:
    balancer = {"load-balancer.hetzner.cloud/name": "k3s-lb"}
    spec = {"type": "LoadBalancer", "externalTrafficPolicy": "Local", "selector": {"app": "it"}}
    ports = [{"port": 80, "nodePort": 30080}]
    service = obj("v1", "Service", {**spec, "ports": ports}, annotations=balancer)
    assert ADMIT(service) == service


@pytest.mark.parametrize(
    "candidate",
    [
        obj("cert-manager.io/v1", "ClusterIssuer", {"selfSigned": {}}),
        obj("cert-manager.io/v1", "Certificate", {"issuerRef": {"name": "letsencrypt"}}),
        obj("v1", "Secret"),
        obj("v1", "ConfigMap"),
        obj("apps/v1", "Deployment", {"template": {"spec": {"containers": [{"name": "a", "args": ["--port=80"]}]}}}),
        obj("helm.cattle.io/v1", "HelmChartConfig", {"valuesContent": "service:\n  type: LoadBalancer # kept\n"}),
        obj("postgresql.cnpg.io/v1", "Cluster", {"instances": 2}),
    ],
    ids=lambda manifest: manifest["kind"],
)
def test_other_objects_are_admitted_unchanged(candidate: dict[str, Any]) -> None:
    before = copy.deepcopy(candidate)
    assert ADMIT(candidate) == before
    assert candidate == before


def test_postgresql_wal_archiving_is_disabled() -> None:
    plugin = {"name": "barman-cloud.cloudnative-pg.io", "isWALArchiver": True}
    spec = {"instances": 2, "backup": {"barmanObjectStore": {}}, "plugins": [plugin]}
    assert ADMIT(obj("postgresql.cnpg.io/v1", "Cluster", spec)) == obj(
        "postgresql.cnpg.io/v1", "Cluster", {"instances": 2}
    )


def test_secrets_of_drkit_jobs_are_excluded() -> None:
    volumes = [
        {"name": "a", "secret": {"secretName": "mounted"}},
        {"name": "b", "projected": {"sources": [{"secret": {"name": "projected"}}]}},
    ]
    env = [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "key", "key": "a"}}}]
    container = {"name": "drkit", "env": env, "envFrom": [{"secretRef": {"name": "all-of-it"}}]}
    spec = {"jobTemplate": {"spec": {"template": {"spec": {"volumes": volumes, "containers": [container]}}}}}
    drkit_job = obj("batch/v1", "CronJob", spec, labels=dict(DRKIT_LABELS))
    others = obj("batch/v1", "CronJob", {"jobTemplate": {"spec": {"secretName": "theirs"}}})

    found = find_backup_secrets([drkit_job, others])
    assert found == {("docfast", name) for name in ("mounted", "projected", "key", "all-of-it")}

    admit = RehearsalFilter(found)
    assert admit(obj("v1", "Secret", name="mounted")) is None
    assert admit(obj("v1", "Secret", name="theirs")) is not None
    assert admit(obj("v1", "Secret", name="mounted", namespace="elsewhere")) is not None
