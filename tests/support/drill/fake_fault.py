"""An in-process fault for tests."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field

from drkit.availability.drill.faults.base import FaultAssessment
from drkit.common.errors import NodeUnreachable, PreflightFailed


@dataclass
class FakeFault:
    """A fault that only sets a flag.

    Attributes:
        failing_step: the step that fails: ``arm``, ``inject`` (after taking effect) or ``revert``. With ``no-op``,
            injection succeeds but has no effect.
        checked: set by the first attempt to confirm the fault.
    """

    on: bool = False
    armed: bool = False
    failing_step: str = ""
    checked: threading.Event = field(default_factory=threading.Event)

    def prepare(self) -> FaultAssessment:
        return FaultAssessment(affected_nodes=("w1",))

    def arm(self, seconds: float) -> str:
        if self.failing_step == "arm":
            raise PreflightFailed("no watchdog")
        self.armed = seconds > 0
        return "here"

    def inject(self) -> str:
        assert self.armed
        self.on = self.failing_step != "no-op"
        if self.failing_step == "inject":
            raise NodeUnreachable("gone")
        return "done"

    def confirm(self) -> str:
        self.checked.set()
        return "it is on" if self.on else ""

    def revert(self) -> str | None:
        if self.failing_step == "revert":
            raise NodeUnreachable("gone")
        self.on = False
        self.armed = False
        return "off"
