"""The owner's Hetzner project with hollow servers. Its defaults are those that make a first restore fail.

The servers are in a private network that the owner cannot reach. Their firewall admits only the owner's address to SSH
and to the API. Their type has been sold out since the owner ordered them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from hcloud.firewalls import FirewallRule
from hcloud.images import Image
from hcloud.locations import Location
from hcloud.networks import NetworkSubnet
from hcloud.server_types import ServerType

from drkit_lab.hetzner_api.error_responses import FailedHost
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from drkit_lab.hetzner_api.product_catalog import ZONES
from tests.support.hetzner.old_cluster import client
from tests.support.hollow.balancers import PRIVATE_RANGE
from tests.support.hollow.hetzner_backend import HollowBackend, serve_hollow_api
from tests.support.hollow.host_programs import APT, install
from tests.support.hollow.owner import public_key_of
from tests.support.hollow.servers import OWNER_ADDRESS, HollowNetwork, HollowServer
from tests.support.site import Site

EVERYONE = ("0.0.0.0/0", "::/0")
OWNER = (f"{OWNER_ADDRESS}/32",)
_SERVER_TYPE = "cx23"
_POLLS = 3000


class HollowProject:
    """``cloud`` is the owner's client for the API."""

    def __init__(self, api: HetznerStandIn, backend: HollowBackend, owner: Site) -> None:
        self.api = api
        self.backend = backend
        self.owner = owner
        self.cloud: Any = client(api)

        subnet = NetworkSubnet(PRIVATE_RANGE, "cloud", "eu-central")
        self._network = self.cloud.networks.create("k3s-net", PRIVATE_RANGE, [subnet])
        self._key = self.cloud.ssh_keys.create("owner", public_key_of(owner))
        self._firewall: Any = self.cloud.firewalls.create("k3s").firewall

        self.admit(OWNER, "22", "6443")
        self.admit(EVERYONE, "80", "443")
        self._sell_out()

    def admit(self, sources: tuple[str, ...], *ports: str) -> None:
        """Open TCP ports or ranges, such as ``30000-32767``, in the servers' firewall."""
        added = [FirewallRule("in", "tcp", list(sources), port=port) for port in ports]
        self._set_rules([*self._firewall.rules, *added])

    def shut_out(self, sources: tuple[str, ...]) -> None:
        """Remove the rules for exactly these sources."""
        self._set_rules([rule for rule in self._firewall.rules if tuple(rule.source_ips) != sources])

    def order_server(
        self, name: str, labels: Mapping[str, str] | None = None, *, has_firewall: bool = True
    ) -> HollowServer:
        """Return a server that the owner has ordered while its type was in stock."""
        self.api.project.injected.sold_out.clear()
        created = self.cloud.servers.create(
            name,
            ServerType(name=_SERVER_TYPE),
            Image(name="debian-13"),
            location=Location(name="nbg1"),
            labels=labels,
            networks=[self._network],
            firewalls=[self._firewall] if has_firewall else [],
            ssh_keys=[self._key],
        )
        self._sell_out()

        for action in (created.action, *created.next_actions):
            action.wait_until_finished(max_retries=_POLLS)
        return self.backend.servers[created.server.id]

    def servers(self) -> list[HollowServer]:
        """Return the running servers, sorted by name."""
        return sorted((self.backend.servers[number] for number in self.backend.running), key=lambda server: server.name)

    def power_off(self, name: str) -> None:
        self.cloud.servers.get_by_name(name).power_off().wait_until_finished(max_retries=_POLLS)

    def power_on(self, name: str) -> HollowServer:
        self.cloud.servers.get_by_name(name).power_on().wait_until_finished(max_retries=_POLLS)
        return self.server(name)

    def server(self, name: str) -> HollowServer:
        """Return the server that has this name at Hetzner. Ask again after each boot."""
        return self.backend.servers[self.cloud.servers.get_by_name(name).id]

    def fail_host(self, name: str, failure: FailedHost) -> None:
        self.api.project.fail_host(self.cloud.servers.get_by_name(name).id, failure)

    def delete_servers(self) -> None:
        for server in self.cloud.servers.get_all():
            server.delete().wait_until_finished(max_retries=_POLLS)

    def _set_rules(self, rules: list[FirewallRule]) -> None:
        for action in self._firewall.set_rules(rules):
            action.wait_until_finished()
        self._firewall.reload()

    def _sell_out(self) -> None:
        self.api.project.injected.sold_out.update((_SERVER_TYPE, location) for location in ZONES)


def _install_apt(server: HollowServer) -> None:
    install(server, APT)


@contextmanager
def hollow_hetzner(
    owner: Site, network: HollowNetwork, image: Callable[[HollowServer], None] = _install_apt
) -> Iterator[HollowProject]:
    """Serve a project without servers, and give the owner its token. ``image`` prepares each new server."""
    with serve_hollow_api(network, image) as (api, backend):
        owner.environment.update(HCLOUD_ENDPOINT=api.endpoint, HETZNER_ENDPOINT=api.endpoint, HCLOUD_TOKEN=api.token)
        yield HollowProject(api, backend, owner)
