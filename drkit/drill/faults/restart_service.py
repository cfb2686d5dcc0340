"""``restart-service``: restart a systemd service on a node."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, ClassVar

from drkit.drill.faults import armed
from drkit.drill.faults.on_node import NodeFault

if TYPE_CHECKING:
    from drkit.drill.faults.means import Means
    from drkit.drill.values import Injection

K3S = "k3s"
_RESOLVE = """
if [ "$1" = k3s ] && systemctl is-active --quiet k3s-agent; then echo k3s-agent; else echo "$1"; fi
"""
_RUN = 'systemctl show --property=InvocationID --value "$1"'
_IS_ACTIVE = 'systemctl is-active --quiet "$1" && echo yes; exit 0'
_UNDO = """
systemctl is-active --quiet {unit} || systemctl start --no-block {unit}
"""


class RestartService(NodeFault):
    """Restarts a service.

    Options: ``unit``, without ``.service``. On an agent, ``k3s`` stands for ``k3s-agent``.
    """

    undone: ClassVar[str] = "the service is started"

    def __init__(self, injection: Injection, means: Means, number: int) -> None:
        super().__init__(injection, means, number)
        self._asked = str(self.options.get("unit", K3S)).removesuffix(".service")
        self._unit = ""
        self._before: str | None = None

    def impossible(self) -> str:
        unit = self._resolved()
        return "" if armed.ask(self.node, _IS_ACTIVE, unit) == "yes" else f"its service {unit} is not running"

    def undoing(self) -> str:
        return _UNDO.format(unit=shlex.quote(self._resolved()))

    def inject(self) -> str:
        unit = self._resolved()
        if self._before is None:
            self._before = armed.ask(self.node, _RUN, unit)
        # Do not wait: the drill measures what happens during the restart.
        self.armed.act('systemctl restart --no-block "$1"', unit)
        return f"systemd is restarting {unit}"

    def confirm(self) -> str:
        if self._before is None:
            return ""
        invocation = armed.ask(self.node, _RUN, self._resolved())
        return "" if invocation == self._before else f"{self._resolved()} was restarted"

    def _resolved(self) -> str:
        # Cached, because neither unit is active during the restart.
        self._unit = self._unit or armed.ask(self.node, _RESOLVE, self._asked)
        return self._unit
