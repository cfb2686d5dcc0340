"""The provider contract suite for existing hosts over SSH."""

from __future__ import annotations

import pytest

from drkit.common.errors import PreflightFailed
from drkit.config.sections import Target
from drkit.target.providers.base import DesiredResources
from drkit.target.providers.resource_planner import plan_resources
from drkit.target.providers.ssh import SshProvider
from tests.contract.provider_suite import ProviderSuite
from tests.support.hetzner.old_cluster import RESTORE
from tests.support.partial_topology import as_topology


class TestSsh(ProviderSuite):
    @pytest.fixture
    def provider(self) -> SshProvider:
        return SshProvider({"s1": "192.0.2.1", "s2": "192.0.2.2"})

    @pytest.fixture
    def desired(self) -> DesiredResources:
        """Request one server and one agent."""
        servers = [{"name": "s1", "address": "192.0.2.1"}]
        target = Target.model_validate({"provider": "ssh", "servers": servers, "agents": ["s2"]})
        old = {"nodes": [{"name": "k3s-mgr", "labels": {}, "addresses": []}]}
        return plan_resources(as_topology(old), target, RESTORE, [], section="targets.spare")


def test_each_host_needs_a_unique_address() -> None:
    target = Target.model_validate({"provider": "ssh", "servers": [{"name": "s1"}, {"name": "s2"}]})
    desired = plan_resources({}, target, RESTORE, [], section="targets.spare")
    with pytest.raises(PreflightFailed, match="s1, s2"):
        SshProvider({"s1": None}).check(desired)
    with pytest.raises(PreflightFailed, match="same address"):
        SshProvider({"s1": "192.0.2.1", "s2": "192.0.2.1"}).check(desired)
