"""Tests for the RBAC rules and network policies of CronJob pods."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from drkit.checks import rights
from drkit.checks.rights import Right
from drkit.cronjobs.jobs import COMPONENTS
from drkit.cronjobs.tree import render
from tests.contract.api_rights import covers
from tests.unit.cronjobs_tree import (
    EVERYTHING_KNOWN,
    config,
    granted,
    objects,
    of_kind,
)
from tests.unit.test_rights import PROXIES

if TYPE_CHECKING:
    from drkit.cronjobs.tree import Tree

READING = {"get", "list", "watch"}


def test_each_job_may_what_it_needs_and_no_more() -> None:
    rendered = render(config(**EVERYTHING_KNOWN), "x", {}, {})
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
            write_verbs = set(rule["verbs"]) - READING
            assert not write_verbs or (rule["resources"] == ["pods/exec"] and namespace == "postgres")
    mutating = {
        (resource, verb)
        for _, _, rule in rules["drkit-drills"]
        for resource in rule.get("resources", ())
        for verb in set(rule["verbs"]) - READING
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
@pytest.mark.parametrize("wanted", PROXIES, ids=str)
def test_no_job_acts_behind_the_api(component: str, wanted: Right) -> None:
    found = granted(render(config(**EVERYTHING_KNOWN), "x", {}, {}), f"drkit-{component}")
    assert not covers(found, wanted)
    in_databases = Right("create", "", "pods/exec", "postgres")
    assert covers(found, in_databases) is (component in {"databases", "everything", "drills"})


def test_the_drill_job_may_what_drills_need() -> None:
    found = granted(render(config(**EVERYTHING_KNOWN), "x", {}, {}), "drkit-drills")
    for permission in rights.read(rights.DRILLS):
        assert covers(found, permission), permission
    for right in rights.read(rights.DATABASES):
        assert covers(found, replace(right, namespace="postgres")), right


def test_nobody_reaches_a_pod_and_it_reaches_what_it_must() -> None:
    policies = of_kind(render(config(**EVERYTHING_KNOWN), "x", {}, {}), "NetworkPolicy")
    ports = {}
    for name, policy in policies.items():
        assert policy["spec"]["ingress"] == []
        assert set(policy["spec"]["policyTypes"]) == {"Ingress", "Egress"}
        ports[name] = {port["port"] for rule in policy["spec"]["egress"] for port in rule["ports"]}
    assert ports["drkit-databases"] == {53, 23, 443, 6443}
    assert ports["drkit-external-databases"] == {53, 23, 5432}
    assert ports["drkit-prune"] == ports["drkit-verify-deep"] == {53, 23}
    assert ports["drkit-everything"] == {53, 23, 443, 6443, 22, 5432}


def _reached(tree: Tree, name: str) -> set[int]:
    policy = of_kind(tree, "NetworkPolicy")[name]
    return {port["port"] for rule in policy["spec"]["egress"] for port in rule["ports"]}


def test_databases_are_reached_where_they_listen() -> None:
    """The ports cannot be read from connection strings, which are secret."""
    rendered = render(config(**EVERYTHING_KNOWN, cronjobs={"database_ports": [6432, 25060]}), "x", {}, {})
    assert _reached(rendered, "drkit-external-databases") == {53, 23, 6432, 25060}
    assert _reached(rendered, "drkit-everything") >= {6432, 25060}


@pytest.mark.parametrize(
    ("ssh", "port"),
    [
        ({"port": 2222}, 2222),
        ({"port": 2222, "jump": "root@bastion.example"}, 22),
        ({"jump": "root@bastion.example:2022,root@inner.example:2023"}, 2022),
        ({"jump": "ssh://root@[2001:db8::1]:2022"}, 2022),
    ],
)
def test_a_pod_reaches_the_first_host_on_the_way_to_the_servers(ssh: dict[str, Any], port: int) -> None:
    rendered = render(config(cluster={"ssh": ssh}), "x", {}, {})
    assert _reached(rendered, "drkit-everything") == {53, 23, 443, 6443, port}


def test_the_drill_job_reaches_the_pages_that_it_asks() -> None:
    health = [{"url": "https://docfast.example:8443/health"}, {"url": "http://docfast.example/health"}]
    rendered = render(config(**EVERYTHING_KNOWN, health=health), "x", {}, {})
    assert _reached(rendered, "drkit-drills") >= {80, 443, 8443}
