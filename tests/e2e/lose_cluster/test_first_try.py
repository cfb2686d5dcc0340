"""An owner outside the private network, with a strict firewall, a VPN, a small account and a sold-out type."""

from __future__ import annotations

import subprocess

import pytest
from hcloud import Client
from hcloud.firewalls import FirewallRule
from hcloud.images import Image
from hcloud.locations import Location
from hcloud.networks import NetworkSubnet
from hcloud.server_types import ServerType
from hcloud.servers import BoundServer

from drkit.config.loader import load_config
from drkit.sources.k3s.host.files import TAILSCALE_STATE
from tests.support.hetzner.old_cluster import client
from tests.support.hollow.hetzner_backend import hollow_hetzner
from tests.support.hollow.host_programs import APT, TAILSCALE, install
from tests.support.hollow.node_agent import STORAGE
from tests.support.hollow.owner import init, network, owner, public_key_of
from tests.support.hollow.servers import HollowNetwork
from tests.support.hollow.shop import AWAIT_SHOP, FIRST_SERVER, ORDERS, SHOP
from tests.support.site import Site

__all__ = ["network", "owner"]

pytestmark = pytest.mark.hours

OFFICE = "10.9.0.1"
HOTEL = "10.9.0.250"
IN_TAILNET = "100.64.0.7\n"


def test_cluster_is_protected_and_rebuilt_without_an_edit(owner: Site, network: HollowNetwork) -> None:
    with hollow_hetzner(network, lambda server: install(server, APT | TAILSCALE)) as (api, backend):
        cloud = client(api)
        ordered = order_server(cloud, public_key_of(owner))
        old = backend.servers[ordered.id or 0]

        private_address = (ordered.private_net or [])[0].ip
        old.start_k3s({**FIRST_SERVER, "node-ip": private_address, "tls-san": [old.address]})
        (owner.path / "kubeconfig").write_text(old.kubeconfig())
        old.run("k3s kubectl apply --filename=-", SHOP)
        old.run(f"{AWAIT_SHOP} && cd {STORAGE}/*_shop_data && cat >orders", ORDERS)

        install(old, {TAILSCALE_STATE: IN_TAILNET})

        owner.environment.update(HCLOUD_ENDPOINT=api.endpoint, HETZNER_ENDPOINT=api.endpoint, HCLOUD_TOKEN=api.token)
        init(owner, old, "--no-traffic")
        config = load_config(owner.path / ".config/drkit/drkit.yaml")
        assert [server.address for server in config.cluster.servers] == [old.address]
        assert not config.health

        api.project.injected.limits["servers"] = 1
        refused = owner.run("rehearse", expect=None)
        refusal = " ".join(f"{refused.out}{refused.err}".split())
        assert "higher limit" in refusal
        assert "--resume" not in refusal

        ordered.delete().wait_until_finished(max_retries=3000)
        api.project.injected.sold_out.add(("cx23", "nbg1"))
        travel = f"ip address add {HOTEL}/32 dev switch && ip route replace 10.9.0.0/24 dev switch src {HOTEL}"
        subprocess.run(["sh", "-c", travel], check=True)

        restore = owner.run("restore", "--to=new-cluster")

        assert "ordered cpx22 in nbg1, for 0.01 EUR an hour" in " ".join(restore.err.split())
        (new,) = backend.running
        assert backend.servers[new].run(f"cat {STORAGE}/*_shop_data/orders") == ORDERS
        assert backend.servers[new].run("tailscale ip") == IN_TAILNET

        rules = [rule for firewall in cloud.firewalls.get_all() for rule in firewall.rules or ()]
        assert {source for rule in rules for source in rule.source_ips} == {f"{OFFICE}/32", f"{HOTEL}/32"}


def order_server(cloud: Client, public_key: str) -> BoundServer:
    rules = [FirewallRule("in", "tcp", [f"{OFFICE}/32"], port=port) for port in ("22", "6443")]
    subnet = NetworkSubnet("10.0.0.0/16", "cloud", "eu-central")

    created = cloud.servers.create(
        "k3s-1",
        ServerType(name="cx23"),
        Image(name="debian-13"),
        location=Location(name="nbg1"),
        networks=[cloud.networks.create("k3s", "10.0.0.0/16", [subnet])],
        firewalls=[cloud.firewalls.create("k3s", rules).firewall],
        ssh_keys=[cloud.ssh_keys.create("owner", public_key)],
    )
    for action in (created.action, *created.next_actions):
        action.wait_until_finished(max_retries=3000)

    return cloud.servers.get_by_id(created.server.id or 0)
