"""Every scenario that ships, on the sample workload in the lab, with shorter faults."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence

import pytest
from ruamel.yaml import YAML

from drkit.drill.scenario_files import bundled_dir
from tests.support.lab.drill_runner import DrillRunner, Lab
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

REFERENCE = ("--disk", "6")
"""The reference topology, with a disk limit that a fault can exhaust."""
THREE_SERVERS = ("--servers", "3", "--agents", "1")
THREE_SERVER_SCENARIOS = {"one-server-down", "one-server-unreachable-for-client"}

RUN_ELSEWHERE = {"primary-pod-killed", "worker-with-primary-down", "worker-down", "node-stalls"}
"""By ``test_drills.py``, ``test_guides.py`` and ``test_nightly_drills.py``."""
SHORT_FAULT = "10s"
LONGER_FAULTS = {
    "backup-while-failing-over": "30s",
    "node-isolated": "45s",
    "node-isolated-from-api": "75s",
    "rolling-drain": "30s",
    "two-failovers-in-a-row": "30s",
}
"""These scenarios expect a promotion or an eviction, which takes time."""

SCENARIOS = sorted(
    {path.stem for path in bundled_dir().glob("*.yaml")} - RUN_ELSEWHERE,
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


def shortened(name: str) -> str:
    """Return a scenario with its own faults, targets and probes, but without the minutes of observation."""
    scenario = YAML(typ="safe").load(bundled_dir() / f"{name}.yaml")
    for fault in scenario["faults"]:
        fault["duration"] = LONGER_FAULTS.get(name, SHORT_FAULT)
        if fault["on"].get("which") == "each":
            fault["after"] = SHORT_FAULT
    return json.dumps(scenario | {"steady": {"for": "3s"}})


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_shipped_scenario_reaches_a_verdict_and_the_cluster_recovers(
    make_lab: Callable[[Sequence[str]], Lab], lab_user: LabUser, scenario: str
) -> None:
    lab = make_lab(THREE_SERVERS if scenario in THREE_SERVER_SCENARIOS else REFERENCE)
    driller = DrillRunner(lab, lab_user)
    driller.write_scenario(scenario, shortened(scenario))
    driller.wait_until_healthy()

    verdict = driller.run_until_valid(scenario)

    assert not verdict["harmed"], verdict["reasons"]
    driller.wait_until_healthy()
