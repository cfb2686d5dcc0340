"""The stand-in for Hetzner's API, tested with Hetzner's own library, and its error injection."""

from __future__ import annotations

from typing import Any

import hcloud
import pytest
import requests
from hcloud.images import Image
from hcloud.load_balancers import LoadBalancerTarget
from hcloud.server_types import ServerType
from hcloud.zones import ZoneRecord

from drkit_lab.hetzner_api import http_server
from drkit_lab.hetzner_api.error_responses import FailedAction, RequestFault
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from tests.support.hetzner.hetzner_memory import MemoryBackend
from tests.support.hetzner.old_cluster import NODES, OTHER_KEY, client, create_old_cluster, not_none
from tests.support.hetzner.restore_steps import TOKEN


def assert_server_refused(api: HetznerStandIn, code: str, **body: Any) -> None:
    """Assert that creating a server fails with the error ``code``."""
    request = {"name": "s", "server_type": "cax11", "image": "debian-13", "location": "nbg1", **body}
    with pytest.raises(hcloud.APIException) as excinfo:
        client(api).request("POST", "/servers", json=request)
    assert excinfo.value.code == code


def test_every_response_identifies_the_stand_in(api: HetznerStandIn) -> None:
    refusal = requests.get(api.endpoint, timeout=60)
    root = requests.get(api.endpoint, headers={"Authorization": f"Bearer {TOKEN}"}, timeout=60)
    assert (refusal.status_code, root.status_code) == (401, 200)
    for response in (refusal, root):
        assert response.headers["Server"] == http_server.BANNER
        assert response.headers[http_server.HEADER] == "true"
    assert "stand-in" in root.json()["stand_in"]


def test_hcloud_models_parse_the_responses(api: HetznerStandIn) -> None:
    create_old_cluster(api)
    hcloud_client = client(api)
    server = not_none(hcloud_client.servers.get_by_name("k3s-w1"))
    assert server.status == server.STATUS_RUNNING
    assert server.server_type.name == "cax11"
    assert server.private_net[0].network.name == "k3s-net"
    assert server.public_net.firewalls[0].firewall.name == "k3s-fw"
    assert [worker.name for worker in hcloud_client.servers.get_all(label_selector="role==worker")] == list(NODES[1:])
    balancer = not_none(hcloud_client.load_balancers.get_by_name("k3s-lb"))
    assert [target.health_status[0].status for target in balancer.targets[0].targets] == ["healthy"] * 2
    zone = not_none(hcloud_client.zones.get("docfast.dev"))
    assert [rrset.records[0].value for rrset in zone.get_rrset_all()] == [balancer.public_net.ipv4.ip]


def test_lists_are_paginated(api: HetznerStandIn) -> None:
    hcloud_client = client(api)
    for number in range(60):
        hcloud_client.placement_groups.create(f"group-{number}", "spread")
    assert len(hcloud_client.placement_groups.get_all()) == 60
    with pytest.raises(hcloud.APIException, match="per_page"):
        hcloud_client.placement_groups.get_list(per_page=51)


def test_names_and_keys_are_unique(api: HetznerStandIn) -> None:
    create_old_cluster(api)
    assert_server_refused(api, "uniqueness_error", name="k3s-w1")
    with pytest.raises(hcloud.APIException) as excinfo:
        client(api).ssh_keys.create("another", OTHER_KEY)
    assert excinfo.value.code == "uniqueness_error"


@pytest.mark.parametrize(
    "body",
    [
        {"labels": {"a": "-b"}},
        {"labels": {"a": "b" * 64}},
        {"labels": {"a b": "c"}},
        {"name": "under score!"},
        {"server_type": "cax99"},
        {"location": "moon"},
        {"image": "windows"},
        {"user_data": "x" * 32769},
    ],
)
def test_invalid_input_is_refused(api: HetznerStandIn, body: dict[str, Any]) -> None:
    assert_server_refused(api, "invalid_input", **body)


def test_server_is_locked_while_an_action_runs(api: HetznerStandIn) -> None:
    api.project.injected.seconds = 0.3
    hcloud_client = client(api)
    created = hcloud_client.servers.create("s", ServerType(name="cax11"), Image(name="debian-13"))
    assert created.server.status == "initializing"
    with pytest.raises(hcloud.APIException, match="locked"):
        created.server.power_off()
    for action in (created.action, *created.next_actions):
        action.wait_until_finished()
    created.server.reload()
    assert created.server.status == "running"


def test_duplicate_and_unreachable_targets_are_refused(api: HetznerStandIn) -> None:
    create_old_cluster(api, by_label=False)
    hcloud_client = client(api)
    balancer = not_none(hcloud_client.load_balancers.get_by_name("k3s-lb"))
    shop = not_none(hcloud_client.servers.get_by_name("shop"))
    with pytest.raises(hcloud.APIException, match="defined already"):
        balancer.add_target(balancer.targets[0])
    with pytest.raises(hcloud.APIException, match="same network"):
        balancer.add_target(LoadBalancerTarget("server", server=shop, use_private_ip=True))


def test_powered_off_target_is_unhealthy(api: HetznerStandIn, machines: MemoryBackend) -> None:
    create_old_cluster(api)
    hcloud_client = client(api)
    server = not_none(hcloud_client.servers.get_by_name("k3s-w2"))
    server.power_off().wait_until_finished()
    balancer = not_none(hcloud_client.load_balancers.get_by_name("k3s-lb"))
    assert [target.health_status[0].status for target in balancer.targets[0].targets] == ["healthy", "unhealthy"]


def test_zone_records_are_published_to_dns(api: HetznerStandIn, machines: MemoryBackend) -> None:
    create_old_cluster(api)
    assert list(machines.dns_records) == ["docfast.dev"]


def test_a_and_aaaa_records_of_one_name_are_both_published(api: HetznerStandIn, machines: MemoryBackend) -> None:
    zones = client(api).zones
    zone = zones.create(name="example.org", mode="primary").zone
    zones.create_rrset(zone, name="www", type="A", records=[ZoneRecord("192.0.2.1")]).action.wait_until_finished()
    zones.create_rrset(zone, name="www", type="AAAA", records=[ZoneRecord("2001:db8::1")]).action.wait_until_finished()
    assert machines.dns_records == {"www.example.org": ("192.0.2.1", "2001:db8::1")}


def test_injected_errors_reach_the_client(api: HetznerStandIn) -> None:
    injected = api.project.injected
    injected.sold_out = {("cax11", "nbg1")}
    assert_server_refused(api, "resource_unavailable")
    injected.sold_out = set()
    injected.limits = {"servers": 0}
    assert_server_refused(api, "resource_limit_exceeded")
    injected.limits = {}
    injected.failing = [FailedAction("create_server", "injected")]
    created = client(api).servers.create("s", ServerType(name="cax11"), Image(name="debian-13"))
    with pytest.raises(hcloud.actions.ActionFailedException):
        created.action.wait_until_finished()
    injected.faults = [RequestFault("/servers", status=403, code="maintenance")]
    assert_server_refused(api, "maintenance", name="t")
