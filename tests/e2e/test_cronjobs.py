"""The rendered CronJobs in a real cluster: validation, permissions and the recovery points they create."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import yaml

from drkit.service.cronjobs.cronjob_objects import labels
from tests.support.lab.cronjobs import (
    NAMESPACE,
    SUITE,
    applied,
    build_secrets,
    import_image,
    kustomize_tree,
    list_points,
    render_lab_tree,
    run_drkit,
    run_job,
    run_job_manually,
    suspend_cronjobs,
)
from tests.support.lab.drill_runner import spread_pods
from tests.support.lab.lab_commands import COLD_START_SECONDS, kubectl
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

Lab = dict[str, Any]
DATABASES = f"system:serviceaccount:{NAMESPACE}:drkit-databases"
EVERYTHING = f"system:serviceaccount:{NAMESPACE}:drkit-everything"
DRILLS = f"system:serviceaccount:{NAMESPACE}:drkit-drills"


def test_api_server_accepts_the_rendered_tree_with_strict_validation(workload: Lab, tmp_path: Path) -> None:
    manifest = kustomize_tree(workload, render_lab_tree(workload, tmp_path, drills={}), tmp_path)
    namespace = next(obj for obj in yaml.safe_load_all(manifest) if obj["kind"] == "Namespace")
    with applied(workload, yaml.safe_dump(namespace)):
        dry_run = ["apply", "--server-side", "--dry-run=server", "--validate=strict", "-f", "-"]
        result = kubectl(workload, *dry_run, stdin=manifest)
        assert result.status == 0, result.err
        assert "Warning" not in result.err


@pytest.fixture(scope="module")
def lab_with_rbac(workload: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """Apply the service accounts and their RBAC objects, without the jobs."""
    directory = tmp_path_factory.mktemp("rights")
    manifest = kustomize_tree(workload, render_lab_tree(workload, directory, drills={}), directory)
    kinds = {"Namespace", "ServiceAccount", "Role", "RoleBinding", "ClusterRole", "ClusterRoleBinding"}
    rbac = yaml.safe_dump_all(obj for obj in yaml.safe_load_all(manifest) if obj["kind"] in kinds)
    with applied(workload, rbac):
        yield workload


@pytest.mark.parametrize(
    ("account", "allowed", "verb", "resource", "namespace"),
    [
        (DATABASES, True, "get", "clusters.postgresql.cnpg.io", "postgres"),
        (DATABASES, True, "list", "pods", "postgres"),
        (DATABASES, True, "create", "pods/exec", "postgres"),
        (DATABASES, False, "get", "secrets", "postgres"),
        (DATABASES, False, "delete", "pods", "postgres"),
        (DATABASES, False, "list", "pods", "kube-system"),
        (DATABASES, False, "create", "pods/exec", "kube-system"),
        (DATABASES, False, "list", "nodes", ""),
        (EVERYTHING, True, "list", "secrets", "kube-system"),
        (EVERYTHING, True, "create", "pods/exec", "postgres"),
        (EVERYTHING, False, "create", "pods/exec", "kube-system"),
        (EVERYTHING, False, "delete", "pods", "postgres"),
        (EVERYTHING, False, "patch", "nodes", ""),
        (EVERYTHING, False, "create", "secrets", NAMESPACE),
        (EVERYTHING, False, "get", "pods/exec", "kube-system"),
        (EVERYTHING, False, "get", "pods/portforward", "postgres"),
        (EVERYTHING, False, "get", "nodes/proxy", ""),
        (DATABASES, False, "get", "pods/proxy", "postgres"),
        (DRILLS, False, "get", "nodes/proxy", ""),
        (DRILLS, True, "watch", "nodes", ""),
        (DRILLS, True, "delete", "pods", "postgres"),
        (DRILLS, True, "patch", "nodes", ""),
        (DRILLS, True, "create", "leases.coordination.k8s.io", "kube-system"),
        (DRILLS, False, "delete", "namespaces", ""),
        (DRILLS, False, "delete", "persistentvolumeclaims", "postgres"),
    ],
)
def test_service_account_has_only_the_permissions_its_job_needs(
    lab_with_rbac: Lab, account: str, allowed: bool, verb: str, resource: str, namespace: str
) -> None:
    namespace_args = ["-n", namespace] if namespace else []
    name, _, subresource = resource.partition("/")
    subresource_args = [f"--subresource={subresource}"] if subresource else []
    result = kubectl(lab_with_rbac, "auth", "can-i", verb, name, *subresource_args, *namespace_args, f"--as={account}")
    assert result.out.split()[0] == ("yes" if allowed else "no"), result.err


@pytest.fixture
def can_connect(workload: Lab) -> Iterator[Callable[[str, int], bool]]:
    """Yield a function that tests a TCP port from a pod with the database job's labels."""
    database = kubectl(workload, "get", "pods", "-n", "postgres", "-l", "cnpg.io/cluster=main-db", "-o", "json")
    instance = json.loads(database.out)["items"][0]["spec"]
    image = next(container["image"] for container in instance["containers"] if container["name"] == "postgres")
    container = {"name": "talker", "image": image, "imagePullPolicy": "Never", "command": ["sleep", "infinity"]}
    spec = {"containers": [container], "terminationGracePeriodSeconds": 0, "tolerations": instance["tolerations"]}
    metadata = {"name": "talker", "namespace": "postgres", "labels": labels("databases")}
    pod = json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})

    def reaches(host: str, port: int) -> bool:
        command = ["timeout", "3", "bash", "-c", f"exec 3<>/dev/tcp/{host}/{port}"]
        return kubectl(workload, "exec", "-n", "postgres", "talker", "--", *command).status == 0

    with applied(workload, pod):
        ready = kubectl(workload, "wait", "-n", "postgres", "pod/talker", "--for=condition=Ready", "--timeout=90s")
        assert ready.status == 0, ready.err
        yield reaches


def test_network_policy_allows_only_the_storage_box_api_and_dns(
    workload: Lab, tmp_path: Path, can_connect: Callable[[str, int], bool]
) -> None:
    box = urlsplit(next(iter(yaml.safe_load(Path(workload["config"]).read_text())["vaults"].values()))["url"])
    required_endpoints = [
        (str(box.hostname), box.port or 23),
        ("kubernetes.default", 443),
        ("kube-dns.kube-system", 53),
    ]
    blocked = [("main-db-rw.postgres", 5432)]
    assert [endpoint for endpoint in required_endpoints + blocked if not can_connect(*endpoint)] == []
    manifest = yaml.safe_load_all(kustomize_tree(workload, render_lab_tree(workload, tmp_path), tmp_path))
    policies = [
        obj for obj in manifest if (obj["kind"], obj["metadata"]["name"]) == ("NetworkPolicy", "drkit-databases")
    ]
    policies[0]["metadata"]["namespace"] = "postgres"  # where the talker runs
    with applied(workload, yaml.safe_dump_all(policies)):
        until(lambda: not any(can_connect(*endpoint) for endpoint in blocked), 30, 1)
        assert [endpoint for endpoint in required_endpoints if not can_connect(*endpoint)] == []
    until(lambda: all(can_connect(*endpoint) for endpoint in blocked), 30, 1)


@pytest.fixture(scope="module")
def image(workload: Lab) -> None:
    """Import the drkit image on every node."""
    import_image(workload)


@pytest.mark.usefixtures("image")
@pytest.mark.parametrize(
    ("job", "namespace", "sources"),
    [
        ("drkit-databases", NAMESPACE, {"database/postgres/main-db/docfast"}),
        pytest.param(
            "drkit-everything",
            NAMESPACE,
            {"database/postgres/main-db/docfast", "manifests", "datastore"},
            marks=pytest.mark.slow,
        ),
    ],
)
def test_job_creates_a_complete_recovery_point(
    workload: Lab, tmp_path: Path, job: str, namespace: str, sources: set[str]
) -> None:
    # The first backup creates the repositories and the signing key, which pods only read.
    before = list_points(workload, "backup", "databases")
    tree = render_lab_tree(workload, tmp_path)
    manifest = suspend_cronjobs(kustomize_tree(workload, tree, tmp_path))
    with applied(workload, manifest), applied(workload, yaml.safe_dump_all(build_secrets(workload, tree))):
        run_job(workload, job, namespace, 600)
    new = [entry for entry in list_points(workload) if entry["id"] not in {point["id"] for point in before}]
    assert len(new) == 1
    assert new[0]["complete"]
    assert sources <= {source["name"] for source in new[0]["sources"]}


@pytest.mark.usefixtures("image")
def test_backup_prune_verify_and_drill_jobs_all_run(workload: Lab, tmp_path: Path) -> None:
    run_drkit(workload, "backup", "databases")  # creates the signing key
    spread_pods(Path(workload["config"]))
    drills = {"allow": [SUITE], "address": workload["load_balancer"]["address"]}
    tree = render_lab_tree(workload, tmp_path, storage="256Mi", drills=drills)
    manifest = _with_scenario(suspend_cronjobs(kustomize_tree(workload, tree, tmp_path)))
    with applied(workload, manifest), applied(workload, yaml.safe_dump_all(build_secrets(workload, tree))):
        for job in ("drkit-everything", "drkit-prune", "drkit-verify", "drkit-verify-deep"):
            condition, logs = run_job_manually(workload, job, NAMESPACE, 1800)
            assert condition == "Complete", logs
        condition, logs = run_job_manually(workload, "drkit-drills", NAMESPACE, 1800)
        # On an overloaded machine the verdict is "invalid".
        assert f"suite {SUITE}: passed, 1 drills" in logs or "invalid: the prober was late" in logs, logs
        assert (condition == "Complete") is ("passed, 1 drills" in logs)
    newest = list_points(workload)[0]
    assert newest["complete"]
    assert newest["verified"]


_SCENARIO = f"""
title: CoreDNS is gone, and a pod of the cluster has done it
description: Pages need no name meanwhile.
suite: [{SUITE}]
probes: [{{kind: http, window: 60s}}]
faults: [{{fault: delete-pod, on: {{pod: coredns, which: all}}, duration: 30s, options: {{grace: 0}}}}]
"""


def _with_scenario(manifest: str) -> str:
    """Add a custom scenario to the drill job, because the shipped suites power off nodes."""
    objects = list(yaml.safe_load_all(manifest))
    for obj in objects:
        if obj["kind"] == "ConfigMap" and obj["metadata"]["name"].startswith("drkit-drills"):
            obj["data"]["scenario"] = _SCENARIO
        if obj["kind"] == "CronJob" and obj["metadata"]["name"] == "drkit-drills":
            volumes = obj["spec"]["jobTemplate"]["spec"]["template"]["spec"]["volumes"]
            settings = next(volume["configMap"] for volume in volumes if volume["name"] == "config")
            paths = {"drkit.yaml": "drkit.yaml", "scenario": f"chaos/{SUITE}.yaml"}
            settings["items"] = [{"key": key, "path": path} for key, path in paths.items()]
    return yaml.safe_dump_all(objects)
