"""Read the status and run a job from a machine outside the cluster.

When the Helm chart runs the jobs, their history is inside the cluster. So these functions ask the Deployment's pod.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from datetime import UTC, datetime
from http import HTTPStatus
from typing import TypeVar

from drkit.cluster.kube import fields
from drkit.common.errors import DrkitError, KubeRefused, PreflightFailed, SourceFailed
from drkit.common.process import tail
from drkit.common.progress import Reporter
from drkit.common.values import Value, from_document, to_document
from drkit.common.waiting import NotReady, wait_for
from drkit.config.in_pod import UPDATE_HINT
from drkit.config.model import Config
from drkit.restore.engine.rehearsal_record import RehearsalRecord
from drkit.restore.rehearsal.proof import read_results
from drkit.service.command_output import CommandOutput
from drkit.service.in_cluster.chart_release import ChartRelease
from drkit.service.schedule.job_records import FinishedRun
from drkit.service.schedule.overview import JobOverview, ScheduleOverview
from drkit.service.status.facts import PointFacts
from drkit.service.status.model import ClusterStatus

T = TypeVar("T")

_JOB_POLL_SECONDS = 2.0
_RESULT_POLL_SECONDS = 15.0


class StatusReply(Value):
    """The status with its recovery points, which the JSON of ``ClusterStatus`` leaves out."""

    status: ClusterStatus
    points: tuple[PointFacts, ...]


def read_remote_status(release: ChartRelease) -> ClusterStatus:
    """Return the status that drkit in the cluster determines now.

    Raises:
        DrkitError: the pod cannot be reached, reports an error, or gives an unreadable answer.
    """
    reply = _query(release, ["kubernetes", "status"], StatusReply)
    return reply.status.replace(recovery_points=reply.points)


def share_rehearsal(config: Config, reporter: Reporter, *, known: RehearsalRecord | None = None) -> bool:
    """Add this machine's newest rehearsal to the history in the cluster, if the chart runs the jobs.

    A failure is only a warning, because ``drkit status`` tries again.

    Args:
        known: the newest one in the cluster. An older one is not sent.

    Returns:
        Whether the cluster has received a record.
    """
    if not config.is_remote_control:
        return False

    results = read_results(config.cluster.name, datetime.now(UTC))
    if not results or (known and known.started >= results[0].started):
        return False

    document = json.dumps(to_document(results[0])).encode()
    try:
        _query(ChartRelease.of(config), ["kubernetes", "add-rehearsal"], CommandOutput, stdin=document)
    except DrkitError as error:
        reporter.warn(f"drkit in the cluster does not know of the last rebuild yet: {error.message}")
        return False

    return True


def find_remote_job(release: ChartRelease, name: str) -> JobOverview | None:
    """Return the state of a job in the cluster, or None if it is not scheduled there.

    Raises:
        DrkitError: the pod cannot be reached, reports an error, or gives an unreadable answer.
    """
    overview = _query(release, ["setup", "schedule", "show"], ScheduleOverview)
    return next((job for job in overview.jobs if job.job == name), None)


def run_cronjob(release: ChartRelease, job: JobOverview, reporter: Reporter) -> FinishedRun:
    """Start a job's CronJob now, and wait for the result. An interrupt leaves the Kubernetes Job running.

    Args:
        job: the state from ``find_remote_job``. The new result is recognized because it differs from ``job.last``.

    Raises:
        PreflightFailed: the pod cannot start, or has ended without a result.
    """
    name = release.start_job(job.job)
    reporter.note(f"started in the cluster; to follow it: {_logs_command(release, name)}")

    with reporter.task(job.job):
        wait_for(
            f"Job {name}",
            lambda: _require_ended(release, job.job, name),
            seconds=math.inf,
            interval=_JOB_POLL_SECONDS,
        )

        # The result usually exists now. But drills that affect drkit's own node continue in a pod on another node,
        # after their Kubernetes Job has ended.
        return wait_for(
            f"Job {name}",
            lambda: _require_new_result(release, job, name),
            seconds=job.limit_seconds or math.inf,
            interval=_RESULT_POLL_SECONDS,
        )


def _require_ended(release: ChartRelease, component: str, name: str) -> None:
    """Raise ``NotReady`` until the Kubernetes Job ``name`` has ended, with or without success."""
    try:
        document = release.api.get(release.path("jobs", name))
        pods = release.pods(component)
    except SourceFailed as error:  # the API server is unreachable, or refuses the request
        was_deleted = isinstance(error, KubeRefused) and error.status == HTTPStatus.NOT_FOUND
        if was_deleted:
            raise
        raise NotReady(error.message) from error  # the job may be a drill that takes the API server down

    for pod in pods:
        release.require_startable(pod)

    has_ended = fields.has_condition(document, "Complete") or fields.has_condition(document, "Failed")
    if not has_ended:
        raise NotReady


def _require_new_result(release: ChartRelease, before: JobOverview, name: str) -> FinishedRun:
    """Return the result of the run that the Kubernetes Job ``name`` began. Raise ``NotReady`` while it continues."""
    try:
        current = find_remote_job(release, before.job)
    except (SourceFailed, PreflightFailed) as error:
        # A drill may have taken down the API server (SourceFailed), or the Deployment's pod (PreflightFailed).
        raise NotReady(error.message) from error

    if current is not None:
        if current.last is not None and current.last != before.last:
            return current.last
        if current.running_since is not None:
            raise NotReady("it continues on another node")

    raise PreflightFailed(f"Job {name} has ended without a result", _logs_command(release, name))


def _logs_command(release: ChartRelease, name: str) -> str:
    return f"kubectl -n {release.namespace} logs -f job/{name}"


def _query(release: ChartRelease, arguments: Sequence[str], model: type[T], *, stdin: bytes = b"") -> T:
    """Run a drkit command in the Deployment's pod, and return its JSON output as an instance of ``model``."""
    result = release.run([*arguments, "--json"], stdin=stdin)

    try:
        document = json.loads(result.stdout)
        if error := from_document(CommandOutput, document).error:
            raise DrkitError(f"in the cluster: {error.message}", error.hint)
        return from_document(model, document)
    except ValueError as cause:  # the output is no JSON, or does not fit the model
        reason = "it has another version than this one" if result.status == 0 else tail(result.stderr)
        raise DrkitError(f"cannot read the answer of drkit in the cluster: {reason}", UPDATE_HINT) from cause
