"""Contract suite for implementations of ``Fault`` that have a lasting effect."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from drkit.availability.drill.faults.base import Fault
from drkit.common.errors import FaultFailed
from tests.support.waiting import until

FaultFactory = Callable[[], Fault]
"""Creates a new instance of the same fault, as another process would."""
EffectCheck = Callable[[], bool]
"""Checks for the fault's effect independently of the fault itself."""

LONG = 120.0
"""A revert timer, in seconds, that outlasts every test."""
SHORT = 4.0


class FaultSuite:
    """Subclasses provide ``make_fault``, ``has_effect``, ``trigger_effect``, ``no_op`` and ``list_leftovers``."""

    @pytest.fixture
    def trigger_effect(self) -> Callable[[], object]:
        """Return a function that triggers the effect, for example by sending a packet."""
        return lambda: None

    @pytest.fixture
    def list_leftovers(self) -> Callable[[], str]:
        """Return a function that describes leftovers of the fault, or returns an empty string."""
        return lambda: ""

    def test_prepare_names_targets_and_changes_nothing(
        self, make_fault: FaultFactory, has_effect: EffectCheck, list_leftovers: Callable[[], str]
    ) -> None:
        preparation = make_fault().prepare()
        assert preparation.obstacle == ""
        assert preparation.affected_nodes
        assert not has_effect()
        assert list_leftovers() == ""

    def test_inject_is_refused_without_an_armed_revert(self, make_fault: FaultFactory, has_effect: EffectCheck) -> None:
        fault = make_fault()
        fault.prepare()
        with pytest.raises(FaultFailed):
            fault.inject()
        assert not has_effect()

    def test_fault_is_injected_confirmed_and_reverted(
        self,
        make_fault: FaultFactory,
        has_effect: EffectCheck,
        trigger_effect: Callable[[], object],
        list_leftovers: Callable[[], str],
    ) -> None:
        fault = make_fault()
        assert fault.prepare().obstacle == ""
        assert fault.arm(LONG)
        assert fault.confirm() == ""
        assert not has_effect()
        assert fault.inject()
        assert has_effect()
        trigger_effect()
        until(fault.confirm, every=0.2)
        assert fault.revert()
        assert not has_effect()
        assert list_leftovers() == ""
        assert fault.revert() is None
        assert not has_effect()

    def test_revert_before_injection_leaves_nothing(
        self, make_fault: FaultFactory, has_effect: EffectCheck, list_leftovers: Callable[[], str]
    ) -> None:
        fault = make_fault()
        fault.arm(LONG)
        fault.revert()
        assert not has_effect()
        assert list_leftovers() == ""
        with pytest.raises(FaultFailed):
            fault.inject()

    def test_another_process_can_revert_the_fault(
        self, make_fault: FaultFactory, has_effect: EffectCheck, list_leftovers: Callable[[], str]
    ) -> None:
        """This is how a fault is cleaned up after drkit was killed."""
        fault = make_fault()
        fault.arm(LONG)
        fault.inject()
        make_fault().revert()
        assert not has_effect()
        assert list_leftovers() == ""

    def test_timer_reverts_the_fault_without_drkit(
        self, make_fault: FaultFactory, has_effect: EffectCheck, list_leftovers: Callable[[], str]
    ) -> None:
        fault = make_fault()
        fault.arm(SHORT)
        fault.inject()
        until(lambda: not has_effect(), every=0.1)
        until(lambda: list_leftovers() == "", every=0.1)

    @pytest.mark.usefixtures("no_op")
    def test_fault_without_effect_is_not_confirmed(
        self, make_fault: FaultFactory, has_effect: EffectCheck, trigger_effect: Callable[[], object]
    ) -> None:
        fault = make_fault()
        fault.arm(LONG)
        fault.inject()
        assert not has_effect()
        trigger_effect()
        assert fault.confirm() == ""
        fault.revert()
