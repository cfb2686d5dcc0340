"""``power-off``: cut a server's power. The revert powers it on again."""

from __future__ import annotations

from typing import ClassVar

from drkit.drill.faults.by_provider import ProviderFault
from drkit.providers.power import Recall


class PowerOff(ProviderFault):
    """Powers off a server through the provider."""

    kind: ClassVar[str] = "power-off"
    dies: ClassVar[bool] = True

    def impossible(self) -> str:
        return super().impossible() or (f"{self.target} is already off" if self.power.is_off(self.target) else "")

    def recall(self) -> Recall:
        return Recall(self.target)

    def do(self, wanted: Recall) -> str:
        self.power.power_off(wanted.server)
        return f"{self.power.name} powered off {wanted.server}"

    def confirm(self) -> str:
        return f"{self.target} is off" if self.power.is_off(self.target) else ""
