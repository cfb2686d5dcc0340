"""The scenario schema and the fault implementations cover the same kinds."""

from __future__ import annotations

from drkit.availability.drill import inject_faults, scenario_model


def test_scenario_fault_kinds_match_implementations() -> None:
    assert set(scenario_model.FAULT_KINDS) == set(inject_faults.FACTORIES)
