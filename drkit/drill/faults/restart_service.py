"""``restart-service``: restart a systemd service on a node."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, ClassVar

from drkit.drill.faults import revert_timer
from drkit.drill.faults.fault import NodeFault

if TYPE_CHECKING:
    from drkit.drill.faults.fault import FaultContext
    from drkit.drill.resolved_scenario import Injection


K3S = "k3s"
_RESOLVE = """
if [ "$1" = k3s ] && systemctl is-active --quiet k3s-agent; then echo k3s-agent; else echo "$1"; fi
"""
_INVOCATION_ID = 'systemctl show --property=InvocationID --value "$1"'
_IS_ACTIVE = 'systemctl is-active --quiet "$1" && echo yes; exit 0'
_REVERT_SCRIPT = """
systemctl is-active --quiet {unit} || systemctl start --no-block {unit}
"""


class RestartService(NodeFault):
    """Restarts a service.

    Options: ``unit``, without ``.service``. On an agent, ``k3s`` stands for ``k3s-agent``.
    """

    reverted_message: ClassVar[str] = "the service is started"

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        self._requested_unit = str(self.options.get("unit", K3S)).removesuffix(".service")
        self._unit = ""
        self._previous_invocation: str | None = None

    def find_obstacle(self) -> str:
        unit = self._resolve_unit()
        return (
            ""
            if revert_timer.script_output(self.node, _IS_ACTIVE, unit) == "yes"
            else f"its service {unit} is not running"
        )

    def revert_script(self) -> str:
        return _REVERT_SCRIPT.format(unit=shlex.quote(self._resolve_unit()))

    def inject(self) -> str:
        unit = self._resolve_unit()
        if self._previous_invocation is None:
            self._previous_invocation = revert_timer.script_output(self.node, _INVOCATION_ID, unit)
        # Do not wait: the drill measures what happens during the restart.
        self.timer.run_guarded('systemctl restart --no-block "$1"', unit)
        return f"systemd is restarting {unit}"

    def confirm(self) -> str:
        if self._previous_invocation is None:
            return ""
        invocation = revert_timer.script_output(self.node, _INVOCATION_ID, self._resolve_unit())
        return "" if invocation == self._previous_invocation else f"{self._resolve_unit()} was restarted"

    def _resolve_unit(self) -> str:
        # Cached, because neither unit is active during the restart.
        self._unit = self._unit or revert_timer.script_output(self.node, _RESOLVE, self._requested_unit)
        return self._unit
