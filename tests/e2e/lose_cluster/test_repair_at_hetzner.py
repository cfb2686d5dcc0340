"""``drkit restore`` without a target, on hollow servers in a Hetzner project."""

import pytest

from drkit.sources.k3s.host.files import TAILSCALE_STATE
from drkit_lab.hetzner_api.error_responses import FailedHost
from tests.support.hollow.hetzner_project import OWNER, HollowProject, hollow_hetzner
from tests.support.hollow.host_programs import APT, TAILSCALE, install
from tests.support.hollow.node_agent import PROVISIONER_LABEL, PROVISIONER_ROLE, STORAGE
from tests.support.hollow.owner import init, network, owner
from tests.support.hollow.repairs import ONLY_CONTROL_PLANE, READ_ORDERS, await_not_ready, repair
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.hollow.shop import AWAIT_SHOP, FIRST_SERVER, ORDERS, SHOP
from tests.support.site import Site

__all__ = ["network", "owner"]

pytestmark = pytest.mark.hours

IN_TAILNET = "100.64.0.7\n"


def protect_shop(owner: Site, project: HollowProject) -> tuple[HollowServer, HollowServer]:
    """Return the k3s server, and the worker with an order that no backup has."""
    server = project.order_server("k3s-1")
    worker = project.order_server("k3s-2")
    server.start_k3s({**ONLY_CONTROL_PLANE, "node-ip": server.private_address, "tls-san": [server.address]})
    server.run(PROVISIONER_ROLE)

    joining = {"server": f"https://{server.private_address}:6443", "token": FIRST_SERVER["token"]}
    worker.start_k3s({**joining, "node-ip": worker.private_address, "node-label": [PROVISIONER_LABEL]}, "k3s-agent")
    install(worker, {TAILSCALE_STATE: IN_TAILNET})

    server.run(f"k3s kubectl apply --filename=-; {AWAIT_SHOP}", SHOP)
    worker.run(f"cd {STORAGE}/*_shop_data; cat >orders", ORDERS)
    init(owner, server, "--no-traffic")
    worker.run(f"echo later >>$(echo {STORAGE}/*_shop_data/orders)")

    return server, worker


def install_programs(server: HollowServer) -> None:
    install(server, APT | TAILSCALE)


def admitted_to_ssh(project: HollowProject) -> set[str]:
    in_use = [firewall for firewall in project.cloud.firewalls.get_all() if firewall.applied_to]
    rules = [rule for firewall in in_use for rule in firewall.rules or () if rule.port == "22"]

    return {source for rule in rules for source in rule.source_ips}


def test_worker_is_powered_on_and_replaced_only_if_its_host_fails(owner: Site, network: HollowNetwork) -> None:
    with hollow_hetzner(owner, network, install_programs) as project:
        server, worker = protect_shop(owner, project)

        project.power_off("k3s-2")
        await_not_ready(server, worker)
        assert repair(owner)["proposal"]["losses"] == []
        assert len(project.cloud.servers.get_all()) == 2
        assert project.server("k3s-2").run(READ_ORDERS) == f"{ORDERS}later\n"

        project.fail_host("k3s-2", FailedHost(blocks_changes=True))
        await_not_ready(server, worker)
        assert "--old-is-dead" in owner.run("restore", "--confirm=k3s", expect=1).err
        repair(owner, "--old-is-dead")

        (new,) = (machine for machine in project.servers() if machine.name.startswith("k3s-2") and machine != worker)
        assert new.run(READ_ORDERS) == f"{ORDERS}later\n"
        assert new.run("tailscale ip") == IN_TAILNET
        assert admitted_to_ssh(project) == set(OWNER)

        assert "cannot take its place again" in owner.run("restore", "teardown", "--confirm=k3s", expect=16).err
