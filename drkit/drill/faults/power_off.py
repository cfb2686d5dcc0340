"""``power-off``: cut a server's power. The revert powers it on again."""

from __future__ import annotations

from typing import ClassVar

from drkit.drill.faults.fault import ProviderFault
from drkit.providers.power_control import ProviderRevert


class PowerOff(ProviderFault):
    """Powers off a server through the provider."""

    kind: ClassVar[str] = "power-off"
    powers_off: ClassVar[bool] = True

    def find_obstacle(self) -> str:
        return super().find_obstacle() or (f"{self.target} is already off" if self.power.is_off(self.target) else "")

    def plan_revert(self) -> ProviderRevert:
        return ProviderRevert(self.target)

    def apply(self, original: ProviderRevert) -> str:
        self.power.power_off(original.server)
        return f"{self.power.name} powered off {original.server}"

    def confirm(self) -> str:
        return f"{self.target} is off" if self.power.is_off(self.target) else ""
