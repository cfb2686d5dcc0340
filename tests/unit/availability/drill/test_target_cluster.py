"""The check that a cluster configured as a lab really is one."""

from __future__ import annotations

from typing import cast

import pytest

from drkit.availability.drill.target_cluster import require_own_nodes
from drkit.common.errors import ConfigurationError
from drkit.target.providers.power_control import PowerControl


class FakeLabPower:
    """The power control of a lab with two nodes."""

    def has_machine(self, server: str) -> bool:
        return server in {"server-1", "agent-1"}


def test_every_node_of_a_lab_must_be_a_lab_machine() -> None:
    """Copying a lab's drkit.yaml must not unlock every scenario on a real cluster."""
    power = cast("PowerControl", FakeLabPower())
    require_own_nodes("lab", ["server-1", "agent-1"], power)
    with pytest.raises(ConfigurationError, match="k3s-w1 is not part of its cluster lab"):
        require_own_nodes("lab", ["server-1", "k3s-w1"], power)
