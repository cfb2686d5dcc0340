"""The provider contract suite for Hetzner, with the old cluster in three states."""

from __future__ import annotations

import pytest

from drkit.target.providers.base import DesiredResources
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from tests.contract.provider_suite import ProviderSuite
from tests.support.hetzner.old_cluster import create_old_cluster, delete_resources, requested_resources
from tests.support.hetzner.restore_steps import APEX

pytestmark = pytest.mark.slow


class TestHetznerBesideTheOldCluster(ProviderSuite):
    """The old cluster's servers still exist."""

    @pytest.fixture
    def desired(self, api: HetznerStandIn) -> DesiredResources:
        return requested_resources(create_old_cluster(api))

    @pytest.fixture
    def name(self) -> str:
        return APEX


class TestHetznerWithNothingLeft(ProviderSuite):
    """All resources of the old cluster are lost."""

    @pytest.fixture
    def desired(self, api: HetznerStandIn) -> DesiredResources:
        document = create_old_cluster(api, by_label=False)
        delete_resources(api, "servers", "load_balancers", "firewalls", "placement_groups", "networks")
        return requested_resources(document)

    @pytest.fixture
    def name(self) -> str:
        return APEX


class TestHetznerReplacing(ProviderSuite):
    """The new servers take over the old servers' names."""

    @pytest.fixture
    def desired(self, api: HetznerStandIn) -> DesiredResources:
        return requested_resources(create_old_cluster(api), replace=True)
