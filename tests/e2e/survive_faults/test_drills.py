"""End-to-end drills on the shared lab. ``tests/unit/availability/drill/judge/`` has each kind of verdict."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from drkit_lab.short_scenarios import shorten_scenario
from tests.support.draws import draw
from tests.support.lab.cluster_queries import cluster_status, list_objects
from tests.support.lab.drill_runner import DrillRunner, Lab
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser, kubectl, ssh
from tests.support.site import CommandResult
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]


FAULT_SECONDS = {
    "api-unreachable-for-client": 10,
    "backup-while-failing-over": 30,
    "control-plane-down": 10,
    "rolling-reboot": 30,
}
"""Scenarios with a fault, a probe or a task that no other drill has. A promotion takes about 30 s."""


@pytest.fixture
def runner(workload: Lab, lab_user: LabUser) -> Iterator[DrillRunner]:
    """Yield a drill runner, and wait for a healthy cluster before and after the test."""
    runner = DrillRunner(workload, lab_user)
    runner.wait_until_healthy()
    yield runner
    runner.remove_scenarios()
    runner.wait_until_healthy()


def find_primary(runner: DrillRunner) -> str:
    return str(cluster_status(runner.lab, "main-db", "postgres")["currentPrimary"])


@pytest.mark.slow
@pytest.mark.real
def test_worker_with_the_primary_loses_power(runner: DrillRunner) -> None:
    shorten_scenario(Path(runner.lab["config"]), "worker-with-primary-down", 90)
    primaries: list[str] = []

    verdict = runner.run_until_valid(
        "worker-with-primary-down", before_each=lambda: primaries.append(find_primary(runner))
    )

    assert {"promoted", "rescheduled"} <= {event["kind"] for event in verdict["milestones"]}
    assert find_primary(runner) != primaries[-1]
    assert any(entry["longest"] > 1 for entry in verdict["series"]), "a power cut is an outage"
    assert not verdict["harmed"], verdict["reasons"]
    assert len({pod["spec"]["nodeName"] for pod in list_objects(runner.lab, "pods", "docfast", "app=docfast")}) == 2
    (ledger,) = verdict["ledgers"]
    assert ledger["acknowledged"] > 0
    assert not ledger["lost"]
    assert not ledger["two_primaries"]


@pytest.mark.parametrize("scenario", draw(FAULT_SECONDS, 1))
def test_shipped_scenario_reaches_a_verdict_and_the_cluster_recovers(runner: DrillRunner, scenario: str) -> None:
    shorten_scenario(Path(runner.lab["config"]), scenario, FAULT_SECONDS[scenario], steady_seconds=3)

    verdict = runner.run_until_valid(scenario)

    assert not verdict["harmed"], verdict["reasons"]


@pytest.fixture
def asynchronous(operator_stand_in: None, runner: DrillRunner) -> Iterator[None]:
    """Switch the sample workload to asynchronous replication during the test."""
    assert set_synchronous_mode(runner, "false").status == 0
    yield
    runner.wait_until_healthy()
    assert set_synchronous_mode(runner, "true").status == 0


def set_synchronous_mode(runner: DrillRunner, synchronously: str) -> CommandResult:
    primary = find_primary(runner)
    arguments = ["edit-config", "--force", "--set", f"synchronous_mode={synchronously}"]
    patroni = ["patronictl", "-c", "/etc/cnpg-stand-in/patroni.yml", *arguments]
    return kubectl(runner.lab, "exec", "-n", "postgres", primary, "-c", "postgres", "--", *patroni)


@pytest.mark.usefixtures("operator_stand_in")
def test_replica_is_promoted_before_the_primary_has_recorded_it(runner: DrillRunner) -> None:
    """After a drill, a replica is ready some seconds before it is synchronous. The primary fails in that time."""
    primary = find_primary(runner)
    node = kubectl(runner.lab, "get", "pod", "-n", "postgres", primary, "-o", "jsonpath={.spec.nodeName}").out

    # A running Patroni would record the replica again.
    (patroni,) = ssh(runner.lab, node, "pgrep --oldest --full 'bin/[p]atroni'").out.split()
    assert ssh(runner.lab, node, f"kill -STOP {patroni}").status == 0
    assert kubectl(runner.lab, "annotate", "-n", "postgres", "configmap/main-db-sync", "sync_standby-").status == 0

    assert kubectl(runner.lab, "delete", "pod", "-n", "postgres", primary, "--grace-period=1").status == 0

    until(lambda: find_primary(runner) != primary, 120, 1)
