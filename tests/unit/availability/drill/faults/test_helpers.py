"""Fault logic that needs no machine: nftables rules, addresses, eviction choices and names."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest

from drkit.availability.drill.faults.base import FaultContext
from drkit.availability.drill.faults.network_partitions import (
    count_packets,
    match_expressions,
    most_used_server,
    render_ruleset,
    split_host_port,
    table_name,
)
from drkit.availability.drill.faults.revert_timer import RevertTimer
from drkit.availability.drill.faults.upgrade_k3s import UpgradeK3s, upgrade_obstacle
from drkit.availability.drill.inject_faults import FACTORIES, create_fault
from drkit.availability.drill.resolved_scenario import Injection
from drkit.cluster.nodes.inventory import LocalNode
from drkit.cluster.views.pods import PodView
from drkit.common.errors import PreflightFailed, UsageError


def test_ruleset_drops_both_address_families_but_allows_ssh() -> None:
    peers = ["10.0.0.3", "10.42.1.0/24", "fd00::3"]
    text = render_ruleset("t", match_expressions("saddr", peers), match_expressions("daddr", peers), ssh_port=2222)
    rules = [line.strip() for line in text.splitlines()]
    for direction in ("saddr", "daddr"):
        assert f"ip {direction} {{ 10.0.0.3/32, 10.42.1.0/24 }} counter drop" in rules
        assert f"ip6 {direction} {{ fd00::3/128 }} counter drop" in rules
    assert rules.count("tcp dport 2222 accept") == rules.count("tcp sport 2222 accept") == 2
    assert rules.index("tcp dport 2222 accept") < rules.index("ip saddr { 10.0.0.3/32, 10.42.1.0/24 } counter drop")


def test_ruleset_replaces_existing_table() -> None:
    """The table is declared first, so that deleting it cannot fail."""
    assert render_ruleset("t", ["ip saddr 10.0.0.1"], []).splitlines()[:2] == [
        "table inet t",
        "delete table inet t",
    ]


@pytest.mark.parametrize("text", ["10.0.0.1; drop", "$(id)", "name.example", ""])
def test_invalid_address_is_rejected_in_rules(text: str) -> None:
    """Addresses from the cluster are untrusted input."""
    with pytest.raises(ValueError, match="does not appear to be"):
        match_expressions("saddr", [text])


def test_packet_counters_are_summed() -> None:
    rule = {"expr": [{"match": {}}, {"counter": {"packets": 3, "bytes": 180}}, {"drop": None}]}
    listed = {"nftables": [{"metainfo": {}}, {"table": {}}, {"rule": rule}, {"rule": rule}]}
    assert count_packets(json.dumps(listed).encode()) == 6


def test_client_is_blocked_from_its_most_used_server() -> None:
    first = [("10.0.0.2", 6443)]
    second = [("10.0.0.3", 6443), ("fd00::3", 6443)]
    peers = "10.0.0.2:6443\n[::ffff:10.0.0.3]:6443\n[fd00::3]:6443\n10.0.0.2:22\n*:*\n"
    assert most_used_server([first, second], peers) == second
    assert most_used_server([first, second], "") == first
    assert most_used_server([], peers) == ()


@pytest.mark.parametrize(
    ("text", "expected"),
    [("10.0.0.2:6443", ("10.0.0.2", 6443)), ("[fd00::2]:443", ("fd00::2", 443)), ("fd00::2:443", ("fd00::2", 443))],
)
def test_endpoint_is_split_into_address_and_port(text: str, expected: tuple[str, int]) -> None:
    assert split_host_port(text) == expected


@pytest.mark.parametrize("text", ["", "10.0.0.2", "10.0.0.2:0", "10.0.0.2:70000", "host:6443", "10.0.0.2:6443 accept"])
def test_invalid_endpoint_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="address"):
        split_host_port(text)


def pod(**overrides: Any) -> dict[str, Any]:
    """Return a running pod on node n1."""
    return {
        "metadata": {"name": "p", "namespace": "n", "uid": "u", **overrides.pop("metadata", {})},
        "spec": {"nodeName": "n1"},
        "status": {"phase": "Running"},
        **overrides,
    }


@pytest.mark.parametrize(
    ("candidate", "expected"),
    [
        (pod(), True),
        (pod(spec={"nodeName": "n2"}), False),
        (pod(status={"phase": "Succeeded"}), False),
        (pod(metadata={"ownerReferences": [{"kind": "DaemonSet", "controller": True}]}), False),
        (pod(metadata={"ownerReferences": [{"kind": "ReplicaSet", "controller": True}]}), True),
        (pod(metadata={"annotations": {"kubernetes.io/config.mirror": "x"}}), False),
        ({}, False),
    ],
)
def test_drain_skips_daemonset_static_and_finished_pods(candidate: dict[str, Any], expected: bool) -> None:
    """This matches ``kubectl drain``."""
    view = PodView.of(candidate)
    assert (view.node == "n1" and view.is_evictable) is expected


def test_run_id_must_be_safe_in_shells_units_and_tables() -> None:
    for run_id in ("", "-x", "a b", "a;b", "a/../b", "$(id)", "x" * 200):
        with pytest.raises(ValueError, match="invalid run id"):
            FaultContext(run_id, "cluster", {})
    context = FaultContext("20261122T024500Z-worker-down", "cluster", {})
    assert table_name(context.name(3)) == "drkit_drill_20261122T024500Z_worker_down_3"


def test_unknown_fault_kinds_and_nodes_are_refused() -> None:
    context = FaultContext("run", "cluster", {})
    with pytest.raises(UsageError, match="no fault"):
        create_fault(Injection(fault="set-on-fire", target="n1", after=0, duration=1), context)

    for kind in FACTORIES:
        with pytest.raises(PreflightFailed):
            create_fault(
                Injection(
                    fault=kind,
                    target="n1",
                    after=0,
                    duration=1,
                    options={"process": "etcd", "path": "/x", "leave_bytes": 1},
                ),
                context,
            )


def test_revert_unit_and_directory_are_named_after_injection() -> None:
    timer = RevertTimer(LocalNode("n1"), "run-0")
    assert (timer.unit, timer.directory) == ("drkit-drill-run-0", "/run/drkit-drill/run-0")


@pytest.mark.parametrize(
    ("new_version", "message"),
    [
        ("k3s version v1.34.9+k3s1 (abc)", ""),
        ("k3s version v1.35.1+k3s1 (abc)", "minor release"),
        ("", "wrong architecture"),
    ],
)
def test_irreversible_upgrade_is_refused(new_version: str, message: str) -> None:
    """Kubernetes and etcd can be downgraded only within a minor release."""
    reason = upgrade_obstacle("k3s version v1.34.4+k3s1 (def)", new_version)
    assert message in reason
    assert bool(message) is bool(reason)


def test_new_k3s_binary_is_checked_on_node_before_arming(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The revert timer includes the time for copying the binary to all nodes."""
    current = tmp_path / "k3s"
    newer = tmp_path / "k3s-later"
    for path, version in ((current, "1.34.4"), (newer, "1.35.1")):
        path.write_text(f"#!/bin/sh\necho 'k3s version v{version}+k3s1 (abc)'\n")
        path.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(RevertTimer, "arm", lambda *args: f"here, in {args[-1]:.0f} s")

    context = FaultContext("run", "c", {"n1": LocalNode("n1")}, k3s_binary=newer)
    with pytest.raises(PreflightFailed, match="across a minor release are not supported"):
        UpgradeK3s(Injection(fault="upgrade-k3s", target="n1", after=0, duration=1), context, 0).arm(60.0)

    context = FaultContext("run", "c", {"n1": LocalNode("n1")}, k3s_binary=current)
    assert (
        UpgradeK3s(Injection(fault="upgrade-k3s", target="n1", after=0, duration=1), context, 0).arm(60.0)
        == "here, in 1860 s"
    )


def test_missing_provider_hint_names_drills_key() -> None:
    """``cluster.token`` is read-only and cannot power servers off."""
    with pytest.raises(PreflightFailed) as refused:
        FaultContext("run", "c", {}).provider()
    assert "drills: {provider: hetzner" in refused.value.hint
