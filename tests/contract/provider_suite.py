"""Contract suite for implementations of ``Provider``."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

import pytest

from drkit.common.clock import format_timestamp
from drkit.common.errors import PreflightFailed
from drkit.providers.provider import DnsRecordSet
from drkit.providers.resource_planner import for_rehearsal

if TYPE_CHECKING:
    from drkit.providers.desired_resources import DesiredResources
    from drkit.providers.provider import Provider


class ProviderSuite:
    """Subclasses provide the fixtures ``provider`` and ``wanted``, and ``name`` if they support DNS."""

    @pytest.fixture
    def name(self) -> str:
        """Return a name in the provider's DNS zone, or an empty string if it has no zone."""
        return ""

    def test_check_passes_and_is_repeatable(self, provider: Provider, wanted: DesiredResources) -> None:
        assert provider.check(wanted) == provider.check(wanted)

    def test_second_run_adopts_the_resources_of_the_first(self, provider: Provider, wanted: DesiredResources) -> None:
        first = (
            provider.ensure_shared_resources(wanted),
            [provider.ensure_server(wanted, server.name) for server in wanted.servers],
        )
        second = (
            provider.ensure_shared_resources(wanted),
            [provider.ensure_server(wanted, server.name) for server in wanted.servers],
        )
        assert first == second

    def test_each_server_has_its_name_old_node_and_address(self, provider: Provider, wanted: DesiredResources) -> None:
        provider.ensure_shared_resources(wanted)
        found = [provider.ensure_server(wanted, server.name) for server in wanted.servers]
        assert [(server.name, server.node_name) for server in found] == [
            (server.name, server.node_name) for server in wanted.servers
        ]
        assert len({server.address for server in found}) == len(found)
        assert {server.address for server in found} <= provider.server_addresses(wanted)
        created = [] if provider.name == "ssh" else found
        running = provider.running_servers(wanted.restore_id)
        assert set(running) == {server.name for server in created}
        assert all(server.address in running[server.name] for server in created)

    def test_fencing_reports_every_old_server(self, provider: Provider, wanted: DesiredResources) -> None:
        assert [server.name for server in provider.old_server_statuses(wanted)] == [
            server.name for server in wanted.old_servers
        ]
        fenced = provider.fence(wanted)
        assert provider.old_server_statuses(wanted) == fenced
        assert all(server.off for server in fenced if server.exists)

    def test_load_balancer_targets_only_the_new_servers(self, provider: Provider, wanted: DesiredResources) -> None:
        provider.ensure_shared_resources(wanted)
        for server in wanted.servers:
            provider.ensure_server(wanted, server.name)
        found = provider.ensure_load_balancer(wanted)
        assert found == provider.ensure_load_balancer(wanted)
        if found is None:
            assert wanted.balancer is None
            assert provider.target_health(wanted) == ()
        else:
            assert wanted.balancer is not None
            assert set(found.targets) == set(wanted.balancer.targets)
            assert {health.target for health in provider.target_health(wanted)} <= set(found.targets)

    def test_dns_change_is_idempotent_and_reverted_by_destroy(
        self, provider: Provider, wanted: DesiredResources, name: str
    ) -> None:
        after = DnsRecordSet(name or "example.com", "A", ("198.51.100.9",), 60)
        if not name:
            with pytest.raises(PreflightFailed):
                provider.set_dns_record(wanted.restore_id, after)
            return
        before = provider.get_dns_record(name, "A")
        assert before is not None
        change = provider.set_dns_record(wanted.restore_id, after)
        assert change.before == before
        assert provider.get_dns_record(name, "A") == after
        assert provider.set_dns_record(wanted.restore_id, after) == change
        provider.destroy(wanted.restore_id)
        assert provider.get_dns_record(name, "A") == before

    def test_regular_restore_never_expires(self, provider: Provider, wanted: DesiredResources) -> None:
        provider.ensure_shared_resources(wanted)
        provider.ensure_server(wanted, wanted.servers[0].name)
        assert provider.expired_rehearsals(datetime.max.replace(tzinfo=UTC)) == ()

    def test_rehearsal_is_listed_as_expired_until_destroyed(self, provider: Provider, wanted: DesiredResources) -> None:
        expires = datetime(2026, 3, 1, 12, tzinfo=UTC)
        rehearsal = for_rehearsal(wanted, format_timestamp(expires))
        provider.ensure_shared_resources(rehearsal)
        provider.ensure_server(rehearsal, rehearsal.servers[0].name)
        assert provider.expired_rehearsals(expires - timedelta(seconds=1)) == ()
        assert provider.expired_rehearsals(expires) == (() if provider.name == "ssh" else (rehearsal.restore_id,))
        provider.destroy(rehearsal.restore_id)
        assert provider.expired_rehearsals(expires) == ()

    def test_destroy_is_idempotent_and_limited_to_its_restore(
        self, provider: Provider, wanted: DesiredResources
    ) -> None:
        provider.ensure_shared_resources(wanted)
        for server in wanted.servers:
            provider.ensure_server(wanted, server.name)
        provider.ensure_load_balancer(wanted)
        assert provider.destroy("another-restore") == ()
        removed = provider.destroy(wanted.restore_id)
        assert provider.destroy(wanted.restore_id) == ()
        if provider.name != "ssh":
            assert {item.name for item in wanted.servers} <= {item.name for item in removed}
