"""End-to-end drills on the shared lab. ``tests/unit/availability/drill/judge/`` has each kind of verdict."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from drkit_lab.short_scenarios import shorten_scenario
from tests.support.lab.cluster_queries import cluster_status, list_objects
from tests.support.lab.drill_runner import EXCEEDED, PASSED, WRITES_LOST, DrillRunner, Lab
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser, kubectl
from tests.support.site import CommandResult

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


@pytest.mark.usefixtures("operator_stand_in")
def test_killed_primary_is_replaced_without_losing_writes(runner: DrillRunner) -> None:
    before = find_primary(runner)
    shorten_scenario(Path(runner.lab["config"]), "primary-pod-killed", 35)

    status, verdict = runner.run("primary-pod-killed")

    assert status in {PASSED, EXCEEDED}, verdict["reasons"]
    promoted = [event["subject"] for event in verdict["milestones"] if event["kind"] == "promoted"]
    assert promoted
    assert before not in promoted[0]
    assert next(event["after"] for event in verdict["milestones"] if event["kind"] == "promoted") > 14
    assert "spec.primaryLease" in verdict["cause"]
    (ledger,) = verdict["ledgers"]
    assert ledger["acknowledged"] > 0
    assert not ledger["lost"]
    assert not ledger["two_primaries"]
    for entry in verdict["series"]:
        if entry["window"] is not None:
            assert (entry["longest"] > entry["window"]) == (entry["beyond"] > 0)
    assert any(entry["failed"] for entry in verdict["series"])
    assert "stand-in" in " ".join(verdict["notes"])
    for path in verdict["files"].values():
        assert Path(path).stat().st_size
    # The verdict is reproducible from the record.
    report = runner.run_command("list", "--record", verdict["files"]["record"]).json()
    assert {key: report[key] for key in ("outcome", "reasons", "series")} == {
        key: verdict[key] for key in ("outcome", "reasons", "series")
    }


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


@pytest.mark.parametrize("scenario", FAULT_SECONDS)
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


@pytest.mark.usefixtures("asynchronous")
def test_writes_acknowledged_by_an_isolated_primary_count_as_lost(runner: DrillRunner) -> None:
    runner.write_scenario(
        "split",
        """
title: The primary's node is isolated from its peers, with clients on that node
steady: {for: 5s}
probes:
  - {kind: sql-write, name: local, through: service, via: affected, window: 600s}
faults:
  - {fault: isolate, on: {node: worker-with-primary}, duration: 75s}
invariants: [no acknowledged write lost]
settle: 5m
""",
    )

    status, verdict = runner.run("split")

    assert status == WRITES_LOST, verdict["reasons"]
    (ledger,) = verdict["ledgers"]
    assert ledger["lost"]
    assert str(len(ledger["lost"])) in verdict["reasons"][0]
