"""Fault logic that needs no machine: nftables rules, addresses, eviction choices and names."""

from __future__ import annotations

import json
import os
from typing import TYPE_CHECKING, Any

import pytest

from drkit.cluster.local import LocalNode
from drkit.drill.faults import nft
from drkit.drill.faults.armed import Armed
from drkit.drill.faults.block_client import most_used
from drkit.drill.faults.drain import evictable
from drkit.drill.faults.find import KINDS, make
from drkit.drill.faults.means import Means
from drkit.drill.faults.places import split
from drkit.drill.faults.upgrade_k3s import UpgradeK3s, unfit
from drkit.drill.values import Injection
from drkit.errors import PreflightFailed, UsageError

if TYPE_CHECKING:
    from pathlib import Path


def test_a_table_drops_by_families_and_never_ssh() -> None:
    peers = ["10.0.0.3", "10.42.1.0/24", "fd00::3"]
    text = nft.ruleset("t", nft.matches("saddr", peers), nft.matches("daddr", peers), spare=2222)
    rules = [line.strip() for line in text.splitlines()]
    for direction in ("saddr", "daddr"):
        assert f"ip {direction} {{ 10.0.0.3/32, 10.42.1.0/24 }} counter drop" in rules
        assert f"ip6 {direction} {{ fd00::3/128 }} counter drop" in rules
    assert rules.count("tcp dport 2222 accept") == rules.count("tcp sport 2222 accept") == 2
    assert rules.index("tcp dport 2222 accept") < rules.index("ip saddr { 10.0.0.3/32, 10.42.1.0/24 } counter drop")


def test_a_table_replaces_one_of_its_name() -> None:
    """The table is declared first, so that deleting it cannot fail."""
    assert nft.ruleset("t", ["ip saddr 10.0.0.1"], []).splitlines()[:2] == ["table inet t", "delete table inet t"]


@pytest.mark.parametrize("text", ["10.0.0.1; drop", "$(id)", "name.example", ""])
def test_what_is_no_address_gets_into_no_table(text: str) -> None:
    """Addresses from the cluster are untrusted input."""
    with pytest.raises(ValueError, match="does not appear to be"):
        nft.matches("saddr", [text])


def test_counters_are_summed() -> None:
    rule = {"expr": [{"match": {}}, {"counter": {"packets": 3, "bytes": 180}}, {"drop": None}]}
    listed = {"nftables": [{"metainfo": {}}, {"table": {}}, {"rule": rule}, {"rule": rule}]}
    assert nft.counted(json.dumps(listed).encode()) == 6


def test_a_client_is_cut_from_the_server_that_it_uses() -> None:
    first, second = [("10.0.0.2", 6443)], [("10.0.0.3", 6443), ("fd00::3", 6443)]
    peers = "10.0.0.2:6443\n[::ffff:10.0.0.3]:6443\n[fd00::3]:6443\n10.0.0.2:22\n*:*\n"
    assert most_used([first, second], peers) == second
    assert most_used([first, second], "") == first
    assert most_used([], peers) == ()


@pytest.mark.parametrize(
    ("text", "expected"),
    [("10.0.0.2:6443", ("10.0.0.2", 6443)), ("[fd00::2]:443", ("fd00::2", 443)), ("fd00::2:443", ("fd00::2", 443))],
)
def test_places_are_split(text: str, expected: tuple[str, int]) -> None:
    assert split(text) == expected


@pytest.mark.parametrize("text", ["", "10.0.0.2", "10.0.0.2:0", "10.0.0.2:70000", "host:6443", "10.0.0.2:6443 accept"])
def test_what_is_no_place_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="address"):
        split(text)


def pod(**changed: Any) -> dict[str, Any]:
    """Return a running pod on node n1."""
    return {
        "metadata": {"name": "p", "namespace": "n", "uid": "u", **changed.pop("metadata", {})},
        "spec": {"nodeName": "n1"},
        "status": {"phase": "Running"},
        **changed,
    }


@pytest.mark.parametrize(
    ("one", "expected"),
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
def test_who_is_evicted(one: dict[str, Any], expected: bool) -> None:
    """This matches ``kubectl drain``."""
    assert evictable(one, "n1") is expected


def test_names_are_safe_in_shells_units_and_tables() -> None:
    for run_id in ("", "-x", "a b", "a;b", "a/../b", "$(id)", "x" * 200):
        with pytest.raises(ValueError, match="invalid run id"):
            Means(run_id, "cluster", {})
    context = Means("20261122T024500Z-worker-down", "cluster", {})
    assert nft.table_of(context.name(3)) == "drkit_drill_20261122T024500Z_worker_down_3"


def test_unknown_kinds_and_nodes_are_refused() -> None:
    context = Means("run", "cluster", {})
    with pytest.raises(UsageError, match="no fault"):
        make(Injection("set-on-fire", "n1", 0, 1), context)
    for kind in KINDS:
        with pytest.raises(PreflightFailed):
            make(Injection(kind, "n1", 0, 1, {"process": "etcd", "path": "/x", "leave_bytes": 1}), context)


def test_an_undo_keeps_to_its_own_names() -> None:
    timer = Armed(LocalNode("n1"), "run-0")
    assert (timer.unit, timer.directory) == ("drkit-drill-run-0", "/run/drkit-drill/run-0")


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ("k3s version v1.34.9+k3s1 (abc)", ""),
        ("k3s version v1.35.1+k3s1 (abc)", "minor release"),
        ("", "wrong architecture"),
    ],
)
def test_an_upgrade_that_cannot_be_taken_back_is_none(given: str, said: str) -> None:
    """Kubernetes and etcd can be downgraded only within a minor release."""
    reason = unfit("k3s version v1.34.4+k3s1 (def)", given)
    assert said in reason
    assert bool(said) is bool(reason)


def test_k3s_is_tried_on_its_node_before_it_takes_a_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The revert timer includes the time for copying the binary to all nodes."""
    current, newer = tmp_path / "k3s", tmp_path / "k3s-later"
    for path, version in ((current, "1.34.4"), (newer, "1.35.1")):
        path.write_text(f"#!/bin/sh\necho 'k3s version v{version}+k3s1 (abc)'\n")
        path.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(Armed, "place", lambda *args: f"here, in {args[-1]:.0f} s")
    context = Means("run", "c", {"n1": LocalNode("n1")}, k3s_binary=newer)
    with pytest.raises(PreflightFailed, match="across a minor release are not supported"):
        UpgradeK3s(Injection("upgrade-k3s", "n1", 0, 1), context, 0).arm(60.0)
    context = Means("run", "c", {"n1": LocalNode("n1")}, k3s_binary=current)
    assert UpgradeK3s(Injection("upgrade-k3s", "n1", 0, 1), context, 0).arm(60.0) == "here, in 1860 s"


def test_who_lacks_a_provider_is_told_the_right_key() -> None:
    """``cluster.token`` is read-only and cannot power servers off."""
    with pytest.raises(PreflightFailed) as refused:
        Means("run", "c", {}).provider()
    assert "drills: {provider: hetzner" in refused.value.hint
