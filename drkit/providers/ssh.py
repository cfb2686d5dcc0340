"""The ``ssh`` provider: existing servers, given by address. The user manages everything else."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.errors import PreflightFailed
from drkit.providers.port import Fenced, Server

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from drkit.providers.port import Balancer, Change, Record, TargetHealth, Thing
    from drkit.providers.values import Wanted

_BY_HAND = "the provider ssh does not manage DNS: change the record by hand at your DNS provider"


class SshProvider:
    """A ``Provider`` that creates and deletes nothing.

    Host keys come from the user's known_hosts, because there is no other trusted channel.

    Args:
        addresses: the address of each server, by its name in the target.
    """

    name = "ssh"

    def __init__(self, addresses: Mapping[str, str | None]) -> None:
        self._addresses = addresses

    def check(self, wanted: Wanted) -> tuple[str, ...]:
        missing = [server.was for server in wanted.servers if not self._addresses.get(server.was)]
        if missing:
            raise PreflightFailed(
                f"no address configured for {', '.join(missing)}",
                "set an address for each server of the target: servers: [{name: s1, address: 198.51.100.7}]",
            )
        addresses = [self._addresses[server.was] for server in wanted.servers]
        if len(set(addresses)) != len(addresses):
            raise PreflightFailed("two servers of the target have the same address", "give each server its own address")
        if wanted.balancer is not None:
            raise PreflightFailed(
                f"the provider ssh has no load balancer {wanted.balancer.name}",
                "remove load_balancer from the target, and route traffic to the servers by hand",
            )
        return ()

    def foundation(self, wanted: Wanted) -> tuple[Thing, ...]:  # noqa: ARG002 - nothing is created
        return ()

    def server(self, wanted: Wanted, name: str) -> Server:
        spec = wanted.server(name)
        address = self._addresses.get(spec.was)
        if not address:
            raise PreflightFailed(f"no address configured for {spec.was}")
        return Server(name=name, was=spec.was, address=address, public=(address,))

    def present(self, wanted: Wanted) -> frozenset[str]:
        return frozenset(filter(None, (self._addresses.get(server.was) for server in wanted.servers)))

    def running(self, restore_id: str) -> dict[str, frozenset[str]]:  # noqa: ARG002 - it creates no server
        return {}

    def pin(self, server: Server, host_keys: tuple[str, ...]) -> Server:  # noqa: ARG002 - known_hosts is the user's
        return server

    def old(self, wanted: Wanted) -> tuple[Fenced, ...]:
        """Report every old server as possibly running, because its state is unknown."""
        return tuple(Fenced(server.name, off=False) for server in wanted.old)

    def fence(self, wanted: Wanted) -> tuple[Fenced, ...]:
        """Report the status only. This provider cannot power servers off."""
        return self.old(wanted)

    def balancer(self, wanted: Wanted) -> Balancer | None:  # noqa: ARG002 - there is no load balancer
        return None

    def health(self, wanted: Wanted) -> tuple[TargetHealth, ...]:  # noqa: ARG002 - there is no load balancer
        return ()

    def record(self, name: str, kind: str) -> Record | None:
        raise PreflightFailed(f"{name} {kind} cannot be read from here", _BY_HAND)

    def point(self, restore_id: str, record: Record) -> Change:  # noqa: ARG002 - DNS is not managed
        raise PreflightFailed(f"{record.name} {record.kind} cannot be changed from here", _BY_HAND)

    def destroy(self, restore_id: str) -> tuple[Thing, ...]:  # noqa: ARG002 - nothing was created
        return ()

    def outlived(self, now: datetime) -> tuple[str, ...]:  # noqa: ARG002 - nothing was created
        return ()
