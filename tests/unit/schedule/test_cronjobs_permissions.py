"""Tests for the RBAC rules and network policies of CronJob pods."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from drkit.service.cronjobs.cronjob_plan import COMPONENTS
from drkit.service.cronjobs.kustomize import KustomizeTree, render_tree

from drkit.cluster.kube import access_review
from drkit.cluster.kube.access_review import ApiPermission
from tests.support.kube.api_permissions import covers
from tests.support.schedule.cronjobs_tree import ALL_JOBS, config, granted_permissions, objects, of_kind
from tests.unit.cluster.test_rbac import PROXIES

READ_VERBS = {"get", "list", "watch"}


def test_jobs_have_least_privilege() -> None:
    rendered = render_tree(config(**ALL_JOBS), "x")
    rules: dict[str, list[tuple[str, str, dict[str, Any]]]] = {}
    bound = set()
    for _, obj in objects(rendered):
        if obj["kind"] in {"Role", "ClusterRole"}:
            name, namespace = obj["metadata"]["name"], obj["metadata"]["namespace"]
            rules.setdefault(name, []).extend((obj["kind"], namespace, rule) for rule in obj["rules"])
        if obj["kind"] in {"RoleBinding", "ClusterRoleBinding"}:
            bound |= {(obj["roleRef"]["name"], subject["name"]) for subject in obj["subjects"]}
    assert all(role == account for role, account in bound)
    assert {(kind, namespace) for kind, namespace, _ in rules["drkit-databases"]} == {("Role", "postgres")}
    for name in ("drkit-external-databases", "drkit-prune", "drkit-verify", "drkit-verify-deep"):
        assert name not in rules
        assert not of_kind(rendered, "ServiceAccount")[name]["automountServiceAccountToken"]
    for name in ("drkit-databases", "drkit-everything"):
        for _, namespace, rule in rules[name]:
            write_verbs = set(rule["verbs"]) - READ_VERBS
            assert not write_verbs or (rule["resources"] == ["pods/exec"] and namespace == "postgres")
    mutating = {
        (resource, verb)
        for _, _, rule in rules["drkit-drills"]
        for resource in rule.get("resources", ())
        for verb in set(rule["verbs"]) - READ_VERBS
    }
    assert mutating == {
        ("nodes", "patch"),
        ("pods", "delete"),
        ("pods/eviction", "create"),
        ("pods/exec", "create"),
        ("leases", "create"),
        ("leases", "patch"),
    }


@pytest.mark.parametrize("component", COMPONENTS)
@pytest.mark.parametrize("permission", PROXIES, ids=str)
def test_exec_and_proxy_access_is_limited_to_database_pods(component: str, permission: ApiPermission) -> None:
    permissions = granted_permissions(render_tree(config(**ALL_JOBS), "x"), f"drkit-{component}")
    assert not covers(permissions, permission)
    in_databases = ApiPermission("create", "", "pods/exec", "postgres")
    assert covers(permissions, in_databases) is (component in {"databases", "everything", "drills"})


def test_drill_job_has_all_drill_permissions() -> None:
    permissions = granted_permissions(render_tree(config(**ALL_JOBS), "x"), "drkit-drills")
    for permission in access_review.load_permissions(access_review.DRILLS_RBAC_FILE):
        assert covers(permissions, permission), permission
    for right in access_review.load_permissions(access_review.DATABASES_RBAC_FILE):
        assert covers(permissions, replace(right, namespace="postgres")), right


def test_network_policies_deny_ingress_and_limit_egress() -> None:
    policies = of_kind(render_tree(config(**ALL_JOBS), "x"), "NetworkPolicy")
    ports = {}
    for name, policy in policies.items():
        assert policy["spec"]["ingress"] == []
        assert set(policy["spec"]["policyTypes"]) == {"Ingress", "Egress"}
        ports[name] = {port["port"] for rule in policy["spec"]["egress"] for port in rule["ports"]}
    assert ports["drkit-databases"] == {53, 23, 443, 6443}
    assert ports["drkit-external-databases"] == {53, 23, 5432}
    assert ports["drkit-prune"] == ports["drkit-verify-deep"] == {53, 23}
    assert ports["drkit-everything"] == {53, 23, 443, 6443, 22, 5432}


def _egress_ports(tree: KustomizeTree, name: str) -> set[int]:
    policy = of_kind(tree, "NetworkPolicy")[name]
    return {port["port"] for rule in policy["spec"]["egress"] for port in rule["ports"]}


def test_configured_database_ports_are_allowed() -> None:
    """The ports cannot be read from connection strings, which are secret."""
    rendered = render_tree(config(**ALL_JOBS, cronjobs={"database_ports": [6432, 25060]}), "x")
    assert _egress_ports(rendered, "drkit-external-databases") == {53, 23, 6432, 25060}
    assert _egress_ports(rendered, "drkit-everything") >= {6432, 25060}


@pytest.mark.parametrize(
    ("ssh", "port"),
    [
        ({"port": 2222}, 2222),
        ({"port": 2222, "jump": "root@bastion.example"}, 22),
        ({"jump": "root@bastion.example:2022,root@inner.example:2023"}, 2022),
        ({"jump": "ssh://root@[2001:db8::1]:2022"}, 2022),
    ],
)
def test_only_the_port_of_the_first_ssh_hop_is_allowed(ssh: dict[str, Any], port: int) -> None:
    rendered = render_tree(config(cluster={"ssh": ssh}), "x")
    assert _egress_ports(rendered, "drkit-everything") == {53, 23, 443, 6443, port}


def test_drill_job_may_reach_the_health_check_ports() -> None:
    health = [{"url": "https://docfast.example:8443/health"}, {"url": "http://docfast.example/health"}]
    rendered = render_tree(config(**ALL_JOBS, health=health), "x")
    assert _egress_ports(rendered, "drkit-drills") >= {80, 443, 8443}


def test_command_sources_and_volumes_get_permissions_only_in_their_namespaces() -> None:
    sources = {"command_sources": [{"workload": "shop/db", "preset": "mysql"}], "volumes": [{"claim": "blog/files"}]}
    rendered = render_tree(config(**sources), "x")
    added = [obj for _, obj in objects(rendered) if obj["metadata"]["name"] == "drkit-everything-sources"]
    roles = access_review.role_permissions(added)
    assert set(map(str, roles)) == {
        "create pods in blog",
        "delete pods in blog",
        "create pods/exec in shop",
        "get pods/exec in shop",
    }
    subjects = [subject for obj in added for subject in obj.get("subjects", ())]
    assert subjects == [{"kind": "ServiceAccount", "name": "drkit-everything", "namespace": "drkit"}] * 2
    assert "shop/db" in rendered.files["overlays/x/everything-drkit/drkit.yaml"]


def test_custom_api_port_replaces_the_default() -> None:
    rendered = render_tree(config(cronjobs={"api_port": 7443}), "x")
    assert _egress_ports(rendered, "drkit-everything") == {53, 23, 443, 7443, 22}
