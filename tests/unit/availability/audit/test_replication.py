"""The audit knows how CloudNativePG's synchronous replication lengthens a failover."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.audit.findings import rule_findings
from tests.support.audit.reference_cluster import Objects, SampleCluster, instance, snapshot

REPLICA_NODE = "k3s-w1"


def cluster(spec: dict[str, Any], third: str = "", version: str = "1.25.1") -> SampleCluster:
    """Return the reference cluster with other replication settings, and a third instance on the node ``third``."""

    def change(by_kind: Objects) -> None:
        by_kind["clusters.postgresql.cnpg.io"][0]["spec"] |= {"postgresql": {}, "instances": 3 if third else 2, **spec}
        if third:
            by_kind["pods"].append(instance("main-db", 3, third))
        for deployment in by_kind["deployments.apps"]:
            container = deployment["spec"]["template"]["spec"]["containers"][0]
            container["image"] = container["image"].replace("1.25.1", version)

    return snapshot(change)


def synchronous(**extra: Any) -> dict[str, Any]:
    """Return the part of a Cluster's spec that makes commits wait for a replica."""
    return {"postgresql": {"synchronous": {"method": "any", "number": 1, "dataDurability": "preferred", **extra}}}


@pytest.mark.parametrize(
    ("spec", "third", "expected"),
    [
        ({}, "", ""),
        (synchronous(), "", "stall"),
        (synchronous(method="first"), "", "stall"),
        (synchronous(), "k3s-w3", ""),
        (synchronous(), REPLICA_NODE, "stall"),
        (synchronous(number=2), "k3s-w3", "stall"),
        (synchronous(maxStandbyNamesFromCluster=1), "k3s-w3", "stall"),
        ({"maxSyncReplicas": 1}, "", "stall"),
        ({"minSyncReplicas": 1, "maxSyncReplicas": 2}, "k3s-w3", "stall"),
        (synchronous(dataDurability="required"), "", "block"),
        (synchronous(dataDurability="required"), "k3s-w3", ""),
        (synchronous(dataDurability="required", number=2), "k3s-w3", "block"),
        (synchronous(dataDurability="required", standbyNamesPost=["elsewhere"]), "", ""),
    ],
)
def test_writes_wait_if_too_few_standbys_survive(spec: dict[str, Any], third: str, expected: str) -> None:
    """The rules count the standbys that survive a node, not the instances."""
    state = cluster(spec, third)
    assert "".join(rule for rule in ("stall", "block") if rule_findings(state, f"postgres-writes-{rule}")) == expected


def test_each_choice_has_its_window_and_its_price() -> None:
    """The user can compare a third instance, a shorter grace period and asynchronous replication."""
    (finding,) = rule_findings(cluster(synchronous()), "postgres-writes-stall")
    assert "40 to 64 s" in finding.message
    _, grace, instances, asynchronous = finding.fix.advice.split("; ")
    assert all(text in grace for text in ("20 s", "commits wait 10 to 34 s", "price: "))
    assert all(text in instances for text in ("3 instances", "no wait", "price: "))
    assert all(text in asynchronous for text in ("asynchronous", "no wait", "loses"))


@pytest.mark.parametrize(("version", "count"), [("1.24.4", 1), ("1.25.0", 0), ("1.30.9", 0), ("1.31.0", 1)])
def test_unsupported_operator_is_reported(version: str, count: int) -> None:
    """Versions 1.25 to 1.30 are supported."""
    assert len(rule_findings(cluster({}, version=version), "postgres-operator-version")) == count


def test_only_the_built_in_barman_support_is_reported() -> None:
    """The plugin outlives operator 1.31."""
    rule = "postgres-barman-in-tree"
    assert rule_findings(cluster({"backup": {"barmanObjectStore": {"destinationPath": "s3://a"}}}), rule)
    assert rule_findings(cluster({"externalClusters": [{"barmanObjectStore": {"destinationPath": "s3://a"}}]}), rule)
    assert not rule_findings(cluster({"plugins": [{"name": "barman-cloud.cloudnative-pg.io"}]}), rule)
