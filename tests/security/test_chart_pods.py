"""An attacker takes over one pod of the Helm chart, or the worker that it runs on, or reads a restored copy."""

from __future__ import annotations

import shutil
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
from drkit.common.findings import Finding
from drkit.config.loader import update_config
from drkit.config.model import Config
from drkit.config.sections import IN_CLUSTER
from drkit.service.console.server.settings import DEFAULT_PORT, ServerSettings
from drkit.setup.chart.secrets import KEYS_SECRET, WRITE_TOKENS_SECRET
from drkit.setup.checks.permissions import permission_checks
from drkit.sources.objects.restore.isolation import RehearsalFilter, find_backup_secrets
from drkit.target.gate.model import Gate, GateStage, Passes
from tests.support.chart import COMPONENTS, EVERY_OPTION, REQUIRED, USER, Installation, Values, render
from tests.support.kube.api_permissions import covers
from tests.support.kube.api_server import memory_api
from tests.support.kube.gate_objects import decide

pytestmark = pytest.mark.slow

OWN = EVERY_OPTION["kubernetes"]["namespace"]
WRITERS = {"drills", "drills-away", "rehearsal", "service", "uninstall"}
"""The pods that run drills or rehearsals, or clean up after them."""


def test_pods_meet_the_restricted_pod_security_standard() -> None:
    for pod in render().pods.values():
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
    assert ServerSettings.model_validate_json(console["command"][-1]).port == DEFAULT_PORT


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


def test_network_policy_admits_only_scrapes() -> None:
    (policy,) = (obj["spec"] for obj in render().objects if obj["kind"] == "NetworkPolicy")
    for pod in render().pods.values():
        assert policy["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()

    monitoring = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "prometheus"}}}
    assert policy["policyTypes"] == ["Ingress"]
    assert policy["ingress"] == [{"from": [monitoring], "ports": [{"port": 9090}]}]


def test_chart_puts_nothing_into_other_namespaces() -> None:
    """A hacked application finds no pod, account or state of drkit beside it."""
    assert {obj["metadata"].get("namespace") for obj in render().objects} == {None, OWN}
    assert {subject["namespace"] for obj in render().objects for subject in obj.get("subjects", ())} == {OWN}


WITH_TOKENS = {**REQUIRED, **{section: EVERY_OPTION[section] for section in ("targets", "drills", "dns")}}


@pytest.mark.parametrize(
    ("jobs", "holders"),
    [
        ({}, set()),
        ({"schedule": {"drills": "0 1 * * *"}}, WRITERS - {"rehearsal"}),
        ({"rehearsal": {"budget": 1}}, WRITERS - {"drills", "drills-away"}),
        (EVERY_OPTION, WRITERS),
    ],
    ids=["only backups", "drills", "rehearsals", "every option"],
)
def test_write_tokens_are_only_where_a_job_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, jobs: Values, holders: set[str]
) -> None:
    installation = Installation(tmp_path, monkeypatch, {**WITH_TOKENS, **jobs})
    secrets = installation.collect()
    release = render(installation.values)

    with_token = {name for name, entries in secrets.items() if "secret of write.token" in str(entries)}
    assert {pod for pod in release.pods if with_token.intersection(release.secrets(pod))} == holders
    assert bool(with_token) == bool(holders)
    assert "secret of dns.token" not in str(secrets)
    assert "secret of kubeconfig" not in str(secrets)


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


RIGHTS_TO_WRITE = {
    "create pods/exec",
    "create pods",
    "delete pods",
    "create pods/eviction",
    "patch nodes",
    "create leases.coordination.k8s.io",
    "patch leases.coordination.k8s.io",
    f"create jobs.batch in {OWN}",
    f"delete jobs.batch in {OWN}",
    f"delete cronjobs.batch in {OWN}",
    f"delete deployments.apps in {OWN}",
}


def test_role_changes_only_pods_nodes_and_the_patched_objects() -> None:
    rights = render({**REQUIRED, "kubernetes": {"namespace": OWN}}).permissions("service")
    assert {str(right) for right in rights if right.verb not in {"get", "list", "watch"}} == RIGHTS_TO_WRITE

    plain = _cluster_rules(REQUIRED)
    for_patches = [rule for rule in _cluster_rules(EVERY_OPTION) if rule not in plain]
    assert {(*rule["apiGroups"], *rule["resources"], *rule["resourceNames"]) for rule in for_patches} == {
        ("apps", "deployments", "web"),
        ("", "configmaps", "web"),
        ("", "services", "web"),
        ("networking.k8s.io", "networkpolicies", "web"),
        ("storage.k8s.io", "storageclasses", "web"),
        ("helm.cattle.io", "helmchartconfigs", "traefik"),
    }


def _cluster_rules(values: Values) -> list[Object]:
    return [rule for obj in render(values).objects if obj["kind"] == "ClusterRole" for rule in obj["rules"]]


@pytest.mark.parametrize("component", COMPONENTS)
def test_role_covers_a_namespace_that_is_created_later(component: str) -> None:
    required = [*access_review.load_permissions(access_review.DRILLS_RBAC_FILE)]
    required += access_review.load_permissions(access_review.READ_RBAC_FILE)
    for file in (access_review.DATABASES_RBAC_FILE, access_review.VOLUMES_RBAC_FILE):
        required += (replace(right, namespace="later") for right in access_review.load_permissions(file))

    granted = render().permissions(component)
    assert [str(right) for right in required if not covers(granted, right)] == []


def _check_permissions(granted: tuple[ApiPermission, ...]) -> list[Finding]:
    """Return what ``helm test`` reports of a role."""
    config = Config.model_validate({**EVERY_OPTION, "cluster": {**EVERY_OPTION["cluster"], "kubeconfig": IN_CLUSTER}})
    with memory_api() as api:
        api.granted = granted
        findings = [run_check(check) for check in permission_checks(config, connect(api.access))]
    return [finding for finding in findings if finding.severity not in {"ok", "skipped"}]


def test_check_accepts_the_charts_role() -> None:
    assert _check_permissions(render().permissions("check")) == []


def test_check_names_the_namespace_in_which_a_hook_may_not_run() -> None:
    granted = tuple(right for right in render().permissions("check") if right.resource != "pods/exec")
    assert any("create pods/exec in cloud" in finding.message for finding in _check_permissions(granted))


def _installed(values: Values) -> list[Object]:
    """Return what a backup of the cluster has of drkit: no hooks, but the Secrets and the ReplicaSet."""
    release = render(values)
    objects = [obj for obj in release.objects if "helm.sh/hook" not in obj["metadata"].get("annotations", {})]

    metadata: Object = {"namespace": "drkit", "labels": dict(DRKIT_LABELS)}
    objects += (
        {"apiVersion": "v1", "kind": "Secret", "metadata": {**metadata, "name": name}}
        for name in (KEYS_SECRET, WRITE_TOKENS_SECRET)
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
