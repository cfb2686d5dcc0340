"""The networks of hollow Hetzner servers refuse what Hetzner's would refuse."""

from __future__ import annotations

import subprocess

import pytest
from hcloud.firewalls import FirewallRule

from tests.support.hollow.hetzner_project import EVERYONE, OWNER, hollow_hetzner
from tests.support.hollow.owner import network, owner
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.site import Site

__all__ = ["network", "owner"]

pytestmark = pytest.mark.release


def test_firewalls_filter_only_the_public_interface(owner: Site, network: HollowNetwork) -> None:
    with hollow_hetzner(owner, network) as project:
        first = project.order_server("first")
        second = project.order_server("second")
        unprotected = project.order_server("unprotected", has_firewall=False)

        # All servers have networks of their own for IPv6, and there is no router between those.
        ipv6 = first.run("ip -6 -brief address show eth0 scope global").split()[-1].partition("/")[0]
        second.run(f"ip route add {ipv6} dev eth0")
        first.run("ip -6 route add 2001:db8::/32 dev eth0")

        assert reaches_ssh(None, first.address)
        assert not reaches_ssh(None, first.private_address)
        assert not reaches_ssh(second, first.address)
        assert not reaches_ssh(second, ipv6)
        assert reaches_ssh(second, first.private_address)
        assert reaches_ssh(first, unprotected.address)

        project.shut_out(OWNER)
        assert not reaches_ssh(None, first.address)

        project.admit(EVERYONE, "20-22")
        assert reaches_ssh(second, first.address)
        assert reaches_ssh(second, ipv6)

        firewall = project.cloud.firewalls.get_by_name("k3s")
        only_dns = FirewallRule("out", "udp", [], port="53", destination_ips=list(EVERYONE))
        for action in firewall.set_rules([*firewall.rules, only_dns]):
            action.wait_until_finished()

        assert not reaches_ssh(first, unprotected.address)
        assert reaches_ssh(None, first.address)


def reaches_ssh(client: HollowServer | None, address: str) -> bool:
    """Return whether a server, or else the owner's machine, can connect."""
    enter = ["nsenter", f"--target={client.pid}", "--net"] if client else []
    argv = [*enter, "timeout", "5", "bash", "-c", f": </dev/tcp/{address}/22"]

    return subprocess.run(argv, check=False).returncode == 0
