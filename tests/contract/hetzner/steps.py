"""The provider calls that a restore makes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.providers.hetzner import HetznerProvider
from drkit.providers.port import Record
from tests.old_cluster import Heard

if TYPE_CHECKING:
    from drkit.lab.hcloud.serve import StandIn
    from drkit.providers.port import Server
    from drkit.providers.values import Wanted


TOKEN = "a-token-for-tests"
APEX = "docfast.dev"


def hetzner(api: StandIn, heard: Heard | None = None, **more: float) -> HetznerProvider:
    """Return a provider with a short poll interval."""
    return HetznerProvider(api.token, api.endpoint, heard or Heard(), **{"timeout": 20.0, "pause": 0.005, **more})


def all_of_it(provider: HetznerProvider, wanted: Wanted) -> list[Server]:
    """Make all provider calls of a restore in order, and return the new servers."""
    provider.check(wanted)
    provider.foundation(wanted)
    servers = [provider.server(wanted, server.name) for server in wanted.servers]
    provider.fence(wanted)
    provider.balancer(wanted)
    provider.point(wanted.restore_id, Record(APEX, "A", ("198.51.100.9",)))
    provider.point(wanted.restore_id, Record(f"www.{APEX}", "A", ("198.51.100.9",)))
    return servers
