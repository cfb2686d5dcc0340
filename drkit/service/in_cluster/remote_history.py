"""The history inside the cluster, as a machine outside uses it: read the status, and run a job now."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from http import HTTPStatus
from typing import TypeVar

from drkit.cluster.kube import fields
from drkit.common.errors import DrkitError, KubeRefused, PreflightFailed, SourceFailed
from drkit.common.process import tail
from drkit.common.progress import Reporter
from drkit.common.values import Value, from_document
from drkit.common.waiting import NotReady, wait_for
from drkit.config.in_pod import UPDATE_HINT
from drkit.service.command_output import CommandOutput
from drkit.service.in_cluster.chart_release import ChartRelease, job_component
from drkit.service.schedule.job_records import FinishedRun
from drkit.service.schedule.overview import JobOverview, ScheduleOverview
from drkit.service.status.facts import PointFacts
from drkit.service.status.model import ClusterStatus

T = TypeVar("T")
_POLL_SECONDS = 2.0
_CONTINUED_POLL_SECONDS = 15.0


class StatusReply(Value):
    """The status, with the part that its JSON leaves out."""

    status: ClusterStatus
    points: tuple[PointFacts, ...]


def read_remote_status(release: ChartRelease) -> ClusterStatus:
    """Return the status that drkit in the cluster determines now; raise ``DrkitError`` if it gives none."""
    reply = _query(release, ["kubernetes", "status"], StatusReply)
    return reply.status.replace(recovery_points=reply.points)


def find_remote_job(release: ChartRelease, name: str) -> JobOverview | None:
    """Return the state of a job that is scheduled in the cluster."""
    jobs = _query(release, ["schedule", "show"], ScheduleOverview).jobs
    return next((job for job in jobs if job.job == name), None)


def run_cronjob(release: ChartRelease, job: JobOverview, reporter: Reporter) -> FinishedRun:
    """Start a job's CronJob now, and wait for the result. An interrupt leaves the Job running.

    Raises:
        PreflightFailed: the pod cannot start, or has ended without a result.
    """
    component = job_component(job.job)
    name = release.start_job(component)
    logs = f"kubectl -n {release.namespace} logs -f job/{name}"
    reporter.note(f"started in the cluster; to follow it: {logs}")

    def require_ended() -> None:
        try:
            document = release.api.get(release.path("jobs", name))
            pods = release.pods(component)
        except SourceFailed as error:
            if isinstance(error, KubeRefused) and error.status == HTTPStatus.NOT_FOUND:
                raise
            raise NotReady(error.message) from error  # the job may be a drill of the control plane
        for pod in pods:
            release.require_startable(pod)
        if not any(fields.has_condition(document, kind) for kind in ("Complete", "Failed")):
            raise NotReady

    def read_result() -> FinishedRun:
        try:
            current = find_remote_job(release, job.job)
        except (SourceFailed, PreflightFailed) as error:  # a drill may continue with the control plane
            raise NotReady(error.message) from error
        if current and current.last and current.last != job.last:
            return current.last
        if current and current.running_since:
            raise NotReady("it continues on another node")
        raise PreflightFailed(f"Job {name} has ended without a result", logs)

    with reporter.task(job.job):
        wait_for(f"Job {name}", require_ended, seconds=math.inf, interval=_POLL_SECONDS)
        limit = job.limit_seconds or math.inf
        return wait_for(f"Job {name}", read_result, seconds=limit, interval=_CONTINUED_POLL_SECONDS)


def _query(release: ChartRelease, arguments: Sequence[str], declared: type[T]) -> T:
    result = release.run([*arguments, "--json"])
    try:
        document = json.loads(result.stdout)
        if error := from_document(CommandOutput, document).error:
            raise DrkitError(f"in the cluster: {error.message}", error.hint)
        return from_document(declared, document)
    except ValueError as cause:
        reason = tail(result.stderr) if result.status else "it has another version than this one"
        raise DrkitError(f"cannot read the answer of drkit in the cluster: {reason}", UPDATE_HINT) from cause
