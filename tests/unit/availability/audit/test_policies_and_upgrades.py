"""Which NetworkPolicies leave a database open, and which upgrade plans take all replicas down."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from drkit.target.providers import naming
from tests.support.audit.cluster_changes import server_args, update_servers
from tests.support.audit.findings import rule_findings
from tests.support.audit.reference_cluster import (
    PLANS,
    POLICIES,
    Objects,
    hardened,
    network_policy,
    pods,
    upgrade_plan,
    workload,
)

OPEN = "database-open-to-all-pods"
UPGRADE = "upgrade-takes-all-replicas"


@pytest.mark.parametrize(
    ("rule", "is_open"),
    [
        ({}, True),
        ({"ports": [{"port": 5432}]}, True),
        ({"ports": [{"port": "postgresql"}]}, True),
        ({"ports": [{"port": 5000, "endPort": 6000}]}, True),
        ({"from": [{"namespaceSelector": {}}]}, True),
        ({"from": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]}, True),
        ({"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.42.0.0/16"]}}]}, False),
        ({"from": [{"ipBlock": {"cidr": "10.0.0.0/16"}}]}, False),
        ({"from": [{"namespaceSelector": {}, "podSelector": {"matchLabels": {"db": "yes"}}}]}, False),
        ({"from": [{"podSelector": {}}]}, False),
        ({"ports": [{"port": 9187}, {"port": 5432, "protocol": "UDP"}]}, False),
    ],
)
def test_one_rule_can_open_a_database(rule: dict[str, Any], *, is_open: bool) -> None:
    def change(by_kind: Objects) -> None:
        by_kind[POLICIES].append(network_policy(rule))
        for node in by_kind["nodes"]:
            node["spec"]["podCIDR"] = "10.42.1.0/24"

    assert bool(rule_findings(hardened(change), OPEN)) is is_open


@pytest.mark.parametrize(("extra", "is_open"), [([], True), (["--flannel-backend", "none"], False)])
def test_policies_count_only_if_something_enforces_them(extra: list[str], *, is_open: bool) -> None:
    assert bool(rule_findings(hardened(server_args(["--disable-network-policy", *extra])), OPEN)) is is_open


def test_no_policy_protects_a_pod_in_the_network_of_its_node() -> None:
    def change(by_kind: Objects) -> None:
        for pod in by_kind["pods"]:
            pod["spec"]["hostNetwork"] = True

    assert {"hostNetwork" in finding.message for finding in rule_findings(hardened(change), OPEN)} == {True}


@pytest.mark.parametrize(("port", "sources"), [(6379, ()), (7000, ("command/docfast/cache",))])
def test_other_database_is_recognized_by_its_port_or_its_dump(port: int, sources: tuple[str, ...]) -> None:
    def change(by_kind: Objects) -> None:
        cache = workload("Deployment", "docfast", "cache")
        cache["spec"]["template"]["spec"]["containers"][0] |= {"ports": [{"containerPort": port}]}
        by_kind["deployments.apps"].append(cache)
        by_kind["pods"] += pods(cache, "k3s-w1")

    snapshot = replace(hardened(change), sources=sources)
    assert [finding.subject for finding in rule_findings(snapshot, OPEN)] == ["Deployment docfast/cache"]


def upgrade_message(plan: dict[str, Any]) -> str:
    findings = rule_findings(hardened(lambda by_kind: by_kind.update({PLANS: [plan]})), UPGRADE)
    return " ".join(finding.message for finding in findings)


def test_two_servers_at_once_cost_the_quorum() -> None:
    assert "the quorum of etcd" in upgrade_message(upgrade_plan(2, "Exists"))
    assert not upgrade_message(upgrade_plan(1, "Exists"))


@pytest.mark.parametrize(("drain", "is_protected"), [({}, True), ({"disableEviction": True}, False), (None, False)])
def test_budget_helps_only_against_evictions(drain: dict[str, Any] | None, *, is_protected: bool) -> None:
    def change(by_kind: Objects) -> None:
        by_kind[PLANS] = [upgrade_plan(2, drain=drain)]
        by_kind["pods"] = [pod for pod in by_kind["pods"] if pod["metadata"]["namespace"] == "docfast"]

    assert bool(rule_findings(hardened(change), UPGRADE)) is not is_protected


@pytest.mark.parametrize("ipv6", [None, {"ip": "2001:db8::/64"}])
def test_local_firewall_protects_only_ipv4(ipv6: dict[str, str] | None) -> None:
    def change(project: dict[str, Any]) -> None:
        project["firewalls"].clear()
        update_servers(public_net={"ipv4": {"ip": "192.0.2.9"}, "ipv6": ipv6})(project)

    findings = rule_findings(hardened(change_project=change, has_local_firewall=True), "no-firewall")
    assert {"over IPv6" in finding.message for finding in findings} == ({True} if ipv6 else set())


def test_only_the_servers_of_a_restore_filter_ipv6() -> None:
    def change(project: dict[str, Any]) -> None:
        project["firewalls"].clear()
        update_servers(public_net={"ipv6": {"ip": "2001:db8::/64"}}, labels={naming.CREATED_BY: "restore-1"})(project)
        project["servers"][-1]["labels"] = {}

    restored = hardened(change_project=change, has_local_firewall=True, has_ipv6_firewall=True)
    assert [finding.subject for finding in rule_findings(restored, "no-firewall")] == ["server k3s-s2"]
