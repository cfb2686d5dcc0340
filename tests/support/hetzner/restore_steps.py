"""The provider calls that a restore makes."""

from __future__ import annotations

from drkit.target.providers.base import DesiredResources, DnsRecordSet, ProvisionedMachine
from drkit.target.providers.hetzner.provider import HetznerProvider
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from tests.support.hetzner.old_cluster import RecordingReporter

TOKEN = "a-token-for-tests"
APEX = "docfast.dev"


def hetzner(api: HetznerStandIn, reporter: RecordingReporter | None = None, **overrides: float) -> HetznerProvider:
    """Return a provider with a short poll interval."""
    return HetznerProvider(
        api.token, api.endpoint, reporter or RecordingReporter(), **{"timeout": 20.0, "pause": 0.005, **overrides}
    )


def run_restore_steps(provider: HetznerProvider, desired: DesiredResources) -> list[ProvisionedMachine]:
    """Make all provider calls of a restore in order, and return the new servers."""
    provider.check(desired)
    provider.ensure_shared_resources(desired)
    provider.prepare_load_balancers(desired)
    servers = [provider.ensure_machine(desired, server.name) for server in desired.servers]
    provider.fence(desired)
    provider.ensure_load_balancers(desired)
    provider.assign_floating_ips(desired)
    provider.set_dns_record(desired.restore_id, DnsRecordSet(APEX, "A", ("198.51.100.9",)))
    provider.set_dns_record(desired.restore_id, DnsRecordSet(f"www.{APEX}", "A", ("198.51.100.9",)))
    return servers
