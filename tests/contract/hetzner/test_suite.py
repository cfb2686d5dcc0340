"""The provider contract suite for Hetzner, with the old cluster in three states."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.contract.hetzner.steps import APEX
from tests.contract.provider_suite import ProviderSuite
from tests.old_cluster import asked, build, lose

if TYPE_CHECKING:
    from drkit.lab.hcloud.serve import StandIn
    from drkit.providers.values import Wanted


class TestHetznerBesideTheOldCluster(ProviderSuite):
    """The old cluster's servers still exist."""

    @pytest.fixture
    def wanted(self, api: StandIn) -> Wanted:
        return asked(build(api))

    @pytest.fixture
    def name(self) -> str:
        return APEX


class TestHetznerWithNothingLeft(ProviderSuite):
    """All resources of the old cluster are lost."""

    @pytest.fixture
    def wanted(self, api: StandIn) -> Wanted:
        document = build(api, by_label=False)
        lose(api, "servers", "load_balancers", "firewalls", "placement_groups", "networks")
        return asked(document)

    @pytest.fixture
    def name(self) -> str:
        return APEX


class TestHetznerReplacing(ProviderSuite):
    """The new servers take over the old servers' names."""

    @pytest.fixture
    def wanted(self, api: StandIn) -> Wanted:
        return asked(build(api), replace=True)
