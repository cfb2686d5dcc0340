"""Selecting and recording a cluster's Hetzner resources, nodes and hosts."""

from __future__ import annotations

import copy
import json
from typing import Any

import pytest

from drkit.cluster.nodes import inventory
from drkit.cluster.topology import MachineFacts
from drkit.common.errors import SourceFailed
from drkit.target.providers.hetzner.project import (
    ProjectResources,
    assignee,
    read_project,
    select_cluster_resources,
    selector_matches,
)
from tests.support.hetzner.hetzner_stub import TOKEN, serving


def server(number: int, name: str, **extra: Any) -> dict[str, Any]:
    """Return an abridged server in the format of the Hetzner API."""
    return {
        "id": number,
        "name": name,
        "status": "running",
        "server_type": {"name": "cax11"},
        "image": {"name": "debian-13"},
        "labels": {"cluster": "docfast"},
        "public_net": {"ipv4": {"ip": f"192.0.2.{number}"}, "ipv6": None, "firewalls": []},
        "private_net": [{"network": 7, "ip": f"10.0.0.{number}"}],
        "ingoing_traffic": number,
        **extra,
    }


def project() -> ProjectResources:
    """Return a project with a two-server cluster and unrelated resources."""
    unrelated_server = server(9, "shop", labels={}, private_net=[], placement_group=None)
    balancer = {
        "id": 20,
        "name": "k3s-lb",
        "public_net": {"ipv4": {"ip": "192.0.2.200"}},
        "private_net": [{"network": 7, "ip": "10.0.0.200"}],
        "services": [{"protocol": "tcp", "listen_port": 443, "health_check": {"interval": 15}}],
        "targets": [{"type": "label_selector", "label_selector": {"selector": "cluster==docfast"}, "targets": []}],
        "ingoing_traffic": 5,
    }
    to_balancer = {"id": "docfast/A", "name": "@", "type": "A", "ttl": 60, "records": [{"value": "192.0.2.200"}]}
    unrelated_record = {"id": "other/A", "name": "@", "type": "A", "records": [{"value": "203.0.113.1"}]}

    return {
        "servers": [server(2, "k3s-w1"), unrelated_server, server(1, "k3s-mgr")],
        "networks": [{"id": 7, "name": "k3s"}, {"id": 8, "name": "other"}],
        "firewalls": [
            {"id": 30, "name": "mine", "applied_to": [{"type": "server", "server": {"id": 1}}]},
            {"id": 31, "name": "other", "applied_to": [{"type": "server", "server": {"id": 9}}]},
        ],
        "load_balancers": [balancer, {**balancer, "id": 21, "name": "other", "targets": []}],
        "floating_ips": [{"id": 40, "name": "f", "ip": "192.0.2.40", "server": 2}, {"id": 41, "ip": "x", "server": 9}],
        "primary_ips": [
            {"id": 50, "name": "p", "assignee_id": 1, "assignee_type": "server"},
            {"id": 52, "name": "same-id", "assignee_id": 1, "assignee_type": "load_balancer"},
            {"id": 51, "name": "q", "assignee_id": 9, "assignee_type": "server"},
        ],
        "placement_groups": [{"id": 60, "name": "spread", "servers": [1, 2]}, {"id": 61, "name": "o", "servers": [9]}],
        "ssh_keys": [{"id": 70, "name": "admin", "public_key": "ssh-ed25519 AAAA"}],
        "volumes": [{"id": 80, "name": "v", "server": None}],
        "zones": [
            {"id": 90, "name": "docfast.dev", "mode": "primary", "rrsets": [to_balancer]},
            {"id": 91, "name": "other.dev", "mode": "primary", "rrsets": [unrelated_record]},
        ],
    }


def test_only_resources_of_the_cluster_are_selected() -> None:
    """Servers are matched by address, and other resources through the servers."""
    selected = select_cluster_resources(project(), [], {"10.0.0.1", "10.0.0.2"})
    names = {collection: [resource.get("name") for resource in resources] for collection, resources in selected.items()}
    assert names == {
        "servers": ["k3s-mgr", "k3s-w1"],
        "networks": ["k3s"],
        "firewalls": ["mine"],
        "load_balancers": ["k3s-lb"],
        "floating_ips": ["f"],
        "primary_ips": ["p"],
        "placement_groups": ["spread"],
        "ssh_keys": ["admin"],
        "volumes": [],
        "zones": ["docfast.dev"],
    }


def test_servers_are_matched_by_name_if_no_address_is_known() -> None:
    selected = select_cluster_resources(project(), ["shop"], [])
    assert [machine["name"] for machine in selected["servers"]] == ["shop"]


def test_volatile_fields_and_ordering_are_ignored() -> None:
    first = project()
    second = copy.deepcopy(project())
    second["servers"].reverse()
    second["servers"][0]["ingoing_traffic"] = 10**9
    second["load_balancers"][0]["targets"][0]["targets"] = []
    for target, status in ((first, "healthy"), (second, "unknown")):
        target["load_balancers"][0]["targets"][0]["health_status"] = [{"listen_port": 443, "status": status}]
    addresses = {"10.0.0.1", "10.0.0.2"}
    assert select_cluster_resources(first, [], addresses) == select_cluster_resources(second, [], addresses)


@pytest.mark.parametrize(
    ("selector", "expected"),
    [
        ("a==1", True),
        ("a=1", True),
        ("a!=1", False),
        ("a", True),
        ("!a", False),
        ("!c", True),
        ("c!=1", True),
        ("a in (1, 2)", True),
        ("a in (2,3),b", False),
        ("a notin (2,3),b==x", True),
        ("a,b==y", False),
        ("", True),
    ],
)
def test_label_selectors_follow_the_hetzner_documentation(selector: str, *, expected: bool) -> None:
    assert selector_matches(selector, {"a": "1", "b": "x"}) is expected


def test_all_pages_of_a_project_are_read() -> None:
    expected = project()
    expected["servers"] = [server(number % 250, f"s{number}") for number in range(120)]
    with serving(expected) as api:
        found = read_project(TOKEN, api.endpoint)
    assert found == expected
    assert api.request_counts["/servers"] == 3


def test_rate_limited_request_is_retried() -> None:
    with serving(project()) as api:
        api.queued_errors["/networks"] = [(429, "rate_limit_exceeded")]
        assert read_project(TOKEN, api.endpoint)["networks"] == project()["networks"]


def test_invalid_token_gives_a_hint_without_leaking_the_token() -> None:
    with serving(project()) as api, pytest.raises(SourceFailed, match="unauthorized") as caught:
        read_project("wrong-token", api.endpoint)
    assert "cluster.token" in caught.value.hint
    assert "wrong-token" not in caught.value.message


def test_unreachable_api_fails_the_source() -> None:
    with serving(project()) as api:
        endpoint = api.endpoint
    with pytest.raises(SourceFailed, match="does not answer"):
        read_project(TOKEN, endpoint)


def test_node_is_recorded_without_conditions_and_transient_taints() -> None:
    node = {
        "metadata": {"name": "k3s-mgr", "labels": {"zone": "a"}, "resourceVersion": "5"},
        "spec": {
            "taints": [
                {"key": "control-plane", "effect": "NoSchedule"},
                {"key": "node.kubernetes.io/not-ready", "effect": "NoExecute"},
            ],
            "podCIDRs": ["10.42.0.0/24"],
        },
        "status": {
            "addresses": [{"type": "InternalIP", "address": "10.0.0.1"}, {"type": "Hostname", "address": "k3s-mgr"}],
            "nodeInfo": {"architecture": "arm64", "bootID": "x"},
            "capacity": {"cpu": "2", "pods": "110"},
            "conditions": [{"type": "Ready"}],
        },
    }

    recorded = inventory.describe_node(node)

    assert recorded == {
        "name": "k3s-mgr",
        "labels": {"zone": "a"},
        "annotations": {},
        "taints": [{"key": "control-plane", "effect": "NoSchedule"}],
        "unschedulable": False,
        "pod_cidrs": ["10.42.0.0/24"],
        "provider_id": "",
        "addresses": [
            {"type": "Hostname", "address": "k3s-mgr"},
            {"type": "InternalIP", "address": "10.0.0.1"},
        ],
        "architecture": "arm64",
        "capacity": {"cpu": "2"},
    }
    assert inventory.node_ip_addresses([recorded]) == {"10.0.0.1"}


def test_host_facts_are_parsed_without_pod_networking() -> None:
    assert inventory.parse_os_release('ID=debian\nVERSION_ID="13"\nHOME_URL=x\n') == {
        "id": "debian",
        "version_id": "13",
    }

    assert inventory.parse_meminfo("MemTotal:        3915032 kB\nMemFree: 1 kB\n") == 3915032 * 1024
    for meminfo in ("MemTotal: 1 kB\n", "SwapTotal:\n"):
        with pytest.raises(ValueError, match="has no SwapTotal"):
            inventory.parse_meminfo(meminfo, "SwapTotal")

    sizes = {"sda": 40961572864, "zram0": 0}
    listed = {"blockdevices": [{"name": name, "size": size, "type": "disk"} for name, size in sizes.items()]}
    assert inventory.parse_disks(listed) == [{"name": "sda", "size": 40961572864}]

    addresses = [{"local": "10.0.0.2", "prefixlen": 32}, {"local": "fe80::1", "prefixlen": 64, "scope": "link"}]
    ip_output = [
        {"ifname": "lo", "link_type": "loopback"},
        {"ifname": "enp7s0", "address": "86:00", "mtu": 1450, "addr_info": addresses},
        {"ifname": "cni0", "linkinfo": {"info_kind": "bridge"}, "addr_info": []},
        {"ifname": "veth1", "linkinfo": {"info_kind": "veth"}, "addr_info": []},
    ]
    assert inventory.parse_interfaces(json.loads(json.dumps(ip_output))) == [
        {"name": "enp7s0", "mac": "86:00", "mtu": 1450, "addresses": ["10.0.0.2/32"]}
    ]

    assert inventory.parse_routes(
        [{"dst": "default", "gateway": "10.0.0.1", "dev": "enp7s0"}, {"dst": "10.42.1.0/24"}]
    ) == [{"dst": "default", "gateway": "10.0.0.1", "dev": "enp7s0"}]
    host: MachineFacts = {"processors": 2, "routes": [{"dst": "default"}, {"dst": "10.42.1.0/24"}]}
    assert inventory.without_pod_routes(host, {"10.42.1.0/24"}) == {"processors": 2, "routes": [{"dst": "default"}]}


def test_primary_ip_of_a_load_balancer_does_not_belong_to_the_server_with_its_id() -> None:
    address = {"assignee_id": 7, "assignee_type": "load_balancer"}
    assert (assignee(address), assignee(address, "load_balancer")) == (None, 7)
