"""The scenario schema and the fault implementations cover the same kinds."""

from __future__ import annotations

from drkit.drill.faults import factory
from drkit.drill.scenario import fault_kinds


def test_scenario_fault_kinds_match_implementations() -> None:
    assert set(fault_kinds.FAULT_KINDS) == set(factory.FACTORIES)
