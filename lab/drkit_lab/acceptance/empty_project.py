"""The Hetzner project of an acceptance run: what it will cost, what is created in it, and how it is emptied."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from hcloud.networks import NetworkSubnet

from drkit.common.errors import PreflightFailed
from drkit.common.progress import Reporter
from drkit.providers import naming
from drkit.providers.base import (
    AGENT,
    SERVER,
    DesiredLoadBalancer,
    DesiredMachine,
    DesiredNetwork,
    DesiredResources,
    SshKey,
)
from drkit.providers.hetzner import firewall_rules, server_types
from drkit.providers.hetzner.cloud_api import HetznerApi
from drkit.providers.hetzner.project import COLLECTIONS
from drkit.providers.hetzner.provider import HetznerProvider

RUN = "acceptance"
"""The value of drkit's label on what the run builds."""
_SERVER_LABEL = "drkit.acceptance"
"""Marks the run's servers. Their replacements inherit it, because it does not start with ``drkit-``."""
NODES = {"k3s-mgr": SERVER, "k3s-w1": AGENT, "k3s-w2": AGENT}
_BALANCER_TYPE = "lb11"
_IMAGE = "debian-13"
_BILLED_HOURS = 2
"""A run takes less than an hour. Hetzner bills started hours, and a failure may take longer."""


@dataclass(frozen=True, kw_only=True)
class ServerOrder:
    """The type and location of the three servers."""

    server_type: str
    location: str


class AcceptanceProject:
    """A project that belongs to the run alone."""

    def __init__(self, token: str, endpoint: str, reporter: Reporter) -> None:
        self._api = HetznerApi(token, endpoint, reporter)
        self.provider = HetznerProvider(token, endpoint, reporter)

    def contents(self) -> list[str]:
        """Return everything in the project but the user's SSH keys, which cost nothing and stay untouched."""
        return [
            f"{collection}/{resource['name']}"
            for collection in COLLECTIONS
            for resource in self._api.list_raw(collection)
            if collection != "ssh_keys" or naming.CREATED_BY in resource["labels"]
        ]

    def require_empty(self) -> None:
        """Raise ``PreflightFailed`` unless the project is empty."""
        if contents := self.contents():
            raise PreflightFailed(
                f"the project is not empty: {', '.join(contents)}",
                "create a new project and a Read & Write token in it; or remove what an earlier run has left:"
                " make acceptance ARGS=--clean",
            )

    def describe_cost(self, order: ServerOrder) -> str:
        """Return what the run creates and its price, from the API. Raise ``PreflightFailed`` if it has no price."""
        server = self._hourly_price("server_types", order.server_type, order.location)
        balancer = self._hourly_price("load_balancer_types", _BALANCER_TYPE, order.location)
        total = _BILLED_HOURS * (2 * len(NODES) * server + balancer)
        return (
            f"This creates {len(NODES)} servers of type {order.server_type} in {order.location} twice, and one load"
            f" balancer. If each is billed for {_BILLED_HOURS} hours, they cost {total:.2f} in your account's currency,"
            " with VAT. The servers' IPv4 addresses are extra. Everything is removed at the end."
        )

    def plan(self, order: ServerOrder, public_key: str) -> DesiredResources:
        """Return the reference cluster's resources, with a firewall that admits only SSH."""
        zone = server_types.fetch_catalog(self._api).zones[order.location]
        firewall = firewall_rules.own_firewall(RUN, ["22/tcp"])
        labels = {_SERVER_LABEL: "true"}
        servers = tuple(
            DesiredMachine(name, name, role, order.server_type, _IMAGE, order.location, labels, (firewall.name,))
            for name, role in NODES.items()
        )
        return DesiredResources(
            RUN,
            servers,
            keys=(SshKey(RUN, " ".join(public_key.split()[:2])),),
            network=DesiredNetwork("k3s-net", "10.0.0.0/16", (NetworkSubnet("10.0.0.0/24", "cloud", zone),)),
            firewalls=(firewall,),
            balancer=DesiredLoadBalancer(
                "k3s-lb",
                _BALANCER_TYPE,
                order.location,
                services=(_service(80), _service(443)),
                targets=tuple(name for name, role in NODES.items() if role == AGENT),
                private=True,
            ),
        )

    def delete_servers(self) -> None:
        """Delete the servers that the run has built or restored, with their disks."""
        for server in self._api.client.servers.get_all(label_selector=_SERVER_LABEL):
            self._api.delete(server)

    def clean(self) -> list[str]:
        """Remove what runs have created, found by its labels alone, and return what is still in the project."""
        servers = self._api.list_raw("servers", label_selector=_SERVER_LABEL)
        restores = {server["labels"].get(naming.CREATED_BY, RUN) for server in servers}
        # A teardown would revert the load balancer first, and delete nothing if that failed.
        self.delete_servers()
        for balancer in self._api.client.load_balancers.get_all(label_selector=f"{naming.CREATED_BY}=={RUN}"):
            self._api.delete(balancer)
        for restore_id in (*sorted(restores - {RUN}), RUN):
            self.provider.destroy(restore_id)
        return self.contents()

    def _hourly_price(self, collection: str, name: str, location: str) -> float:
        offers = (offer for offer in self._api.list_raw(collection) if offer["name"] == name)
        for price in (price for offer in offers for price in offer["prices"] if price["location"] == location):
            return float(price["price_hourly"]["gross"])
        raise PreflightFailed(f"Hetzner has no price for {name} in {location}", "set --server-type or --location")


def _service(port: int) -> dict[str, Any]:
    check = {"protocol": "tcp", "port": port, "interval": 15, "timeout": 10, "retries": 3}
    ports = {"listen_port": port, "destination_port": port}
    return {"protocol": "tcp", **ports, "proxyprotocol": False, "health_check": check}
