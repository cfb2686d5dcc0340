"""What all faults have in common that are done to a machine over SSH."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, ClassVar

from drkit.drill.faults import armed
from drkit.drill.faults.armed import Armed
from drkit.drill.faults.port import Prepared
from drkit.drill.record import NOTHING_LEFT

if TYPE_CHECKING:
    from drkit.drill.faults.means import Means
    from drkit.drill.values import Injection


class NodeFault(ABC):
    """Base class for faults injected over SSH. The revert timer runs on the target node.

    Raises:
        PreflightFailed: no SSH access is configured for the node.
    """

    needs: ClassVar[tuple[str, ...]] = ()
    disturbs_hosts: ClassVar[bool] = False
    undone: ClassVar[str]
    outlives_reboot: ClassVar[bool] = False
    """Whether the fault persists after a reboot has removed its timer. See ``PERSISTENT_DIR``."""

    def __init__(self, injection: Injection, means: Means, number: int) -> None:
        self.target, self.options = injection.target, injection.options
        self.means = means
        self.node = means.node(injection.target)
        self.armed = Armed(self.node, means.name(number))

    def prepare(self) -> Prepared:
        problem = armed.missing(self.node, self.needs)
        return Prepared(problem or self.impossible(), hits=(self.target,), disturbs_hosts=self.disturbs_hosts)

    def arm(self, seconds: float) -> str:
        return self.armed.place(self.undoing(), self.undone, seconds)

    @abstractmethod
    def impossible(self) -> str:
        """Return why the fault cannot be injected, or an empty string. Must not change the node."""

    @abstractmethod
    def undoing(self) -> str:
        """Return the shell commands that revert the fault; see ``RevertTimer.arm``."""

    @abstractmethod
    def inject(self) -> str:
        ...

    @abstractmethod
    def confirm(self) -> str:
        ...

    def undo(self) -> str:
        message = self.armed.fire()
        if message != NOTHING_LEFT or not self.outlives_reboot:
            return message
        script = f'[ -e "$1" ] || exit 0\nundo() {{\n{self.undoing()}\n}}\nundo && echo "$2"'
        marker = f"{armed.STAYS}/{self.armed.name}"
        return armed.ask(self.node, script, marker, f"{self.undone}, after a reboot") or message
