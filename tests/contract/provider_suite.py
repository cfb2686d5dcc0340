"""Contract suite for implementations of ``Provider``."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from drkit.common.clock import format_timestamp
from drkit.common.errors import PreflightFailed
from drkit.target.providers.base import DesiredResources, DnsRecordSet, Provider
from drkit.target.providers.resource_planner import for_rehearsal


class ProviderSuite:
    """Subclasses provide the fixtures ``provider`` and ``desired``, and ``name`` if they support DNS."""

    @pytest.fixture
    def name(self) -> str:
        """Return a name in the provider's DNS zone, or an empty string if it has no zone."""
        return ""

    def test_check_passes_and_is_repeatable(self, provider: Provider, desired: DesiredResources) -> None:
        assert provider.check(desired) == provider.check(desired)

    def test_second_run_adopts_the_resources_of_the_first(self, provider: Provider, desired: DesiredResources) -> None:
        first = (
            provider.ensure_shared_resources(desired),
            [provider.ensure_machine(desired, server.name) for server in desired.servers],
        )
        second = (
            provider.ensure_shared_resources(desired),
            [provider.ensure_machine(desired, server.name) for server in desired.servers],
        )
        assert first == second

    def test_each_server_has_its_name_old_node_and_address(self, provider: Provider, desired: DesiredResources) -> None:
        provider.ensure_shared_resources(desired)
        servers = [provider.ensure_machine(desired, server.name) for server in desired.servers]
        assert [(server.name, server.node_name) for server in servers] == [
            (server.name, server.node_name) for server in desired.servers
        ]
        assert len({server.address for server in servers}) == len(servers)
        assert {server.address for server in servers} <= provider.machine_addresses(desired)
        created = [] if provider.name == "ssh" else servers
        running = provider.running_machines(desired.restore_id)
        assert set(running) == {server.name for server in created}
        assert all(server.address in running[server.name] for server in created)

    def test_fencing_reports_every_old_server(self, provider: Provider, desired: DesiredResources) -> None:
        assert [server.name for server in provider.old_machine_statuses(desired)] == [
            server.name for server in desired.old_servers
        ]
        fenced = provider.fence(desired)
        assert provider.old_machine_statuses(desired) == fenced
        assert all(server.off for server in fenced if server.exists)

        provider.power_on_old_machines(desired)
        assert not any(server.off for server in provider.old_machine_statuses(desired) if server.exists)

    def test_restart_leaves_every_old_server_on(self, provider: Provider, desired: DesiredResources) -> None:
        known = {server.name for server in provider.fence(desired) if server.exists}

        assert set(provider.restart_old_machines(desired)) == known
        assert not any(server.off for server in provider.old_machine_statuses(desired) if server.exists)

    def test_load_balancer_targets_only_the_new_servers(self, provider: Provider, desired: DesiredResources) -> None:
        provider.ensure_shared_resources(desired)
        for server in desired.servers:
            provider.ensure_machine(desired, server.name)
        balancers = provider.ensure_load_balancers(desired)
        assert balancers == provider.ensure_load_balancers(desired)
        for requested, balancer in zip(desired.balancers, balancers, strict=True):
            assert set(balancer.targets) == set(requested.targets)
            assert {health.target for health in provider.target_health(desired, requested)} <= set(balancer.targets)

    def test_dns_change_is_idempotent_and_reverted_by_destroy(
        self, provider: Provider, desired: DesiredResources, name: str
    ) -> None:
        after = DnsRecordSet(name or "example.com", "A", ("198.51.100.9",), 60)
        if not name:
            with pytest.raises(PreflightFailed):
                provider.set_dns_record(desired.restore_id, after)
            return
        before = provider.get_dns_record(name, "A")
        assert before is not None
        change = provider.set_dns_record(desired.restore_id, after)
        assert change.before == before
        assert provider.get_dns_record(name, "A") == after
        assert provider.set_dns_record(desired.restore_id, after) == change
        provider.destroy(desired.restore_id)
        assert provider.get_dns_record(name, "A") == before

    def test_regular_restore_never_expires(self, provider: Provider, desired: DesiredResources) -> None:
        provider.ensure_shared_resources(desired)
        provider.ensure_machine(desired, desired.servers[0].name)
        assert provider.expired_rehearsals(datetime.max.replace(tzinfo=UTC)) == ()

    def test_rehearsal_is_listed_as_expired_until_destroyed(
        self, provider: Provider, desired: DesiredResources
    ) -> None:
        expires = datetime(2026, 3, 1, 12, tzinfo=UTC)
        rehearsal = for_rehearsal(desired, format_timestamp(expires))
        provider.ensure_shared_resources(rehearsal)
        provider.ensure_machine(rehearsal, rehearsal.servers[0].name)
        assert provider.expired_rehearsals(expires - timedelta(seconds=1)) == ()
        assert provider.expired_rehearsals(expires) == (() if provider.name == "ssh" else (rehearsal.restore_id,))
        provider.destroy(rehearsal.restore_id)
        assert provider.expired_rehearsals(expires) == ()

    def test_destroy_is_idempotent_and_limited_to_its_restore(
        self, provider: Provider, desired: DesiredResources
    ) -> None:
        provider.ensure_shared_resources(desired)
        for server in desired.servers:
            provider.ensure_machine(desired, server.name)
        provider.ensure_load_balancers(desired)
        assert provider.destroy("another-restore") == ()
        removed = provider.destroy(desired.restore_id)
        assert provider.destroy(desired.restore_id) == ()
        if provider.name != "ssh":
            assert {item.name for item in desired.servers} <= {item.name for item in removed}
