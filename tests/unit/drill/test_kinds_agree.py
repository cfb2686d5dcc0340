"""The scenario schema and the fault implementations cover the same kinds."""

from __future__ import annotations

from drkit.drill.faults import find
from drkit.drill.scenario import kinds


def test_every_kind_of_fault_that_a_scenario_can_name_can_be_done() -> None:
    assert set(kinds.KINDS) == set(find.KINDS)
