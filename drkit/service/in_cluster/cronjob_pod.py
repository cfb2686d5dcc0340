"""What the pod of a CronJob runs: one job, recorded in the state directory that all pods on its node share."""

from __future__ import annotations

import math
import threading
from dataclasses import replace
from functools import partial
from pathlib import Path

from drkit.cluster.kube.restore_record import query_restore_id
from drkit.common.clock import SystemClock
from drkit.common.errors import SourceFailed
from drkit.common.progress import Log, LogLevel
from drkit.common.waiting import poll
from drkit.config.in_pod import read_pod_setup
from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.service.in_cluster.away_drills import hand_over_drills
from drkit.service.in_cluster.chart_release import ChartRelease
from drkit.service.in_cluster.event_spool import EventSpool
from drkit.service.monitor.job_events import COPY, DRILLS, PRUNE, VERIFY, VERIFY_DEEP
from drkit.service.schedule.job_queue import JobQueue
from drkit.service.schedule.job_records import FinishedRun, JobStore, read_scheduler_facts
from drkit.service.schedule.job_runner import JobRunner, SchedulerContext
from drkit.service.schedule.jobs import require_job
from drkit.service.schedule.run_jobs import run_until_signal

_RETRY_SECONDS = 3 * 3600.0
"""How long a pod retries an unreachable vault."""
_ADOPTION_POLL_SECONDS = 5.0
_WITHOUT_API = (COPY, VERIFY, VERIFY_DEEP, PRUNE)


def run_cronjob_pod(file: Path, name: str, log: Log) -> FinishedRun:
    """Run a job when the jobs before it have released its resources."""
    config = load_config(file)
    if require_job(config, file, name).kind in _WITHOUT_API:
        _wait_for_service(config, log)
    else:
        config = wait_for_adoption(file, log)
    job = require_job(config, file, name)
    context = spooling_context(config, log)
    if job.kind == DRILLS:
        context = replace(context, hand_over=partial(hand_over_drills, config, job, context.queue))
    return run_until_signal(JobRunner(job, context), _RETRY_SECONDS)


def spooling_context(config: Config, log: Log) -> SchedulerContext:
    """Return a context that leaves notifications and metrics to the Deployment."""
    cluster = config.cluster.name
    spool = EventSpool(config.cluster.name)
    store = JobStore(cluster, log)
    queue = JobQueue(cluster)
    return SchedulerContext(
        cluster, store, queue, SystemClock(), log, threading.Event(), [spool.add], start_listeners=[spool.add_start]
    )


def _wait_for_service(config: Config, log: Log) -> None:
    """Wait for the adoption without a token: the Deployment's scheduler starts only after it."""
    if not read_scheduler_facts(config).running:
        log.emit(LogLevel.WARNING, "waiting for the pod of the Deployment")
        poll(lambda: read_scheduler_facts(config).running, seconds=math.inf, interval=_ADOPTION_POLL_SECONDS)


def wait_for_adoption(file: Path, log: Log) -> Config:
    """Return the configuration once the Secrets are those of this cluster.

    A restore brings the pods back with the Secrets of the old cluster. The copy may be a rehearsal, or may never go
    into production, so it must not write to the vaults until the user adopts it.
    """
    api = ChartRelease.of(load_config(file)).api
    reported = set[str]()

    def is_adopted() -> bool:
        try:
            restore = query_restore_id(api)
        except SourceFailed as error:
            reason = f"waiting for the cluster's API: {error.message}"
        else:
            if restore == read_pod_setup(file).restore:
                return True
            reason = f"restore {restore} has built this cluster: waiting for drkit adopt"
        if reason not in reported:
            reported.add(reason)
            log.emit(LogLevel.WARNING, reason)
        return False

    poll(is_adopted, seconds=math.inf, interval=_ADOPTION_POLL_SECONDS)
    return load_config(file)
