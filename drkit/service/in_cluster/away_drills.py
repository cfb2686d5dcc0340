"""Drills that affect drkit's own node run in a pod on another node.

With the Helm chart, CronJobs start the long jobs, and the pod of a Deployment runs all the time and reports on them.
These pods share a state directory on one node, and a drill may cut the power of that node. So the job ``drills`` can
have two pods:

1. The *first pod* runs all other drills. It then starts the second pod, reserves the job's resources in the queue, and
   exits (``hand_over_drills``). This *reservation* keeps other jobs, such as backups, waiting.
2. The *second pod* runs the remaining drills on another node (``run_away_drills``). It has no access to the state
   directory, so it gets the baseline (the outages that the user has accepted) as an argument. It sends its records to
   the Deployment's pod when that is back.
3. The Deployment's pod stores the records (``finish_drills``). Only then is the job finished.

If the second pod dies or never starts, ``release_if_abandoned`` ends the reservation.
"""

from __future__ import annotations

import json
import logging
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path

from drkit.availability.drill import history
from drkit.availability.drill.report.suite import SuiteResult
from drkit.common import process, state
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.values import Timestamp, Value, to_document
from drkit.common.waiting import NotReady, wait_for
from drkit.config.model import Config
from drkit.service.command_output import CommandOutput, summarize_run
from drkit.service.in_cluster.chart_release import AWAY_DRILLS, ChartRelease
from drkit.service.monitor.job_events import DRILLS, JobOutcome
from drkit.service.schedule.job_queue import JobQueue
from drkit.service.schedule.job_records import FinishedRun
from drkit.service.schedule.job_runner import JobRunner, SchedulerContext
from drkit.service.schedule.jobs import ScheduledJob, find_job, require_job
from drkit.service.schedule.run_jobs import run_until_signal
from drkit.vault.points.archive_names import slug

_log = logging.getLogger(__name__)

_START_WITHIN = timedelta(minutes=5)
"""How long other jobs, such as backups, wait for the second pod to start. If it starts later, it runs no drill."""
_SEND_SECONDS = 1800.0
"""How long the second pod keeps trying to reach the Deployment's pod."""
_SEND_INTERVAL_SECONDS = 5.0


class DrillHandover(Value):
    """What the first pod passes to the second."""

    scenarios: tuple[str, ...]
    """The names of the scenarios that remain to be run."""
    result: FinishedRun
    """The result of the first pod."""
    files: dict[str, str]
    """The text of the cluster's files in ``history.drills_dir``, such as its baseline, by their names."""
    start_by: Timestamp


class DrillReturn(Value):
    """What the second pod sends to the Deployment's pod. ``first`` and ``second`` are the results of the two pods."""

    first: FinishedRun
    second: FinishedRun
    suite: SuiteResult | None
    """The verdicts of the second pod; None if it failed early."""
    files: dict[str, str]
    """The text of the second pod's files, by their paths in ``history.drills_dir``."""


def hand_over_drills(config: Config, job: ScheduledJob, queue: JobQueue, result: FinishedRun) -> FinishedRun | None:
    """Start the second pod if the suite has left scenarios for it.

    Returns:
        The job's final result, or None if the job continues in the second pod.
    """
    scenarios = _remaining_scenarios(result)
    if not scenarios or result.outcome is JobOutcome.INTERRUPTED:
        return result

    files = _read_files(f"{slug(config.cluster.name)}.*.json")
    now = SystemClock().now()
    handover = DrillHandover(scenarios=scenarios, result=result, files=files, start_by=now + _START_WITHIN)

    # Kubernetes expands $(NAME) in a container's arguments, and turns $$ into $.
    argument = json.dumps(to_document(handover)).replace("$", "$$")

    _log.info("moving %s to a pod on another node: this pod's node would be affected", ", ".join(scenarios))
    try:
        ChartRelease.of(config).start_job(AWAY_DRILLS, [argument])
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
    remaining_job = replace(job, arguments=(*job.arguments, *handover.scenarios))
    silent_context = replace(context, listeners=())  # the Deployment's pod reports the result of both pods
    result = run_until_signal(JobRunner(remaining_job, silent_context), retry_seconds=0)

    # The suite is not sent as a file, because it has to be combined with that of the first pod.
    files = {name: text for name, text in _read_files("**/*").items() if not name.endswith(history.SUITE_SUFFIX)}
    suite = history.newest_suite(since=result.started)
    _send_to_deployment(config, DrillReturn(first=handover.result, second=result, suite=suite, files=files))

    return result


def finish_drills(config: Config, file: Path, returned: DrillReturn, context: SchedulerContext) -> None:
    """Add the second pod's files to the history, and finish the job. A repeated call reports nothing twice."""
    _write_files(returned.files)

    if context.queue.read_reservation() is None:
        _log.info("not reporting the drills of the second pod: the job's reservation has already ended")
    elif job := find_job(config, file, DRILLS):
        JobRunner(job, context).finish(_combine_results(returned))

    context.queue.release()


def release_if_abandoned(release: ChartRelease, queue: JobQueue, now: datetime) -> None:
    """End the reservation if the second pod has died or never started. The job then counts as crashed."""
    reservation = queue.read_reservation()
    if reservation is None or reservation.since is None:
        return

    may_still_start = now <= reservation.since + _START_WITHIN
    if may_still_start:
        return

    is_running = any(pod.phase == "Running" for pod in release.pods(AWAY_DRILLS))
    if not is_running:
        _log.info("ending the reservation of job %s: its pod on another node is not running", reservation.job)
        queue.release()


def _remaining_scenarios(first: FinishedRun) -> tuple[str, ...]:
    """Return the scenarios that the first pod has left to the second, each once."""
    suite = history.newest_suite(since=first.started)
    if suite is None:
        return ()

    names = [skipped.moved for skipped in suite.not_run if skipped.moved]
    return tuple(dict.fromkeys(names))


def _send_to_deployment(config: Config, returned: DrillReturn) -> None:
    """Call ``finish_drills`` in the Deployment's pod, which may still be recovering from the drills."""
    release = ChartRelease.of(config)
    message = json.dumps(to_document(returned)).encode()

    def send() -> None:
        try:
            answer = release.run(["kubernetes", "finish-drills"], stdin=message)
        except DrkitError as error:
            raise NotReady(error.message) from error

        if answer.status != 0:
            raise NotReady(process.tail(answer.stderr))

    # A pod that is being stopped tries only once.
    is_stopping = returned.second.outcome is JobOutcome.INTERRUPTED
    wait_for(
        "drkit to take the verdicts",
        send,
        seconds=0 if is_stopping else _SEND_SECONDS,
        interval=_SEND_INTERVAL_SECONDS,
        error=PreflightFailed,
    )


def _combine_results(returned: DrillReturn) -> FinishedRun:
    """Store the drills of both pods as one suite, and return the job's result according to that suite."""
    first = returned.first
    second = returned.second
    result = second.replace(due=first.due, started=first.started, seconds=first.seconds + second.seconds)

    first_suite = history.newest_suite(since=first.started)
    second_suite = returned.suite
    if first_suite is None or second_suite is None:
        return result.replace(summary=f"{first.summary}; on another node: {second.summary}")

    not_moved = [skipped for skipped in first_suite.not_run if not skipped.moved]
    combined_suite = second_suite.replace(
        verdicts=first_suite.verdicts + second_suite.verdicts,
        not_run=(*not_moved, *second_suite.not_run),
    )
    suite = history.store_suite(combined_suite, second.ended)

    return result.replace(
        outcome=JobOutcome.DONE if suite.exit_code == 0 else JobOutcome.FAILED,
        exit_code=suite.exit_code,
        summary=summarize_run(CommandOutput(summary=suite.summary), suite.exit_code),
    )


def _read_files(pattern: str) -> dict[str, str]:
    directory = history.drills_dir()
    files = [path for path in directory.glob(pattern) if path.is_file()]
    return {str(path.relative_to(directory)): path.read_text(encoding="utf-8") for path in files}


def _write_files(files: dict[str, str]) -> None:
    for name, text in files.items():
        state.write_durably(history.drills_dir() / name, text)
