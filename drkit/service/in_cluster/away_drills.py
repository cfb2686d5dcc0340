"""Drills that affect drkit's own node run in a pod on another node.

The pod of the job ``drills`` runs all other drills first. It then starts the second pod, reserves the job's resources
and exits, because its node may lose power. The second pod has no access to the state directory. It gets the baseline
as an argument, and sends its records to the Deployment's pod when that is back. Only then is the job finished.
"""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path

from drkit.common import process, state
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.values import Timestamp, Value, to_document
from drkit.common.waiting import NotReady, wait_for
from drkit.config.model import Config
from drkit.drill import history
from drkit.drill.report.suite import SuiteResult
from drkit.service.command_output import CommandOutput, summarize_run
from drkit.service.in_cluster.chart_release import AWAY_DRILLS, ChartRelease
from drkit.service.monitor.job_events import DRILLS, JobOutcome
from drkit.service.schedule.job_queue import JobQueue
from drkit.service.schedule.job_records import FinishedRun
from drkit.service.schedule.job_runner import JobRunner, SchedulerContext
from drkit.service.schedule.jobs import ScheduledJob, find_job, require_job
from drkit.service.schedule.run_jobs import run_until_signal
from drkit.vault.points.archive_names import slug

_START_WITHIN = timedelta(minutes=5)
"""Backups wait for the second pod, so one that has not started by then runs no drill."""
_REPORT_SECONDS = 1800.0
_REPORT_INTERVAL = 5.0


class DrillHandover(Value):
    """The scenarios for the second pod, the result so far, and the cluster's files of ``history.drills_dir``."""

    scenarios: tuple[str, ...]
    result: FinishedRun
    files: dict[str, str]
    start_by: Timestamp


class DrillReturn(Value):
    """The result of each pod, and the suite and the files of the second. It has no suite if it failed early."""

    first: FinishedRun
    second: FinishedRun
    suite: SuiteResult | None
    files: dict[str, str]


def hand_over_drills(config: Config, job: ScheduledJob, queue: JobQueue, result: FinishedRun) -> FinishedRun | None:
    """Start the second pod if the suite has left scenarios for it; see ``SchedulerContext.hand_over``."""
    suite = history.newest_suite(since=result.started)
    scenarios = tuple(dict.fromkeys(entry.moved for entry in suite.not_run if entry.moved)) if suite else ()
    if not scenarios or result.outcome is JobOutcome.INTERRUPTED:
        return result
    files = _read_files(f"{slug(config.cluster.name)}.*.json")
    now = SystemClock().now()
    handover = DrillHandover(scenarios=scenarios, result=result, files=files, start_by=now + _START_WITHIN)
    try:
        # Kubernetes would expand $(NAME), and turns $$ into $.
        ChartRelease.of(config).start_job(AWAY_DRILLS, [json.dumps(to_document(handover)).replace("$", "$$")])
    except DrkitError as error:
        summary = f"{result.summary}; {', '.join(scenarios)} not run: {error.message}"
        return result.replace(outcome=JobOutcome.FAILED, exit_code=error.exit_code, summary=summary)
    queue.reserve(job, now)
    return None


def run_away_drills(config: Config, file: Path, handover: DrillHandover, context: SchedulerContext) -> FinishedRun:
    """Run the scenarios in the second pod, and send the result to the Deployment's pod.

    Raises:
        PreflightFailed: this pod has started too late, or the Deployment's pod has not come back.
    """
    if context.clock.now() > handover.start_by:
        raise PreflightFailed("this pod has started too late, and other jobs may be running again")
    _write_files(handover.files)
    job = require_job(config, file, DRILLS)
    runner = JobRunner(replace(job, arguments=(*job.arguments, *handover.scenarios)), replace(context, listeners=()))
    result = run_until_signal(runner, 0)
    files = {name: text for name, text in _read_files("**/*").items() if not name.endswith(history.SUITE_SUFFIX)}
    returned = DrillReturn(
        first=handover.result, second=result, suite=history.newest_suite(since=result.started), files=files
    )
    release = ChartRelease.of(config)
    message = json.dumps(to_document(returned)).encode()

    def send() -> None:
        try:
            answer = release.run(["kubernetes", "finish-drills"], stdin=message)
        except DrkitError as error:
            raise NotReady(error.message) from error
        if answer.status:
            raise NotReady(process.tail(answer.stderr))

    seconds = 0 if result.outcome is JobOutcome.INTERRUPTED else _REPORT_SECONDS
    wait_for("drkit to take the verdicts", send, seconds=seconds, interval=_REPORT_INTERVAL, error=PreflightFailed)
    return result


def finish_drills(config: Config, file: Path, returned: DrillReturn, context: SchedulerContext) -> None:
    """Add the second pod's files to the history, and finish the job. A repeated call reports nothing twice."""
    _write_files(returned.files)
    if context.queue.read_reservation() and (job := find_job(config, file, DRILLS)):
        JobRunner(job, context).finish(_combine(returned))
    context.queue.release()


def _combine(returned: DrillReturn) -> FinishedRun:
    """Judge the drills of both pods as one suite."""
    first = returned.first
    second = returned.second
    result = second.replace(due=first.due, started=first.started, seconds=first.seconds + second.seconds)
    earlier = history.newest_suite(since=first.started)
    later = returned.suite
    if not (earlier and later):
        return result.replace(summary=f"{first.summary}; on another node: {second.summary}")
    not_run = (*(entry for entry in earlier.not_run if not entry.moved), *later.not_run)
    suite = history.store_suite(
        later.replace(verdicts=earlier.verdicts + later.verdicts, not_run=not_run), second.ended
    )
    return result.replace(
        outcome=JobOutcome.FAILED if suite.exit_code else JobOutcome.DONE,
        exit_code=suite.exit_code,
        summary=summarize_run(CommandOutput(summary=suite.summary), suite.exit_code),
    )


def release_if_abandoned(release: ChartRelease, queue: JobQueue, now: datetime) -> None:
    """End the reservation if the second pod has died or never started. The job then counts as crashed."""
    reservation = queue.read_reservation()
    if not (reservation and reservation.since):
        return
    may_start = now <= reservation.since + _START_WITHIN
    if not (may_start or any(pod.phase == "Running" for pod in release.pods(AWAY_DRILLS))):
        queue.release()


def _read_files(pattern: str) -> dict[str, str]:
    directory = history.drills_dir()
    files = filter(Path.is_file, directory.glob(pattern))
    return {str(path.relative_to(directory)): path.read_text(encoding="utf-8") for path in files}


def _write_files(files: dict[str, str]) -> None:
    for name, text in files.items():
        state.write_durably(history.drills_dir() / name, text)
