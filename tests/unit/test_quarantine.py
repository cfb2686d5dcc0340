"""Which objects a rehearsal admits, and when its namespaces expire."""

from __future__ import annotations

import copy
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from ruamel.yaml import YAML

from drkit.cronjobs.pods import labels as own_labels
from drkit.restore import holds
from drkit.restore.applying import Held, Labelled
from drkit.restore.quarantine import EXPIRES, RESTORE, Quarantine, backup_secrets, expiry, labels, outlived

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)
ADMIT = Quarantine()


def obj(api_version: str, kind: str, spec: dict[str, Any] | None = None, **metadata: Any) -> dict[str, Any]:
    """Return an object in the namespace ``docfast``."""
    manifest = {"apiVersion": api_version, "kind": kind, "metadata": {"name": "it", "namespace": "docfast", **metadata}}
    return manifest if spec is None else {**manifest, "spec": spec}


CRON_JOB = obj("batch/v1", "CronJob", {"schedule": "0 3 * * *", "jobTemplate": {}})


def test_no_cron_job_runs() -> None:
    assert ADMIT(CRON_JOB) == obj("batch/v1", "CronJob", {**CRON_JOB["spec"], "suspend": True})
    suspended = Held(frozenset({holds.identity(CRON_JOB)}), ADMIT)(CRON_JOB)
    assert suspended is not None
    assert holds.release(suspended)["spec"]["suspend"] is True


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
def test_what_speaks_for_the_living_cluster_stays_out(stays_out: dict[str, Any]) -> None:
    """A rehearsal must not contact an ACME server or write backups. An unreadable chart might do either."""
    assert ADMIT(stays_out) is None


@pytest.mark.parametrize(
    ("spec", "comes"),
    [
        ({"csi": {"driver": "csi.hetzner.cloud", "volumeHandle": "4711"}, "claimRef": {"name": "data"}}, False),
        ({"nfs": {"server": "10.0.0.9", "path": "/srv"}}, False),
        ({"local": {"path": "/mnt/data"}}, True),
        ({"hostPath": {"path": "/srv/data"}}, True),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else "",
)
def test_no_volume_of_the_living_cluster_is_attached(spec: dict[str, Any], *, comes: bool) -> None:
    """Unless it is node-local, a static volume refers to the same storage from any cluster."""
    volume = obj("v1", "PersistentVolume", {"capacity": {"storage": "10Gi"}, **spec})
    assert (ADMIT(volume) == volume) is comes
    assert Quarantine(beside=True)(volume) is None


@pytest.mark.parametrize("kind", ["Ingress", "IngressRoute", "HTTPRoute"])
def test_a_copy_beside_the_living_one_takes_no_users(kind: str) -> None:
    route = obj("networking.k8s.io/v1", kind, {"rules": [{"host": "docfast.example"}]})
    assert Quarantine(beside=True)(route) is None
    assert ADMIT(route) == route


def test_a_copy_beside_the_living_one_shares_no_load_balancer() -> None:
    """Hetzner's cloud controller would attach both Services to the annotated load balancer."""
    balancer = {"load-balancer.hetzner.cloud/name": "k3s-lb"}
    spec = {"type": "LoadBalancer", "externalTrafficPolicy": "Local", "selector": {"app": "it"}}
    ports = [{"port": 80, "nodePort": 30080}]
    service = obj("v1", "Service", {**spec, "ports": ports}, annotations=balancer)
    inside = {"type": "ClusterIP", "selector": {"app": "it"}, "ports": [{"port": 80}]}
    assert Quarantine(beside=True)(service) == obj("v1", "Service", inside, annotations=balancer)
    assert ADMIT(service) == service


@pytest.mark.parametrize(
    "comes",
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
def test_all_else_comes_as_it_was(comes: dict[str, Any]) -> None:
    before = copy.deepcopy(comes)
    assert ADMIT(comes) == before
    assert comes == before


def test_a_postgresql_cluster_archives_nowhere() -> None:
    plugin = {"name": "barman-cloud.cloudnative-pg.io", "isWALArchiver": True}
    spec = {"instances": 2, "backup": {"barmanObjectStore": {}}, "plugins": [plugin]}
    assert ADMIT(obj("postgresql.cnpg.io/v1", "Cluster", spec)) == obj(
        "postgresql.cnpg.io/v1", "Cluster", {"instances": 2}
    )


def test_traefik_has_no_certificate_resolver() -> None:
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
    given = {"set": {"certificatesResolvers.le.acme.email": "a@b", "replicas": 2}, "valuesContent": values}
    admitted = ADMIT(obj("helm.cattle.io/v1", "HelmChart", given))
    assert admitted is not None
    assert admitted["spec"]["set"] == {"replicas": 2}
    assert YAML(typ="safe").load(admitted["spec"]["valuesContent"]) == {
        "additionalArguments": ["--log.level=INFO"],
        "replicas": 2,
    }


def pods_of(image: str, *env: dict[str, str]) -> dict[str, Any]:
    return {"template": {"spec": {"containers": [{"name": "it", "image": image, "env": list(env)}]}}}


def test_hetzners_cloud_controller_takes_no_load_balancer_from_the_living_cluster() -> None:
    """The controller would otherwise point the live load balancer at the rehearsal's nodes."""
    token, enabled = {"name": "HCLOUD_TOKEN", "value": "t"}, {"name": "HCLOUD_LOAD_BALANCERS_ENABLED", "value": "true"}
    pods = pods_of("docker.io/hetznercloud/hcloud-cloud-controller-manager:v1.26.0", token, enabled)
    admitted = ADMIT(obj("apps/v1", "Deployment", pods))
    assert admitted is not None
    env = admitted["spec"]["template"]["spec"]["containers"][0]["env"]
    assert {variable["name"]: variable["value"] for variable in env} == {
        "HCLOUD_TOKEN": "t",
        "HCLOUD_LOAD_BALANCERS_ENABLED": "false",
        "HCLOUD_NETWORK_ROUTES_ENABLED": "false",
    }
    assert ADMIT(obj("helm.cattle.io/v1", "HelmChart", {"chart": "hcloud/hcloud-cloud-controller-manager"})) is None


def test_hetzners_driver_labels_the_volumes_that_it_makes() -> None:
    """The labels identify expired volumes. A chart would reinstall the driver without them."""
    admit = Quarantine(marks=(("drkit-restore", "first"), ("drkit-expires", "1772366400")))
    pods = pods_of(
        "docker.io/hetznercloud/hcloud-csi-driver:v2.21.0", {"name": "HCLOUD_VOLUME_EXTRA_LABELS", "value": "a=b"}
    )
    admitted = admit(obj("apps/v1", "Deployment", pods))
    assert admitted is not None
    assert admitted["spec"]["template"]["spec"]["containers"][0]["env"] == [
        {"name": "HCLOUD_VOLUME_EXTRA_LABELS", "value": "drkit-restore=first,drkit-expires=1772366400"}
    ]
    assert admit(obj("helm.cattle.io/v1", "HelmChart", {"chart": "hcloud/hcloud-csi"})) is None


@pytest.mark.parametrize("program", ["external-dns", "cluster-autoscaler"])
def test_nothing_changes_names_or_servers_outside(program: str) -> None:
    assert ADMIT(obj("apps/v1", "Deployment", pods_of(f"registry.k8s.io/x/{program}:v1"))) is None
    assert ADMIT(obj("helm.cattle.io/v1", "HelmChart", {"chart": f"https://a.example/{program}-1.2.3.tgz"})) is None
    assert ADMIT(obj("apps/v1", "Deployment", pods_of(f"{program}.example/web:v1"))) is not None


def test_the_vaults_keys_stay_out() -> None:
    volumes = [
        {"name": "a", "secret": {"secretName": "mounted"}},
        {"name": "b", "projected": {"sources": [{"secret": {"name": "projected"}}]}},
    ]
    env = [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "key", "key": "a"}}}]
    container = {"name": "drkit", "env": env, "envFrom": [{"secretRef": {"name": "all-of-it"}}]}
    spec = {"jobTemplate": {"spec": {"template": {"spec": {"volumes": volumes, "containers": [container]}}}}}
    drkits = obj("batch/v1", "CronJob", spec, labels=own_labels("databases"))
    others = obj("batch/v1", "CronJob", {"jobTemplate": {"spec": {"secretName": "theirs"}}})
    found = backup_secrets([drkits, others])
    assert found == {("docfast", name) for name in ("mounted", "projected", "key", "all-of-it")}
    admit = Quarantine(found)
    assert admit(obj("v1", "Secret", name="mounted")) is None
    assert admit(obj("v1", "Secret", name="theirs")) is not None
    assert admit(obj("v1", "Secret", name="mounted", namespace="elsewhere")) is not None


def test_a_namespace_says_whose_it_is_and_when_it_is_over() -> None:
    marks = labels("restore-1", NOW)
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "copy", "labels": {"team": "a"}}}
    labelled = Labelled(marks, ADMIT)(namespace)
    assert labelled is not None
    assert labelled["metadata"]["labels"] == {"team": "a", RESTORE: "restore-1", EXPIRES: "1772366400"}
    assert Labelled(marks, ADMIT)(obj("v1", "ConfigMap")) == obj("v1", "ConfigMap")


def test_only_what_has_outlived_its_time_is_over() -> None:
    ages = {"over": -1, "now": 0, "not-yet": 1}
    namespaces = [
        {"metadata": {"name": name, "labels": labels("r", NOW + timedelta(seconds=age))}} for name, age in ages.items()
    ]
    malformed: list[dict[str, str]] = [{}, {EXPIRES: "0"}, {RESTORE: "r"}, {RESTORE: "r", EXPIRES: "-1"}]
    malformed += [{RESTORE: "r", EXPIRES: value} for value in ("", "soon", "²", "1e3")]
    namespaces += [{"metadata": {"name": "strange", "labels": value}} for value in malformed]
    namespaces += [{"metadata": {"name": "bare"}}]
    namespaces += [{"metadata": {"name": "going", "labels": labels("r", NOW), "deletionTimestamp": "2026-03-01T12:00:00Z"}}]
    assert [namespace["metadata"]["name"] for namespace in outlived(namespaces, NOW)] == ["over", "now"]


def test_a_step_says_whether_it_is_of_a_rehearsal() -> None:
    assert expiry({"expires": "2026-03-01T12:00:00Z"}) == NOW
    assert expiry({}) is None
