"""``reset``: hard-reset a server.

The server normally boots on its own. The revert powers it on if it stays off.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from drkit.common.errors import FaultFailed, NodeUnreachable
from drkit.drill.faults import revert_timer
from drkit.drill.faults.power_off import PowerOff

if TYPE_CHECKING:
    from drkit.drill.faults.fault import FaultContext
    from drkit.drill.resolved_scenario import Injection
    from drkit.providers.power_control import ProviderRevert


# A container shares its host's boot id, so include the start time of systemd.
_BOOT_ID_SCRIPT = "cat /proc/sys/kernel/random/boot_id; systemctl show --property=UserspaceTimestampMonotonic --value"


class Reset(PowerOff):
    """Resets a server through the provider."""

    kind: ClassVar[str] = "reset"
    self_healing: ClassVar[bool] = True

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        self._node = context.node(injection.target)
        self._previous_boot_id = ""

    def apply(self, original: ProviderRevert) -> str:
        if not self._previous_boot_id:
            self._previous_boot_id = revert_timer.script_output(self._node, _BOOT_ID_SCRIPT)
        self.power.reset(original.server)
        return f"{self.power.name} has reset {original.server}"

    def confirm(self) -> str:
        if not self._previous_boot_id:
            return ""
        try:
            boot_id = revert_timer.script_output(self._node, _BOOT_ID_SCRIPT)
        except (NodeUnreachable, FaultFailed):
            return ""  # still booting
        return f"{self.target} has rebooted" if boot_id != self._previous_boot_id else ""
