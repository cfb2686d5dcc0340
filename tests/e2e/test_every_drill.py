"""Every scenario that ships, on the sample workload in the lab (``make drills``)."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from drkit.drill.scenario_files import bundled_dir
from tests.support.lab.drill_runner import EXCEEDED, INVALID, PASSED, DrillRunner, Lab
from tests.support.lab.lab_commands import COLD_START_SECONDS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from tests.support.lab.lab_commands import LabUser
    from tests.support.site import CommandResult


pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

REFERENCE = ("--memory", "2", "--disk", "6")
"""The reference topology, with memory and disk limits that a fault can exhaust."""
THREE_SERVERS = ("--servers", "3", "--agents", "1")
THREE_SERVER_SCENARIOS = {"one-server-down", "one-server-unreachable-for-client"}
MAX_ATTEMPTS = 3
"""A drill is invalid if the probes are starved of CPU."""

SCENARIOS = sorted(
    (path.stem for path in bundled_dir().glob("*.yaml")), key=lambda name: (name in THREE_SERVER_SCENARIOS, name)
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

    def run_until_valid(retries: int) -> CommandResult:
        driller.wait_until_healthy()
        result = driller.run_command("run", scenario)
        return run_until_valid(retries - 1) if result.status == INVALID and retries else result

    result = run_until_valid(MAX_ATTEMPTS - 1)
    if "modprobe sch_netem" in " ".join(f"{result.out} {result.err}".split()):
        pytest.skip("containers share the host's kernel, which has no netem")
    assert result.status in {PASSED, EXCEEDED}, f"{result.out}\n{result.err}"
    driller.wait_until_healthy()
