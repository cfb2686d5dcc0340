"""An attacker takes over one pod of the Helm chart, or the worker that it runs on, or reads a restored copy."""

from __future__ import annotations

import shutil
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.kube import access_review
from drkit.cluster.kube.access_review import ApiPermission
from drkit.cluster.kube.api import DRKIT_LABELS, Object
from drkit.cluster.kube.client import connect
from drkit.common.check_runner import run_check
from drkit.common.errors import ConfigurationError
from drkit.config.loader import update_config
from drkit.config.model import Config
from drkit.config.web_section import WebConfig
from drkit.setup.chart.secrets import GROUPS
from drkit.setup.checks.permissions import permission_checks
from drkit.sources.objects.gate.model import Gate, GateStage, Passes
from drkit.sources.objects.restore.isolation import RehearsalFilter, find_backup_secrets
from drkit.web.server.settings import ServerSettings
from tests.support.chart import COMPONENTS, EVERY_OPTION, REQUIRED, USER, Installation, Values, render
from tests.support.kube.api_permissions import covers
from tests.support.kube.api_server import NAMESPACES, memory_api, resource
from tests.support.kube.gate_objects import decide
from tests.support.kube.proxies import PROXIES

OWN = EVERY_OPTION["kubernetes"]["namespace"]
VOLUMES = f"{OWN}-volumes"
DATABASE_NAMESPACES = ("postgres", "tenant", "found")
ALL = set(COMPONENTS)
WITHOUT_API = {"copy", "verify", "verify-deep", "prune"}
DRILLS = {"drills", "drills-away"}
WITH_DATABASES = ALL - WITHOUT_API - {"rehearsal"}
WITH_SOURCES = DRILLS | {"backup-cluster", "check"}
WITH_FAULTS = DRILLS | {"check", "uninstall"}


def test_pods_meet_the_restricted_pod_security_standard() -> None:
    for component, pod in render().pods.items():
        spec = pod["spec"]
        required = {"runAsNonRoot": True, "runAsUser": USER, "seccompProfile": {"type": "RuntimeDefault"}}
        assert spec["securityContext"].items() >= required.items()
        assert not {"hostNetwork", "hostPID", "hostIPC", "shareProcessNamespace", "initContainers"} & spec.keys()
        kinds = {kind for volume in spec["volumes"] for kind in volume} - {"name"}
        assert kinds <= {"configMap", "projected", "persistentVolumeClaim", "emptyDir"}

        for container in spec["containers"]:
            assert container["securityContext"] == {
                "allowPrivilegeEscalation": False,
                "readOnlyRootFilesystem": True,
                "capabilities": {"drop": ["ALL"]},
            }
            assert container["resources"]["requests"].keys() == {"cpu", "memory"}
            assert container["resources"]["limits"]["memory"]
            assert not any("hostPort" in port for port in container.get("ports", ()))

        assert spec["automountServiceAccountToken"] is (component not in WITHOUT_API)


def test_console_container_has_no_key_state_or_token() -> None:
    spec = render().pods["service"]["spec"]
    _, console = spec["containers"]
    empty = {volume["name"] for volume in spec["volumes"] if volume.get("emptyDir") == {}}
    assert {mount["name"] for mount in console["volumeMounts"]} <= empty
    assert {mount["mountPath"]: mount.get("readOnly", False) for mount in console["volumeMounts"]} == {
        "/var/lib/drkit/console/requests": False,
        "/var/lib/drkit/console/answers": True,
        "/var/run/secrets/kubernetes.io/serviceaccount": True,
    }
    assert not {"env", "envFrom", "ports"} & console.keys()
    assert ServerSettings.model_validate_json(console["command"][-1]).web == WebConfig()


def test_only_the_named_proxy_can_reach_the_console() -> None:
    proxy = {"url": "https://drkit.example.com", "header": "X-User", "addresses": ["10.42.0.7", "10.43.0.0/24"]}
    release = render({**REQUIRED, "web": {"proxy": proxy | {"listen": "::"}}})
    assert release.of_kind("NetworkPolicy")["service"]["spec"]["ingress"][1] == {
        "from": [{"ipBlock": {"cidr": "10.42.0.7/32"}}, {"ipBlock": {"cidr": "10.43.0.0/24"}}],
        "ports": [{"port": 8470}],
    }
    assert {"name": "console", "port": 8470} in release.of_kind("Service")["service"]["spec"]["ports"]
    settings = ServerSettings.model_validate_json(release.pods["service"]["spec"]["containers"][1]["command"][-1])
    assert settings.web.proxy is not None
    assert settings.web.proxy.header == "X-User"


def test_only_the_pod_for_moved_drills_can_run_on_a_worker() -> None:
    for component, pod in render().pods.items():
        spec = pod["spec"]
        is_away = component == "drills-away"
        assert spec.get("nodeSelector") == (None if is_away else {"node-role.kubernetes.io/control-plane": "true"})
        assert any("persistentVolumeClaim" in volume for volume in spec["volumes"]) is not is_away
        affinity = spec["affinity"]["podAntiAffinity" if is_away else "podAffinity"]
        (term,) = affinity["requiredDuringSchedulingIgnoredDuringExecution"]
        assert (term["labelSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()) is not is_away
        assert {"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"} in spec["tolerations"]


def test_network_policies_admit_only_scrapes_and_the_needed_ports() -> None:
    vaults = {53, 22, 23}
    api = {443, 6443}
    configured = {6432, 9091}
    web = {80, 443, 8443}
    ssh = {2222}

    expected = dict.fromkeys(COMPONENTS, vaults | api | configured | web | ssh)
    expected["service"] = expected["service"] | {25, 465, 587}
    expected |= {"backup-databases": vaults | api | configured, "prune": vaults | web}
    expected |= dict.fromkeys(("copy", "verify", "verify-deep"), vaults)
    for component in ("service", "copy", "verify", "verify-deep", "check"):
        expected[component] = expected[component] | {443, 9000, 3128}  # the buckets, and HTTPS_PROXY
    expected["verify-deep"] |= {80}  # download_programs

    release = render()
    ports = {}
    policies = release.of_kind("NetworkPolicy")
    del policies["volume"]

    for component, policy in policies.items():
        spec = policy["spec"]
        selector = spec["podSelector"]["matchLabels"].items()
        assert [name for name, pod in release.pods.items() if selector <= pod["metadata"]["labels"].items()] == [
            component
        ]
        assert spec["policyTypes"] == ["Ingress", "Egress"]
        assert all(rule["ports"] for rule in spec["egress"])  # an empty list would allow all
        ports[component] = {port["port"] for rule in spec["egress"] for port in rule["ports"]}

        monitoring = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "prometheus"}}}
        scrapes = [{"from": [monitoring], "ports": [{"port": 9090}]}]
        assert spec.get("ingress") == (scrapes if component == "service" else None)

    assert ports == expected


def test_volume_jobs_have_the_only_privileged_namespace_and_no_network() -> None:
    (namespace,) = (obj["metadata"] for obj in render().objects if obj["kind"] == "Namespace")
    assert (namespace["name"], namespace["labels"]["pod-security.kubernetes.io/enforce"]) == (VOLUMES, "privileged")
    assert Config.model_validate(EVERY_OPTION).volume_job_namespace == VOLUMES
    policy = render().of_kind("NetworkPolicy")["volume"]
    assert policy["metadata"]["namespace"] == VOLUMES
    assert policy["spec"] == {
        "podSelector": {},
        "policyTypes": ["Ingress", "Egress"],
    }


KEY_HOLDERS = {
    "databases.passphrase": ALL,
    "databases.key": ALL,
    "vaults.space-key": ALL,
    "offsite.passphrase": ALL,
    "offsite.key": ALL,
    "billing.dsn": ALL,
    **dict.fromkeys(("cluster.passphrase", "cluster.key", "far.passphrase", "far.key"), ALL - {"backup-databases"}),
    "signing.key": ALL - {"backup-databases", "prune"},
    **dict.fromkeys(("root.key", "read.token", "dns.read-token"), ALL - WITHOUT_API - {"backup-databases"}),
    "write.token": DRILLS | {"service", "rehearsal", "uninstall"},
    "dns.token": set(),
    **{f"{name}.prune-key": {"prune", "check"} for name in EVERY_OPTION["vaults"]},
    **{name: {"service", "check"} for name in ("box.token", "notify.url", "ping.url")},
    **{name: {"service", "copy", "verify", "verify-deep", "check"} for name in ("s3.id", "s3.secret", "copies.key")},
    "kubeconfig": set(),
}
"""The only pods that mount each of the user's files."""


def test_each_key_is_mounted_only_where_it_is_needed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    installation = Installation(tmp_path, monkeypatch)
    groups = installation.collect()
    files = {file.name: file.read_text().strip() for file in tmp_path.iterdir() if file.is_file()}
    mounted = {
        component: "".join(key.read_text() for key in installation.mount(component, groups).parent.glob("keys/*"))
        for component in COMPONENTS
    }
    assert {
        name: {component for component, text in mounted.items() if f"{secret}\n" in text}
        for name, secret in files.items()
        if name not in {"drkit.yaml", "drkit.recovery.json", "known_hosts", "signing.key.pub"}
    } == KEY_HOLDERS


WITH_TOKENS = {**REQUIRED, **{section: EVERY_OPTION[section] for section in ("targets", "drills", "dns")}}


@pytest.mark.parametrize(
    ("jobs", "holders"),
    [
        ({}, set()),
        ({"schedule": {"drills": "0 1 * * *"}}, DRILLS | {"uninstall"}),
        ({"rehearsal": {"budget": 1}}, {"rehearsal", "service", "uninstall"}),
    ],
    ids=["only backups", "drills", "rehearsals"],
)
def test_write_tokens_are_only_where_a_job_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, jobs: Values, holders: set[str]
) -> None:
    installation = Installation(tmp_path, monkeypatch, {**WITH_TOKENS, **jobs})
    groups = installation.collect()
    release = render(installation.values)

    with_token = {f"drkit-{group}" for group, entries in groups.items() if "secret of write.token" in str(entries)}
    assert {pod for pod in release.pods if with_token.intersection(release.secrets(pod))} == holders
    assert bool(with_token) == bool(holders)
    assert "secret of dns.token" not in str(groups)


def test_pods_that_read_are_not_given_a_write_token_instead(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    installation = Installation(tmp_path, monkeypatch)
    update_config(installation.file, {("dns", 0, "read_token"): None})
    with pytest.raises(ConfigurationError, match="read-only credential for cloudflare"):
        installation.collect()

    shutil.copy(tmp_path / "write.token", tmp_path / "read.token")
    with pytest.raises(ConfigurationError, match=r"cluster\.token: it can write"):
        installation.collect()


def test_key_of_the_owner_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / ".ssh").mkdir()
    cluster = {**REQUIRED["cluster"], "ssh": {"key": ".ssh/id_ed25519"}}

    with pytest.raises(ConfigurationError, match="a key of drkit's own"):
        Installation(tmp_path, monkeypatch, {**REQUIRED, "cluster": cluster}).collect()


WRITERS = {
    **{f"create pods/exec in {namespace}": WITH_DATABASES for namespace in DATABASE_NAMESPACES},
    **{f"create pods/exec in {name}": WITH_SOURCES for name in ("store", "blog", "cloud", VOLUMES)},
    **{f"{verb} jobs.batch in {VOLUMES}": WITH_SOURCES for verb in ("create", "delete")},
    **{f"{verb} pods in {name}": WITH_SOURCES for verb in ("create", "delete") for name in ("blog", "wiki", "cloud")},
    **dict.fromkeys(("patch nodes", "delete pods", "create pods/eviction"), WITH_FAULTS),
    **{f"{verb} leases.coordination.k8s.io in kube-system": WITH_FAULTS | {"service"} for verb in ("create", "patch")},
    **dict.fromkeys(
        (
            "patch deployments.apps in blog",
            "patch configmaps in blog",
            "patch services in store",
            "patch storageclasses.storage.k8s.io",
            *(f"{verb} networkpolicies.networking.k8s.io in wiki" for verb in ("create", "patch")),
            *(f"{verb} helmchartconfigs.helm.cattle.io in kube-system" for verb in ("create", "patch")),
        ),
        DRILLS | {"service"},
    ),
    f"create jobs.batch in {OWN}": {"drills", "service"},
    f"create pods/exec in {OWN}": {"drills-away"},
    **{f"delete {kind} in {OWN}": {"uninstall"} for kind in ("deployments.apps", "cronjobs.batch", "jobs.batch")},
}
"""Every right to change something, and the only pods that have it."""


def test_each_right_to_write_is_granted_only_where_it_is_needed() -> None:
    writers = defaultdict(set)
    for component in COMPONENTS:
        for right in render().permissions(component):
            if right.verb not in {"get", "list", "watch"}:
                writers[str(right)].add(component)
    assert writers == WRITERS
    patch_roles = (obj for obj in render().objects if obj["metadata"]["name"] == "drkit:patches" and "rules" in obj)
    assert all(rule["resourceNames"] for role in patch_roles for rule in role["rules"])


def test_database_backup_and_vault_jobs_cannot_read_drkits_secrets() -> None:
    assert not any(render().permissions(component) for component in WITHOUT_API)
    rights = render().permissions("backup-databases")
    assert {str(right) for right in rights if right.namespace not in DATABASE_NAMESPACES} == {
        "list clusters.postgresql.cnpg.io",
        "list configmaps in kube-system",
        "list namespaces",
    }
    assert [str(right) for right in rights if right.resource == "secrets"] == ["get secrets in postgres"]


def test_no_pod_may_exec_or_proxy_in_all_namespaces() -> None:
    for component in COMPONENTS:
        rights = render().permissions(component)
        assert [str(right) for right in PROXIES if covers(rights, right)] == [], component
        assert not covers(rights, ApiPermission("get", "", "pods/exec", "kube-system"))


def test_drill_pods_have_all_drill_permissions() -> None:
    required = [*access_review.load_permissions(access_review.DRILLS_RBAC_FILE)]
    required += access_review.load_permissions(access_review.READ_RBAC_FILE)
    required += (replace(right, namespace="tenant") for right in access_review.load_permissions("rbac-databases.yaml"))
    for component in DRILLS:
        assert [str(right) for right in required if not covers(render().permissions(component), right)] == []


@pytest.mark.parametrize("values", [EVERY_OPTION, {**EVERY_OPTION, "drills": {}}], ids=["drills", "no drills"])
def test_check_finds_the_charts_roles_sufficient_and_not_excessive(values: Values) -> None:
    clusters = resource("clusters", "Cluster", "postgresql.cnpg.io")
    with memory_api() as api:
        api.resources.append(clusters)
        api.add(clusters, {"metadata": {"name": "db", "namespace": "found"}})
        api.add(
            NAMESPACES,
            *({"metadata": {"name": name}} for name in (*DATABASE_NAMESPACES, OWN, VOLUMES, "blog", "wiki", "cloud")),
        )
        api.granted = render(values).permissions("check")
        findings = [run_check(check) for check in permission_checks(Config.model_validate(values), connect(api.access))]
    assert [finding.message for finding in findings if finding.severity not in {"ok", "skipped"}] == []


@pytest.mark.parametrize(("namespace", "file"), [(VOLUMES, "rbac-volume-jobs.yaml"), ("cloud", "rbac-databases.yaml")])
def test_check_names_the_missing_role_of_volume_jobs_and_hooks(namespace: str, file: str) -> None:
    with memory_api() as api:
        api.granted = tuple(right for right in render().permissions("check") if right.namespace != namespace)
        findings = map(run_check, permission_checks(Config.model_validate(EVERY_OPTION), connect(api.access)))
        (failure,) = (finding for finding in findings if finding.is_failure)
    assert f"create pods/exec in {namespace}" in failure.message
    assert file in failure.hint


def _installed(values: Values) -> list[Object]:
    """Return what a backup of the cluster has of drkit: no hooks, but the Secrets and the ReplicaSet."""
    release = render(values)
    objects = [obj for obj in release.objects if "helm.sh/hook" not in obj["metadata"].get("annotations", {})]

    metadata: Object = {"namespace": "drkit", "labels": dict(DRKIT_LABELS)}
    objects += (
        {"apiVersion": "v1", "kind": "Secret", "metadata": {**metadata, "name": f"drkit-{group}"}} for group in GROUPS
    )

    owner = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "drkit", "controller": True}
    metadata = {
        **release.pods["service"]["metadata"],
        "namespace": "drkit",
        "name": "drkit-1",
        "ownerReferences": [owner],
    }
    spec = release.of_kind("Deployment")["service"]["spec"]
    return [*objects, {"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": metadata, "spec": spec}]


@pytest.mark.parametrize("schedule", [{"drills": "0 1 * * *"}, {"prune": None}], ids=str)
def test_rehearsal_has_no_secret_and_no_running_pod_of_drkit(schedule: dict[str, Any]) -> None:
    """No pod mounts the Secret of a job that is off."""
    objects = _installed({**REQUIRED, "schedule": schedule})
    admitted = list(filter(None, map(RehearsalFilter(find_backup_secrets(objects)), objects)))
    assert [obj["metadata"]["name"] for obj in admitted if obj["kind"] in {"Secret", "Deployment", "ReplicaSet"}] == []
    assert {obj["spec"]["suspend"] for obj in admitted if obj["kind"] == "CronJob"} == {True}


@pytest.mark.parametrize("stage", [GateStage.REBUILDING, GateStage.LOADING])
def test_rebuild_holds_drkit_until_the_data_is_restored(stage: GateStage) -> None:
    objects = _installed({**REQUIRED, "schedule": {"drills": "0 1 * * *"}})
    for obj in objects:
        obj["metadata"]["namespace"] = "drkit"

    gate = decide(Gate(stage=stage), *objects)

    assert gate.closes("drkit")
    assert gate.passes == Passes()
