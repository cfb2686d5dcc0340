"""Faults that the provider injects.

- ``power-off``: cut a machine's power. The revert powers it on again.
- ``detach``: remove a running node from the load balancer's targets.

The provider is the API that controls the machines, such as Hetzner's. ``ProviderFault`` stores the result of
``plan_revert`` and schedules the revert before it calls ``apply``. It also does the revert. From ``find_obstacle`` and
``confirm``, an empty string means no obstacle, or no effect yet.
"""

from __future__ import annotations

from typing import ClassVar

from drkit.availability.drill.faults.base import FaultContext, ProviderFault
from drkit.availability.drill.resolved_scenario import Injection
from drkit.target.providers.power_control import ProviderRevert


class PowerOff(ProviderFault):
    """Powers off a machine through the provider."""

    kind: ClassVar[str] = "power-off"
    powers_off: ClassVar[bool] = True

    def find_obstacle(self) -> str:
        if obstacle := super().find_obstacle():
            return obstacle
        if self.power.is_off(self.target):
            return f"{self.target} is already off"
        return ""

    def plan_revert(self) -> ProviderRevert:
        return ProviderRevert(self.target)  # without attachments, a revert powers the machine on

    def apply(self, original: ProviderRevert) -> str:
        self.power.power_off(original.machine)
        return f"{self.power.name} powered off {original.machine}"

    def confirm(self) -> str:
        return f"{self.target} is off" if self.power.is_off(self.target) else ""


class Detach(ProviderFault):
    """Removes a load balancer target. A node that is targeted by label selector cannot be removed.

    An *attachment* is the entry of this machine among the targets of one load balancer.
    """

    kind: ClassVar[str] = "detach"
    powers_off: ClassVar[bool] = False

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        self._detached: ProviderRevert | None = None

    def find_obstacle(self) -> str:
        if obstacle := super().find_obstacle():
            return obstacle
        if not self.power.attachments(self.target):
            return f"{self.target} is not a direct target of a load balancer"
        return ""

    def plan_revert(self) -> ProviderRevert:
        return ProviderRevert(self.target, self.power.attachments(self.target))

    def apply(self, original: ProviderRevert) -> str:
        self._detached = original
        for attachment in original.attachments:
            self.power.detach(attachment)

        balancers = ", ".join(attachment.balancer for attachment in original.attachments)
        return f"{self.power.name} removed {self.target} from {balancers}"

    def confirm(self) -> str:
        """Confirm that no load balancer lists or health-checks the node."""
        if self._detached is None or not self._detached.attachments:
            return ""
        if self.power.attachments(self.target) or self.power.target_health({self.target}):
            return ""

        return f"no load balancer has {self.target} as its target"
