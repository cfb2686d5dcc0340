"""Contract suite for implementations of ``Fault`` that have a lasting effect."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from drkit.common.errors import FaultFailed
from tests.lab.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.drill.faults.fault import Fault

    FaultFactory = Callable[[], Fault]
    """Creates a new instance of the same fault, as another process would."""
    EffectCheck = Callable[[], bool]
    """Checks for the fault's effect independently of the fault itself."""

LONG = 120.0
"""A revert timer, in seconds, that outlasts every test."""
SHORT = 4.0


class FaultSuite:
    """Subclasses provide the fixtures ``make``, ``there``, ``stirred``, ``no_op`` and ``remains``."""

    @pytest.fixture
    def stirred(self) -> Callable[[], object]:
        """Return a function that triggers the effect, for example by sending a packet."""
        return lambda: None

    @pytest.fixture
    def remains(self) -> Callable[[], str]:
        """Return a function that describes leftovers of the fault, or returns an empty string."""
        return lambda: ""

    def test_prepare_names_targets_and_changes_nothing(
        self, make: FaultFactory, there: EffectCheck, remains: Callable[[], str]
    ) -> None:
        found = make().prepare()
        assert found.obstacle == ""
        assert found.affected_nodes
        assert not there()
        assert remains() == ""

    def test_inject_is_refused_without_an_armed_revert(self, make: FaultFactory, there: EffectCheck) -> None:
        fault = make()
        fault.prepare()
        with pytest.raises(FaultFailed):
            fault.inject()
        assert not there()

    def test_fault_is_injected_confirmed_and_reverted(
        self, make: FaultFactory, there: EffectCheck, stirred: Callable[[], object], remains: Callable[[], str]
    ) -> None:
        fault = make()
        assert fault.prepare().obstacle == ""
        assert fault.arm(LONG)
        assert fault.confirm() == ""
        assert not there()
        assert fault.inject()
        assert there()
        stirred()
        until(fault.confirm, every=0.2)
        assert fault.revert()
        assert not there()
        assert remains() == ""
        assert fault.revert()
        assert not there()

    def test_revert_before_injection_leaves_nothing(
        self, make: FaultFactory, there: EffectCheck, remains: Callable[[], str]
    ) -> None:
        fault = make()
        fault.arm(LONG)
        fault.revert()
        assert not there()
        assert remains() == ""
        with pytest.raises(FaultFailed):
            fault.inject()

    def test_another_process_can_revert_the_fault(
        self, make: FaultFactory, there: EffectCheck, remains: Callable[[], str]
    ) -> None:
        """This is how a fault is cleaned up after drkit was killed."""
        fault = make()
        fault.arm(LONG)
        fault.inject()
        make().revert()
        assert not there()
        assert remains() == ""

    def test_timer_reverts_the_fault_without_drkit(
        self, make: FaultFactory, there: EffectCheck, remains: Callable[[], str]
    ) -> None:
        fault = make()
        fault.arm(SHORT)
        fault.inject()
        until(lambda: not there(), every=0.1)
        until(lambda: remains() == "", every=0.1)

    @pytest.mark.usefixtures("no_op")
    def test_fault_without_effect_is_not_confirmed(
        self, make: FaultFactory, there: EffectCheck, stirred: Callable[[], object]
    ) -> None:
        fault = make()
        fault.arm(LONG)
        fault.inject()
        assert not there()
        stirred()
        assert fault.confirm() == ""
        fault.revert()
