"""Which objects a rehearsal admits."""

from __future__ import annotations

import copy
from typing import Any

import pytest
from ruamel.yaml import YAML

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
        obj("cert-manager.io/v1", "ClusterIssuer", {"acme": {"server": "https://acme-v02.api.letsencrypt.org/"}}),
        obj("cert-manager.io/v1", "Issuer", {"acme": {}}),
        obj("acme.cert-manager.io/v1", "Order", {}),
        obj("acme.cert-manager.io/v1", "Challenge", {}),
        obj("postgresql.cnpg.io/v1", "ScheduledBackup", {"schedule": "0 0 0 * * *"}),
        obj("postgresql.cnpg.io/v1", "Backup", {}),
        obj("helm.cattle.io/v1", "HelmChartConfig", {"valuesContent": "a: [unclosed"}),
    ],
    ids=lambda manifest: manifest["kind"],
)
def test_objects_that_act_for_the_live_cluster_are_excluded(stays_out: dict[str, Any]) -> None:
    """A rehearsal must not contact an ACME server or write backups. An unreadable chart might do either."""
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


def test_traefik_certificate_resolvers_are_removed() -> None:
    resolvers = ["--certificatesresolvers.le.acme.email=a@b", "--certificatesResolvers.x"]
    arguments = ["--entrypoints.web.address=:80", *resolvers]
    pods = {"template": {"spec": {"containers": [{"name": "traefik", "args": arguments}]}}}
    admitted = ADMIT(obj("apps/v1", "DaemonSet", pods))
    assert admitted is not None
    assert admitted["spec"]["template"]["spec"]["containers"][0]["args"] == arguments[:1]

    values = (
        "certificatesResolvers: {le: {acme: {email: a@b}}}\ncertResolvers: {}\n"
        "additionalArguments: ['--certificatesresolvers.le.acme.email=a@b', '--log.level=INFO']\nreplicas: 2\n"
    )
    chart_spec = {"set": {"certificatesResolvers.le.acme.email": "a@b", "replicas": 2}, "valuesContent": values}
    admitted = ADMIT(obj("helm.cattle.io/v1", "HelmChart", chart_spec))
    assert admitted is not None
    assert admitted["spec"]["set"] == {"replicas": 2}
    assert YAML(typ="safe").load(admitted["spec"]["valuesContent"]) == {
        "additionalArguments": ["--log.level=INFO"],
        "replicas": 2,
    }


def deployment_spec(image: str, *env: dict[str, str]) -> dict[str, Any]:
    return {"template": {"spec": {"containers": [{"name": "it", "image": image, "env": list(env)}]}}}


def test_hetzner_cloud_controller_manages_no_load_balancers_or_routes() -> None:
    """The controller would otherwise point the live load balancer at the rehearsal's nodes."""
    token = {"name": "HCLOUD_TOKEN", "value": "t"}
    enabled = {"name": "HCLOUD_LOAD_BALANCERS_ENABLED", "value": "true"}
    pods = deployment_spec("docker.io/hetznercloud/hcloud-cloud-controller-manager:v1.26.0", token, enabled)
    admitted = ADMIT(obj("apps/v1", "Deployment", pods))
    assert admitted is not None
    env = admitted["spec"]["template"]["spec"]["containers"][0]["env"]
    assert {variable["name"]: variable["value"] for variable in env} == {
        "HCLOUD_TOKEN": "t",
        "HCLOUD_LOAD_BALANCERS_ENABLED": "false",
        "HCLOUD_NETWORK_ROUTES_ENABLED": "false",
    }
    assert ADMIT(obj("helm.cattle.io/v1", "HelmChart", {"chart": "hcloud/hcloud-cloud-controller-manager"})) is None


def test_hetzner_csi_driver_labels_rehearsal_volumes() -> None:
    """The labels identify expired volumes. A chart would reinstall the driver without them."""
    admit = RehearsalFilter(provider_labels=(("drkit-restore", "first"), ("drkit-expires", "1772366400")))
    pods = deployment_spec(
        "docker.io/hetznercloud/hcloud-csi-driver:v2.21.0", {"name": "HCLOUD_VOLUME_EXTRA_LABELS", "value": "a=b"}
    )
    admitted = admit(obj("apps/v1", "Deployment", pods))
    assert admitted is not None
    assert admitted["spec"]["template"]["spec"]["containers"][0]["env"] == [
        {"name": "HCLOUD_VOLUME_EXTRA_LABELS", "value": "drkit-restore=first,drkit-expires=1772366400"}
    ]
    assert admit(obj("helm.cattle.io/v1", "HelmChart", {"chart": "hcloud/hcloud-csi"})) is None


@pytest.mark.parametrize("program", ["external-dns", "cluster-autoscaler"])
def test_external_dns_and_autoscaler_are_excluded(program: str) -> None:
    assert ADMIT(obj("apps/v1", "Deployment", deployment_spec(f"registry.k8s.io/x/{program}:v1"))) is None
    assert ADMIT(obj("helm.cattle.io/v1", "HelmChart", {"chart": f"https://a.example/{program}-1.2.3.tgz"})) is None
    assert ADMIT(obj("apps/v1", "Deployment", deployment_spec(f"{program}.example/web:v1"))) is not None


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
