"""Drills that continue in a pod on another node count as one run of the job."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

from drkit.availability.drill import history
from drkit.availability.drill.report.suite import SKIPPED, SkippedScenario, SuiteResult
from drkit.availability.drill.verdict import Verdict
from drkit.common.errors import PreflightFailed
from drkit.common.values import to_document
from drkit.service.in_cluster import away_drills
from drkit.service.in_cluster.away_drills import DrillHandover, DrillReturn
from drkit.service.in_cluster.chart_release import ChartRelease
from drkit.service.monitor.job_events import JobOutcome
from drkit.service.schedule.job_records import FinishedRun
from drkit.service.schedule.job_runner import JobRunner
from drkit.service.schedule.jobs import require_job
from tests.support.chart import CRONJOBS, JOBS, PODS, Installation, render
from tests.support.clocks import ManualClock
from tests.support.drill import example
from tests.support.kube.api_server import MemoryApi
from tests.support.schedule.scheduler_harness import SchedulerHarness

MOVED = SkippedScenario(scenario="server-down", reason="", state=SKIPPED, moved="server-down")
NOT_ALLOWED = SkippedScenario(scenario="disk-full", reason="not allowed", state=SKIPPED)


@dataclass
class DrillJob:
    """The job ``drills`` on the node with the state directory."""

    machine: Installation
    api: MemoryApi
    harness: SchedulerHarness = field(init=False)

    def __post_init__(self) -> None:
        self.harness = SchedulerHarness(self.machine.directory, ManualClock(datetime.now(UTC).replace(microsecond=0)))
        self.job = require_job(self.machine.config, self.machine.file, "drills")
        self.context = self.harness.shared()

    def run_first_pod(self, verdict: Verdict, *not_run: SkippedScenario) -> FinishedRun:
        suite = SuiteResult(suite="nightly", verdicts=(verdict,), not_run=not_run)
        history.store_suite(suite, self.harness.clock.now())
        hand_over = partial(away_drills.hand_over_drills, self.machine.config, self.job, self.context.queue)
        job = replace(self.job, arguments=("exit", str(suite.exit_code)))
        return JobRunner(job, replace(self.context, hand_over=hand_over)).run_now()

    def handover(self) -> DrillHandover:
        """Return the argument of the second pod, as the kubelet expands it."""
        (job,) = self.api.objects[JOBS.path]
        *command, argument = job["spec"]["template"]["spec"]["containers"][0]["args"]
        assert command == ["kubernetes", "away-drills"]
        return DrillHandover.model_validate_json(re.sub(r"\$(\$)|\$\(\w+\)", r"\1", argument))

    def return_from_second_pod(self, verdict: Verdict | None) -> None:
        suite = SuiteResult(suite="nightly", verdicts=(verdict,)) if verdict else None
        first = self.handover().result
        code = suite.exit_code if suite else 3
        outcome = JobOutcome.FAILED if code else JobOutcome.DONE
        ended = first.ended + timedelta(minutes=9)
        second = first.replace(started=ended, ended=ended, outcome=outcome, exit_code=code, summary="the second")
        returned = DrillReturn(first=first, second=second, suite=suite, files={"runs/away.jsonl": "record"})
        received = DrillReturn.model_validate_json(json.dumps(to_document(returned)))
        away_drills.finish_drills(self.machine.config, self.machine.file, received, self.context)

    @property
    def outcomes(self) -> list[JobOutcome | None]:
        """The outcomes that were reported, once the Deployment has looked at the job."""
        JobRunner(self.job, self.context).supervise()
        return [event.outcome for event in self.harness.events]


@pytest.fixture
def drills(machine: Installation, api: MemoryApi) -> DrillJob:
    cronjob = render(machine.values).of_kind("CronJob")["drills-away"]
    api.add(CRONJOBS, {**cronjob, "metadata": {**cronjob["metadata"], "uid": "1"}})
    return DrillJob(machine, api)


@pytest.mark.parametrize(
    ("first", "second"), [("passed", "passed"), ("lost", "passed"), ("passed", "exceeded"), ("invalid", "passed")]
)
def test_both_pods_are_judged_as_one_suite_and_reported_once(drills: DrillJob, first: str, second: str) -> None:
    verdicts = getattr(example, first)(), getattr(example, second)()
    started = drills.run_first_pod(verdicts[0], MOVED, NOT_ALLOWED).started
    assert (drills.outcomes, drills.context.queue.has("drills")) == ([], True)
    for _ in range(2):  # the answer to the first call may be lost
        drills.return_from_second_pod(verdicts[1])

    expected = SuiteResult(suite="nightly", verdicts=verdicts, not_run=(NOT_ALLOWED,))
    assert history.newest_suite(since=started) == expected
    assert drills.outcomes == [JobOutcome.FAILED if {first, second} & {"lost", "exceeded"} else JobOutcome.DONE]
    assert (drills.harness.events[0].exit_code, drills.harness.events[0].started) == (expected.exit_code, started)
    assert (history.drills_dir() / "runs/away.jsonl").read_text() == "record"
    assert not drills.context.queue.has("drills")


def test_early_failure_of_the_second_pod_fails_the_job(drills: DrillJob) -> None:
    drills.run_first_pod(example.passed(), MOVED)
    drills.return_from_second_pod(None)
    assert drills.outcomes == [JobOutcome.FAILED]
    assert drills.harness.events[0].summary.endswith("on another node: the second")


def test_second_pod_gets_the_baseline_and_must_start_in_time(drills: DrillJob) -> None:
    history.drills_dir().mkdir(parents=True, exist_ok=True)
    for name in ("shop.baseline.json", "other.baseline.json"):
        (history.drills_dir() / name).write_text("$(HOME) $$")
    drills.run_first_pod(example.passed(), MOVED, MOVED)
    handover = drills.handover()
    assert (handover.scenarios, handover.files) == (("server-down",), {"shop.baseline.json": "$(HOME) $$"})
    drills.harness.clock.set(handover.start_by + timedelta(seconds=1))
    with pytest.raises(PreflightFailed, match="too late"):
        away_drills.run_away_drills(drills.machine.config, drills.machine.file, handover, drills.context)


@pytest.mark.parametrize(("entry", "outcome"), [(NOT_ALLOWED, JobOutcome.DONE), (MOVED, JobOutcome.FAILED)])
def test_job_ends_here_if_no_second_pod_starts(drills: DrillJob, entry: SkippedScenario, outcome: JobOutcome) -> None:
    drills.api.fail("/jobs", status=403)
    drills.run_first_pod(example.passed(), entry)
    assert (drills.outcomes, drills.context.queue.has("drills")) == ([outcome], False)


@pytest.mark.parametrize(
    ("minutes", "phase", "outcomes"),
    [
        (4, "Pending", []),
        (60, "Running", []),
        (6, "Pending", [JobOutcome.CRASHED]),
        (6, "Failed", [JobOutcome.CRASHED]),
    ],
)
def test_abandoned_drills_count_as_crashed(
    drills: DrillJob, minutes: int, phase: str, outcomes: list[JobOutcome]
) -> None:
    drills.run_first_pod(example.passed(), MOVED)
    drills.api.add(PODS, {"metadata": {"name": "away", "namespace": "drkit"}, "status": {"phase": phase}})
    now = datetime.now(UTC) + timedelta(minutes=minutes)
    away_drills.release_if_abandoned(ChartRelease.of(drills.machine.config), drills.context.queue, now)
    assert drills.outcomes == outcomes
