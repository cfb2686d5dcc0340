"""Every scenario that ships, on the sample workload in the lab, with shorter faults."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from drkit.common.bundled_files import bundled_dir
from drkit_lab.short_scenarios import shorten_scenario
from tests.support.lab.drill_runner import DrillRunner, Lab
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

REFERENCE = ("--disk", "6")
"""The reference topology, with a disk limit that a fault can exhaust."""
THREE_SERVERS = ("--servers", "3", "--agents", "1")
THREE_SERVER_SCENARIOS = {"one-server-down", "one-server-unreachable-for-client"}

RUN_ELSEWHERE = {"primary-pod-killed", "worker-with-primary-down", "worker-down", "node-stalls"}
"""By ``test_drills.py``, ``test_guides.py`` and ``test_nightly_drills.py``."""
SHORT_FAULT_SECONDS = 10
LONGER_FAULT_SECONDS = {
    "backup-while-failing-over": 30,
    "node-isolated": 45,
    "node-isolated-from-api": 75,
    "rolling-drain": 30,
    "rolling-reboot": 30,
    "two-failovers-in-a-row": 30,
}
"""These scenarios expect a promotion or an eviction, which takes time."""

SCENARIOS = sorted(
    {path.stem for path in bundled_dir("chaos").glob("*.yaml")} - RUN_ELSEWHERE,
    key=lambda name: (name in THREE_SERVER_SCENARIOS, name),
)
"""Sorted by topology, so that each lab is started once."""


@pytest.fixture(scope="module")
def make_lab(lab_user: LabUser) -> Iterator[Callable[[Sequence[str]], Lab]]:
    """Yield a factory for labs with the workload. Only one lab runs at a time."""
    name = f"{lab_user.prefix}-drills"
    shapes: list[Sequence[str]] = []

    def make(shape: Sequence[str]) -> Lab:
        if shapes[-1:] != [shape]:
            lab_user.run("down", name=name)
            shapes.append(shape)
        lab: Lab = lab_user.run("up", "--workload", *shape, "--json", name=name).json()
        return lab

    yield make
    lab_user.run("down", name=name)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_shipped_scenario_reaches_a_verdict_and_the_cluster_recovers(
    make_lab: Callable[[Sequence[str]], Lab], lab_user: LabUser, scenario: str
) -> None:
    lab = make_lab(THREE_SERVERS if scenario in THREE_SERVER_SCENARIOS else REFERENCE)
    driller = DrillRunner(lab, lab_user)
    fault_seconds = LONGER_FAULT_SECONDS.get(scenario, SHORT_FAULT_SECONDS)
    shorten_scenario(Path(lab["config"]), scenario, fault_seconds, steady_seconds=3)
    driller.wait_until_healthy()

    verdict = driller.run_until_valid(scenario)

    assert not verdict["harmed"], verdict["reasons"]
    driller.wait_until_healthy()
