"""The ``hetzner`` provider, and the read-only preflight checks that ``drkit check`` also runs."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from drkit.errors import PreflightFailed
from drkit.providers import naming
from drkit.providers.hcloud import balancer, destroy, dns, foundation, preflight, servers, volumes
from drkit.providers.hcloud.api import Api, understood

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from drkit.observe.progress import Reporter
    from drkit.providers.port import Balancer, Change, Fenced, Record, Server, TargetHealth, Thing
    from drkit.providers.values import Wanted


class HetznerProvider:
    """A ``Provider`` for a Hetzner Cloud project.

    Args:
        token: an API token with read and write permission.
        timeout: seconds to wait for an action, a busy API or a sold-out server type.
        pause: seconds between polls. The API allows one request per second on average.
    """

    name = "hetzner"

    def __init__(
        self, token: str, endpoint: str, reporter: Reporter, *, patience: float = 900.0, pause: float = 1.0
    ) -> None:
        self._api = Api(token, endpoint, reporter, patience=patience, pause=pause)

    def check(self, wanted: Wanted) -> tuple[str, ...]:
        """Run the preflight checks. Project limits are not checked, because the API does not expose them."""
        with understood():
            problems = list(self._missing(wanted))
            if problems:
                raise PreflightFailed(
                    "\n".join(["Hetzner: cannot create these resources:", *problems]), "see clusters in drkit.yaml"
                )
            return (*self.warnings(wanted), *self._notes(wanted))

    def warnings(self, wanted: Wanted) -> tuple[str, ...]:
        """Return the part of ``check`` that does not depend on the old servers; see ``preflight_warnings``."""
        with understood():
            return preflight.warnings(self._api, wanted)

    def foundation(self, wanted: Wanted) -> tuple[Thing, ...]:
        with understood():
            balancer.keep_out(self._api, wanted)
            balancer.release_addresses(self._api, wanted)
            volumes.free(self._api, wanted)
            return tuple(foundation.lay(self._api, wanted))

    def server(self, wanted: Wanted, name: str) -> Server:
        with understood():
            return servers.ensure(self._api, wanted, name)

    def present(self, wanted: Wanted) -> frozenset[str]:
        with understood():
            return servers.addresses_of_ours(self._api, wanted.restore_id)

    def running(self, restore_id: str) -> dict[str, frozenset[str]]:
        with understood():
            return servers.powered_on(self._api, restore_id)

    def pin(self, server: Server, host_keys: tuple[str, ...]) -> Server:
        with understood():
            servers.pin(self._api, server.name, host_keys)
        return replace(server, host_keys=host_keys, first_key=len(host_keys) > 1)

    def old(self, wanted: Wanted) -> tuple[Fenced, ...]:
        with understood():
            pairs = list(servers.old_servers(self._api, wanted))
            same_project = any(current for _, current in pairs) or servers.is_old_project(self._api, wanted)
            return tuple(servers.known(old, current, same_project=same_project) for old, current in pairs)

    def fence(self, wanted: Wanted) -> tuple[Fenced, ...]:
        with understood():
            balancer.fence(self._api, wanted)
            volumes.free(self._api, wanted)
        return self.old(wanted)

    def balancer(self, wanted: Wanted) -> Balancer | None:
        with understood():
            return balancer.ensure(self._api, wanted)

    def health(self, wanted: Wanted) -> tuple[TargetHealth, ...]:
        with understood():
            return tuple(balancer.health(self._api, wanted))

    def record(self, name: str, kind: str) -> Record | None:
        with understood():
            return dns.read(self._api, name, kind)

    def point(self, restore_id: str, record: Record) -> Change:
        with understood():
            return dns.point(self._api, restore_id, record)

    def destroy(self, restore_id: str) -> tuple[Thing, ...]:
        with understood():
            return tuple(destroy.destroy(self._api, restore_id))

    def outlived(self, now: datetime) -> tuple[str, ...]:
        with understood():
            return destroy.outlived(self._api, now)

    def _missing(self, wanted: Wanted) -> Iterator[str]:
        network, balancer_spec = wanted.network, wanted.balancer
        if network is not None and not network.ip_range and self._api.named("networks", network.name) is None:
            yield f"network {network.name}: not found, and the backup does not contain its settings"
        if balancer_spec is not None and not balancer_spec.kind and self._api.named("load_balancers", balancer_spec.name) is None:
            yield f"load balancer {balancer_spec.name}: not found, and the backup does not contain its settings"
        by_name = {raw["name"]: raw for raw in self._api.all("/servers", "servers")}
        for server in wanted.servers:
            existing = by_name.get(server.name)
            if existing is not None and not servers.is_ours(existing, wanted.restore_id):
                if not wanted.replace:
                    yield f"server {server.name}: already exists and was not created by this restore"
                elif not servers.is_old(existing, wanted):
                    yield f"server {server.name}: already exists and is not part of the old cluster"

    def _notes(self, wanted: Wanted) -> Iterator[str]:
        for group in wanted.placement_groups:
            if (other := foundation.group_name(self._api, wanted, group)) != group:
                yield f"placement group {group} has no room for the new servers; they go into {other}"
        yield from self._of_others(wanted)
        for collection, name in _adoptable(self._api, wanted):
            if self._api.named(collection, name) is not None:
                yield f"{foundation.KINDS[collection].replace('_', ' ')} {name}: will be adopted"

    def _of_others(self, wanted: Wanted) -> Iterator[str]:
        """Warn about servers of other real restores, which may have been started on another machine."""
        for raw in self._api.all("/servers", "servers", label_selector=naming.MADE_BY):
            creator = raw["labels"][naming.MADE_BY]
            if creator != wanted.restore_id and naming.EXPIRES not in raw["labels"] and not servers.is_old(raw, wanted):
                yield (
                    f"server {raw['name']}: belongs to the restore {creator}; if that restored the same"
                    " cluster, check which of the two is in use before you delete one with --destroy"
                )


def _adoptable(api: Api, wanted: Wanted) -> Iterator[tuple[str, str]]:
    if wanted.network is not None:
        yield foundation.NETWORKS, wanted.network.name
    for firewall in wanted.firewalls:
        yield foundation.FIREWALLS, firewall.name
    for group in wanted.placement_groups:
        yield foundation.GROUPS, foundation.group_name(api, wanted, group)
    if wanted.balancer is not None:
        yield balancer.BALANCERS, wanted.balancer.name
