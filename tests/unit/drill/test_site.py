"""The check that a cluster configured as a lab really is one."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import pytest

from drkit.drill.site import see_lab
from drkit.errors import ConfigurationError

if TYPE_CHECKING:
    from drkit.providers.power import Power


class Containers:
    """The power control of a lab with two nodes."""

    def has(self, server: str) -> bool:
        return server in {"server-1", "agent-1"}


def test_a_cluster_is_a_lab_by_its_machines() -> None:
    """Copying a lab's drkit.yaml must not unlock every scenario on a real cluster."""
    power = cast("Power", Containers())
    see_lab("lab", ["server-1", "agent-1"], power)
    with pytest.raises(ConfigurationError, match="k3s-w1 is not part of the lab lab"):
        see_lab("lab", ["server-1", "k3s-w1"], power)
