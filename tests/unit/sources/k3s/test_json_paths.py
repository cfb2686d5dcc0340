"""Tests for flattening JSON documents into paths and values."""

from __future__ import annotations

from drkit.sources.k3s import topology_diff


def test_list_items_are_addressed_by_name_or_index() -> None:
    nodes = {"nodes": [{"name": "w1", "labels": {"zone": "a"}}, {"name": "w2", "labels": {}}], "dns": ["x", "y"]}
    assert dict(topology_diff.flatten_document(nodes)) == {
        "nodes[w1].name": "w1",
        "nodes[w1].labels.zone": "a",
        "nodes[w2].name": "w2",
        "nodes[w2].labels": {},
        "dns[0]": "x",
        "dns[1]": "y",
    }


def test_list_items_are_addressed_by_the_first_unique_field() -> None:
    addresses = [{"type": "IP", "id": 1}, {"type": "IP", "id": 2}]
    assert dict(topology_diff.flatten_document(addresses)) == {
        "[1].type": "IP",
        "[1].id": 1,
        "[2].type": "IP",
        "[2].id": 2,
    }


def test_values_are_grouped_by_list_item() -> None:
    nodes = {"format": 1, "nodes": [{"name": "w1", "taints": [{"key": "k", "effect": "NoSchedule"}]}]}
    assert topology_diff.group_by_resource(nodes) == {
        "": {"format": 1},
        "nodes[w1]": {"name": "w1", "taints[k].key": "k", "taints[k].effect": "NoSchedule"},
    }
