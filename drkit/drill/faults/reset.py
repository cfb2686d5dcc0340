"""``reset``: hard-reset a server.

The server normally boots on its own. The revert powers it on if it stays off.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from drkit.drill.faults import armed
from drkit.drill.faults.power_off import PowerOff
from drkit.errors import FaultFailed, NodeUnreachable

if TYPE_CHECKING:
    from drkit.drill.faults.means import Means
    from drkit.drill.values import Injection
    from drkit.providers.power import Recall

# A container shares its host's boot id, so include the start time of systemd.
_BOOT = "cat /proc/sys/kernel/random/boot_id; systemctl show --property=UserspaceTimestampMonotonic --value"


class Reset(PowerOff):
    """Resets a server through the provider."""

    kind: ClassVar[str] = "reset"
    comes_back: ClassVar[bool] = True

    def __init__(self, injection: Injection, means: Means, number: int) -> None:
        super().__init__(injection, means, number)
        self._node = means.node(injection.target)
        self._before = ""

    def do(self, wanted: Recall) -> str:
        if not self._before:
            self._before = armed.ask(self._node, _BOOT)
        self.power.reset(wanted.server)
        return f"{self.power.name} has reset {wanted.server}"

    def confirm(self) -> str:
        if not self._before:
            return ""
        try:
            boot_id = armed.ask(self._node, _BOOT)
        except (NodeUnreachable, FaultFailed):
            return ""  # still booting
        return f"{self.target} has rebooted" if boot_id != self._before else ""
