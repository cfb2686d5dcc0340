"""The promises that hold for every fault on a node."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar

import pytest

from drkit.availability.drill import inject_faults
from drkit.availability.drill.faults.base import FaultContext
from drkit.availability.drill.faults.cleanup import revert_leftovers
from drkit.availability.drill.faults.revert_timer import RevertTimer
from drkit.availability.drill.resolved_scenario import Injection
from tests.contract.fault_suite import LONG, EffectCheck, FaultFactory, FaultSuite
from tests.support.lab.machine import NAME, Machine


def injection(kind: str, **options: Any) -> Injection:
    return Injection(fault=kind, target=NAME, after=0.0, duration=1.0, options=options)


class NodeFaultSuite(FaultSuite):
    """Tests for every node fault. Subclasses define ``kind``, ``options`` and ``effect``."""

    kind: ClassVar[str]
    options: ClassVar[dict[str, Any]] = {}
    effect: ClassVar[str] = "false"
    """A shell script that succeeds on the node while the fault is in effect."""

    @pytest.fixture
    def make_fault(self, context: FaultContext) -> FaultFactory:
        return lambda: inject_faults.create_fault(injection(self.kind, **self.options), context)

    @pytest.fixture
    def has_effect(self, machine: Machine) -> EffectCheck:
        """Observe the effect through Docker, without SSH."""
        return lambda: machine.succeeds(self.effect)

    @pytest.fixture
    def list_leftovers(self, machine: Machine) -> Callable[[], str]:
        return machine.list_leftovers

    @pytest.fixture
    def no_op(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Skip the commands that inject the fault."""
        monkeypatch.setattr(RevertTimer, "run_while_armed", lambda *_, **__: "done")

    def test_cleanup_reverts_leftover_fault_once(
        self, make_fault: FaultFactory, has_effect: EffectCheck, machine: Machine
    ) -> None:
        fault = make_fault()
        fault.arm(LONG)
        fault.inject()
        cleaned = revert_leftovers("of-the-test", [machine.node])
        assert cleaned.failed == []
        assert len(cleaned.reverted) == 1
        assert cleaned.reverted[0].startswith(NAME)
        assert not has_effect()
        assert machine.list_leftovers() == ""
        assert revert_leftovers("of-the-test", [machine.node]).reverted == []
