"""Contract suite for implementations of ``Provider``."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

import pytest

from drkit.clock import to_text
from drkit.errors import PreflightFailed
from drkit.providers.port import Record
from drkit.providers.wanted import rehearsed

if TYPE_CHECKING:
    from drkit.providers.port import Provider
    from drkit.providers.values import Wanted


class ProviderSuite:
    """Subclasses provide the fixtures ``provider`` and ``wanted``, and ``name`` if they support DNS."""

    @pytest.fixture
    def name(self) -> str:
        """Return a name in the provider's DNS zone, or an empty string if it has no zone."""
        return ""

    def test_what_can_be_had_passes_the_check(self, provider: Provider, wanted: Wanted) -> None:
        assert provider.check(wanted) == provider.check(wanted)

    def test_a_second_run_adopts_what_the_first_made(self, provider: Provider, wanted: Wanted) -> None:
        first = provider.foundation(wanted), [provider.server(wanted, server.name) for server in wanted.servers]
        second = provider.foundation(wanted), [provider.server(wanted, server.name) for server in wanted.servers]
        assert first == second

    def test_each_server_stands_for_its_node(self, provider: Provider, wanted: Wanted) -> None:
        provider.foundation(wanted)
        found = [provider.server(wanted, server.name) for server in wanted.servers]
        assert [(server.name, server.was) for server in found] == [(server.name, server.was) for server in wanted.servers]
        assert len({server.address for server in found}) == len(found)
        assert {server.address for server in found} <= provider.present(wanted)
        created = [] if provider.name == "ssh" else found
        running = provider.running(wanted.restore_id)
        assert set(running) == {server.name for server in created}
        assert all(server.address in running[server.name] for server in created)

    def test_each_old_server_is_spoken_of(self, provider: Provider, wanted: Wanted) -> None:
        assert [server.name for server in provider.old(wanted)] == [server.name for server in wanted.old]
        fenced = provider.fence(wanted)
        assert provider.old(wanted) == fenced
        assert all(server.off for server in fenced if server.there)

    def test_traffic_is_led_to_the_new_servers_alone(self, provider: Provider, wanted: Wanted) -> None:
        provider.foundation(wanted)
        for server in wanted.servers:
            provider.server(wanted, server.name)
        found = provider.balancer(wanted)
        assert found == provider.balancer(wanted)
        if found is None:
            assert wanted.balancer is None
            assert provider.health(wanted) == ()
        else:
            assert wanted.balancer is not None
            assert set(found.targets) == set(wanted.balancer.targets)
            assert {health.target for health in provider.health(wanted)} <= set(found.targets)

    def test_a_record_keeps_what_it_was(self, provider: Provider, wanted: Wanted, name: str) -> None:
        after = Record(name or "example.com", "A", ("198.51.100.9",), 60)
        if not name:
            with pytest.raises(PreflightFailed):
                provider.point(wanted.restore_id, after)
            return
        before = provider.record(name, "A")
        assert before is not None
        change = provider.point(wanted.restore_id, after)
        assert change.before == before
        assert provider.record(name, "A") == after
        assert provider.point(wanted.restore_id, after) == change
        provider.destroy(wanted.restore_id)
        assert provider.record(name, "A") == before

    def test_what_is_to_live_is_never_over(self, provider: Provider, wanted: Wanted) -> None:
        provider.foundation(wanted)
        provider.server(wanted, wanted.servers[0].name)
        assert provider.outlived(datetime.max.replace(tzinfo=UTC)) == ()

    def test_a_rehearsal_is_over_at_its_time(self, provider: Provider, wanted: Wanted) -> None:
        expires = datetime(2026, 3, 1, 12, tzinfo=UTC)
        rehearsal = rehearsed(wanted, to_text(expires))
        provider.foundation(rehearsal)
        provider.server(rehearsal, rehearsal.servers[0].name)
        assert provider.outlived(expires - timedelta(seconds=1)) == ()
        assert provider.outlived(expires) == (() if provider.name == "ssh" else (rehearsal.restore_id,))
        provider.destroy(rehearsal.restore_id)
        assert provider.outlived(expires) == ()

    def test_destroy_is_done_once(self, provider: Provider, wanted: Wanted) -> None:
        provider.foundation(wanted)
        for server in wanted.servers:
            provider.server(wanted, server.name)
        provider.balancer(wanted)
        assert provider.destroy("another-restore") == ()
        removed = provider.destroy(wanted.restore_id)
        assert provider.destroy(wanted.restore_id) == ()
        if provider.name != "ssh":
            assert {item.name for item in wanted.servers} <= {item.name for item in removed}
