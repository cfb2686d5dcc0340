"""Baselines, and what a verdict says about a regression."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from drkit.availability.drill import history, record
from drkit.availability.drill.baseline import AcceptedOutages, DrillBaseline, GoalPolicy, accept_baseline, with_windows
from drkit.availability.drill.faults.stall_node import STALL_SCRIPT
from drkit.availability.drill.judge.run import judge_record
from drkit.availability.drill.report.verdict_text import render_verdict_summary
from drkit.availability.drill.resolved_scenario import NO_FAILOVER, REDUNDANT, SINGLE_POD, SINGLE_POD_LOST
from drkit.availability.drill.verdict import Verdict
from drkit.common.errors import UsageError
from drkit.config.loader import parse_config
from tests.support.drill.record_builder import WORKER, RecordBuilder
from tests.support.waiting import until

CONFIG = "cluster: {name: docfast}\nvaults: {cluster: {url: a, passphrase: {env: A}}}\n"


@pytest.fixture(autouse=True)
def own_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def night(seconds: float, policy: GoalPolicy = GoalPolicy.NEVER, database: str = "") -> Verdict:
    """Judge and store a drill in which a lost node is noticed after this time."""
    builder = RecordBuilder(duration=120).expecting("rescheduled")
    builder.probe("page", "http", outages=[(0, seconds)]).probe("write", "sql-write", every=2)
    builder.event(seconds - 1, record.NODE_NOT_READY, WORKER)
    begin, *entries = builder.event(seconds, record.ENDPOINT_REMOVED, "docfast/docfast", node=WORKER).entries()
    assert isinstance(begin, record.BeginEntry)
    config = parse_config(Path("drkit.yaml"), CONFIG, Path.absolute)
    drill = with_windows(begin.drill.replace(database=database), begin.paths, config, policy)
    run = f"20261122T{len(list(history.drills_dir().iterdir())):06}Z-worker-down"
    verdict = judge_record([replace(begin, drill=drill, run=run), *entries])
    history.verdict_file(history.drills_dir() / f"{run}.verdict.json").write(verdict)
    return verdict


def test_nights_pass_until_the_outage_doubles() -> None:
    assert [night(seconds).exit_code for seconds in (49, 58)] == [0, 0]
    assert render_verdict_summary(night(52))[-1].endswith("drkit drill baseline")
    assert night(50, GoalPolicy.WITHOUT_BASELINE).exit_code == 20
    accept_baseline("docfast", [], 5)
    assert [night(65, policy).exit_code for policy in GoalPolicy] == [20, 0, 0]
    assert render_verdict_summary(night(100)) == [
        "exceeded: worker-down",
        "pages:  down for 100.0 s (allowed 73 s, goal 15 s)",
        "writes: no outage (allowed 5 s, goal 15 s); none of 76 acknowledged writes lost",
        "cause:  detection, 99.0 s; set node-monitor-grace-period=5s: drkit drill harden --failover 15s",
    ]


def test_each_database_has_its_own_baseline_and_none_hides_another() -> None:
    night(10, database="a/db")
    night(50, database="b/db")
    accept_baseline("docfast", ["worker-down"], 5)
    assert [night(50, database=name).exit_code for name in ("a/db", "b/db")] == [20, 0]
    assert history.newest_verdicts()["worker-down"].outcome == "exceeded"


@pytest.mark.parametrize(
    "change", [{"outcome": "lost"}, {"outcome": "invalid"}, {"harmed": True}, {"cluster": "other"}]
)
def test_bad_run_is_not_accepted(change: dict[str, object]) -> None:
    verdict = night(10)
    history.verdict_file(history.drills_dir() / f"{verdict.run}.verdict.json").write(verdict.replace(**change))
    with pytest.raises(UsageError, match="can be accepted"):
        accept_baseline("docfast", [], 5)


@pytest.mark.parametrize(("accepted", "window"), [(SINGLE_POD, None), (REDUNDANT, 15)])
def test_losing_the_only_pod_is_a_regression_if_there_were_two(accepted: str, window: float | None) -> None:
    outages = AcceptedOutages(drill="drill", probe="page", redundancy=accepted, goal=15, seconds=(10,))
    assert DrillBaseline(outages=(outages,)).window("drill", "page", SINGLE_POD_LOST) == window


def test_wait_for_the_lease_is_a_part_of_its_own() -> None:
    builder = RecordBuilder().promotion(started=2, finished=19.5).probe("write", "sql-write", outages=[(0, 20)])
    builder.event(61, record.LEASE_ACQUIRED, "postgres/main-db", stamp="2026-11-22T02:45:30.200Z", within="73")
    assert judge_record(builder.entries()).cause.startswith(
        "wait for the primary's Lease, 16.2 s; set spec.primaryLease"
    )


@pytest.mark.parametrize(("node", "cause"), [(WORKER, "return of the node, 20.0 s"), ("another", "not explained")])
def test_second_outage_is_traced_to_an_endpoint_on_the_returned_node(node: str, cause: str) -> None:
    builder = RecordBuilder(after=60).probe("write", "sql-write", outages=[(58, 20)])
    builder.event(57.5, record.ENDPOINT_ADDED, "postgres/main-db-pooler", node=node)
    assert judge_record(builder.entries()).cause.startswith(cause)


@pytest.mark.parametrize(
    ("kind", "status"), [(record.POD_READY, 0), (record.POD_DELETED, 20), (record.FAILING_OVER, 20)]
)
def test_reaction_to_a_stall_fails_the_drill(kind: str, status: int) -> None:
    builder = RecordBuilder().probe("page", "http").requiring(NO_FAILOVER).event(4, kind, "a/b", node=WORKER)
    assert judge_record(builder.entries()).exit_code == status


@pytest.mark.parametrize("seconds", ["1", "20"], ids=["to its end", "interrupted"])
def test_stalled_process_always_continues(tmp_path: Path, seconds: str) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as victim:
        (tmp_path / "processes").write_text(f"4194305\n{victim.pid}\n")
        with subprocess.Popen(["sh", "-c", STALL_SCRIPT, "sh", seconds], cwd=tmp_path) as stall:
            until(lambda: "State:\tT" in Path(f"/proc/{victim.pid}/status").read_text(), every=0.01)
            if seconds == "20":
                stall.terminate()
        assert stall.returncode == (seconds == "20")
        assert victim.communicate(b"alive", timeout=10)[0] == b"alive"
