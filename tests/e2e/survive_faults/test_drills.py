"""End-to-end drills on the lab cluster, with a test for each kind of verdict."""

from __future__ import annotations

import base64
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from drkit_lab.short_scenarios import shorten_scenario
from tests.support.lab.cluster_queries import cluster_status, list_objects
from tests.support.lab.drill_runner import EXCEEDED, INVALID, PASSED, WRITES_LOST, DrillRunner, Lab
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser, kubectl, ssh
from tests.support.site import CommandResult, finish
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

_NO_OP_NFT = """#!/bin/sh
# Looks and checks as ever; who asks for a table gets the word that it is there.
case "$*" in *list*|*--check*) exec /usr/sbin/nft "$@";; esac
exit 0
"""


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


def probe_series(verdict: dict[str, Any], probe: str, *, session: bool = False) -> dict[str, Any]:
    return next(entry for entry in verdict["series"] if (entry["probe"], entry["session"]) == (probe, session))


@pytest.mark.usefixtures("operator_stand_in")
def test_killed_primary_is_replaced_without_losing_writes(runner: DrillRunner) -> None:
    before = find_primary(runner)
    shorten_scenario(Path(runner.lab["config"]), "primary-pod-killed", 35)

    status, verdict = runner.run("primary-pod-killed")

    assert status in {PASSED, EXCEEDED}, verdict["reasons"]
    promoted = [event["subject"] for event in verdict["recoveries"] if event["kind"] == "promoted"]
    assert promoted
    assert before not in promoted[0]
    assert next(event["after"] for event in verdict["recoveries"] if event["kind"] == "promoted") > 14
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

    assert {"promoted", "rescheduled"} <= {event["kind"] for event in verdict["recoveries"]}
    assert find_primary(runner) != primaries[-1]
    assert any(entry["longest"] > 1 for entry in verdict["series"]), "a power cut is an outage"
    assert not verdict["harmed"], verdict["reasons"]
    assert len({pod["spec"]["nodeName"] for pod in list_objects(runner.lab, "pods", "docfast", "app=docfast")}) == 2
    (ledger,) = verdict["ledgers"]
    assert ledger["acknowledged"] > 0
    assert not ledger["lost"]
    assert not ledger["two_primaries"]


@pytest.fixture
def slow_to_start(runner: DrillRunner) -> Iterator[None]:
    """Delay the readiness of the single-replica application by three seconds."""

    def delay(seconds: int) -> None:
        probe = {"name": "app", "readinessProbe": {"initialDelaySeconds": seconds}}
        patch = {"spec": {"template": {"spec": {"containers": [probe]}}}}
        deployment = ("-n", "docfast-staging", "deployment/docfast-staging")
        assert kubectl(runner.lab, "patch", *deployment, "-p", json.dumps(patch)).status == 0
        assert kubectl(runner.lab, "rollout", "status", *deployment, "--timeout=100s").status == 0

    delay(3)
    yield
    delay(0)


@pytest.mark.usefixtures("slow_to_start")
def test_application_with_a_single_replica_makes_its_suite_exceed(runner: DrillRunner) -> None:
    zone = runner.lab["dns"]["zone"]
    runner.write_scenario(
        "single-replica",
        f"""
title: The only pod of an application is deleted
suite: [evening]
steady: {{for: 5s}}
probes:
  - {{kind: http, name: alone, url: "http://docfast-staging.{zone}/health", window: 0.5, session: false}}
  - {{kind: http, name: replicated, url: "http://docfast.{zone}/health", window: 10s, session: false}}
faults:
  - fault: delete-pod
    on: {{pod: any, namespace: docfast-staging, labels: {{app: docfast-staging}}}}
    options: {{grace: 0}}
    duration: 20s
""",
    )
    for name, nodes in {"harmless": 1, "for-a-large-cluster": 9}.items():
        runner.write_scenario(
            name,
            f"""
title: A worker accepts no new pods
suite: [evening]
steady: {{for: 3s}}
probes: [{{kind: kube-api, window: 60s}}]
faults: [{{fault: cordon, on: {{node: worker, of_at_least: {nodes}}}, duration: 3s}}]
""",
        )

    result = runner.run_command("run", "--suite", "evening")

    suite = result.json()
    assert (suite["outcome"], result.status) == ("exceeded", EXCEEDED), result.err
    assert [entry["scenario"] for entry in suite["not_run"]] == ["for-a-large-cluster"]

    verdicts = {verdict["scenario"]: verdict for verdict in suite["verdicts"]}
    assert verdicts["harmless"]["outcome"] == "passed"
    assert verdicts["single-replica"]["outcome"] == "exceeded"
    assert probe_series(verdicts["single-replica"], "alone")["beyond"] > 0
    assert probe_series(verdicts["single-replica"], "replicated")["beyond"] <= 0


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


def test_stalled_prober_makes_the_drill_invalid(runner: DrillRunner) -> None:
    runner.write_scenario(
        "harmless",
        """
title: The prober stalls for longer than the window
steady: {for: 3s}
probes: [{kind: kube-api, window: 2s, timeout: 10s, session: false}]
faults: [{fault: cordon, on: {node: worker}, duration: 10s}]
""",
    )

    child = runner.start_until_fault("harmless")
    prober = find_process(child.pid, "drkit.availability.drill.probes")
    os.kill(prober, signal.SIGSTOP)
    try:
        # The prober's lag cannot be observed from outside, so wait for a fixed time.
        with pytest.raises(subprocess.TimeoutExpired):
            child.wait(3.0)
    finally:
        os.kill(prober, signal.SIGCONT)

    result = finish(child, COLD_START_SECONDS)
    assert result.status == INVALID, result.out
    assert "late" in " ".join(result.json()["verdicts"][0]["reasons"])


def find_process(parent: int, argument: str) -> int:
    """Return the descendant of ``parent`` whose command line contains ``word``."""
    output = subprocess.run(["ps", "-eo", "pid=,ppid=,args="], capture_output=True, text=True, check=True).stdout
    rows = [line.split(None, 2) for line in output.splitlines()]
    family = {parent}
    for _ in range(4):
        family |= {int(pid) for pid, ppid, _ in rows if int(ppid) in family}
    return next(int(pid) for pid, _, args in rows if int(pid) in family and argument in args and "setpriv" not in args)


def test_fault_without_effect_makes_the_drill_invalid(runner: DrillRunner) -> None:
    zone = runner.lab["dns"]["zone"]
    runner.write_scenario(
        "idle",
        f"""
title: Nothing happens
steady: {{for: 3s}}
probes:
  - {{kind: http, url: "http://docfast.{zone}/health", window: 60s}}
faults:
  - {{fault: isolate, on: {{node: worker, name: agent-1}}, duration: 10s}}
""",
    )

    fake = base64.b64encode(_NO_OP_NFT.encode()).decode()
    nft = "/usr/local/sbin/nft"  # comes before the real one on the PATH
    install = f"echo {fake} | base64 -d >{nft} && chmod 755 {nft}"
    assert ssh(runner.lab, "agent-1", install).status == 0

    try:
        status, verdict = runner.run("idle")
    finally:
        assert ssh(runner.lab, "agent-1", f"rm {nft}").status == 0

    assert status == INVALID
    assert "confirmed" in " ".join(verdict["reasons"])


def test_fault_is_reverted_after_drkit_is_killed(runner: DrillRunner) -> None:
    """The watchdog powers the node on. ``test_sigkill_node_fault.py`` tests the timers on a node."""
    zone = runner.lab["dns"]["zone"]
    runner.write_scenario(
        "killed",
        f"""
title: drkit is killed before the revert
steady: {{for: 3s}}
probes:
  - {{kind: http, url: "http://docfast.{zone}/health", window: 60s}}
faults:
  - {{fault: power-off, on: {{node: worker, name: agent-2}}, duration: 5s}}
""",
    )

    child = runner.start_until_fault("killed")
    child.kill()
    finish(child)

    runner.wait_until_healthy()
    undone = runner.run_command("revert")
    assert undone.status == 0, undone.err
    assert undone.json()["failed"] == []


def test_concurrent_drill_is_refused_and_names_the_lease_holder(runner: DrillRunner) -> None:
    first = runner.start("run", "coredns-gone")
    # The Lease may still name a drill that another test killed.
    until(lambda: f"-{first.pid}-" in lease_holder(runner) or first.poll() is not None, 120.0, every=0.2)
    second = runner.run_command("run", "coredns-gone")
    first.send_signal(signal.SIGINT)
    result = finish(first, COLD_START_SECONDS)
    assert second.status == 16, second.err
    assert "drill run" in second.json()["error"]["message"]
    assert result.status == 130, result.err


def lease_holder(runner: DrillRunner) -> str:
    path = "jsonpath={.spec.holderIdentity}"
    result: CommandResult = kubectl(runner.lab, "get", "lease", "-n", "kube-system", "drkit", "-o", path)
    return result.out.strip() if result.status == 0 else ""
