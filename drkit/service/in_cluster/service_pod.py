"""What the pod of the Deployment runs: the WAL archiver, the short jobs, notifications and metrics.

Kubernetes starts the other jobs. This pod reports their results, and those of them that die or never start.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NoReturn

from drkit.common import process
from drkit.common.config.model import Config
from drkit.common.errors import DrkitError
from drkit.common.progress import JsonReporter, Log, LogLevel
from drkit.service.in_cluster.away_drills import release_if_abandoned
from drkit.service.in_cluster.chart_release import ChartRelease
from drkit.service.in_cluster.cronjob_pod import wait_for_adoption
from drkit.service.in_cluster.event_spool import EventSpool, StartedJob
from drkit.service.in_cluster.metrics_endpoint import serve_cached_metrics
from drkit.service.monitor.deliveries import assess_deliveries
from drkit.service.monitor.notifier import Notifier
from drkit.service.schedule.archiver_process import supervise_wal_archiver
from drkit.service.schedule.daemon import Daemon
from drkit.service.schedule.job_runner import JobRunner, SchedulerContext
from drkit.service.schedule.jobs import configured_jobs
from drkit.service.schedule.run_jobs import create_context
from drkit.sources.kinds import release_unused

_TICK_SECONDS = 2.0
_TICKS_PER_SUPERVISION = 15


def run_service_pod(file: Path, log: Log) -> None:
    """Work until a signal arrives. The pod is replaced when its configuration or its Secrets change."""
    try:
        config = wait_for_adoption(file, log)
        context, jobs = create_context(config, file, log), configured_jobs(config, file)
        with ExitStack() as stack:
            stack.enter_context(Daemon([job for job in jobs if not job.is_cronjob], context).running())
            if config.wal_databases:
                stack.enter_context(supervise_wal_archiver(file, log))
            _test_notifications(config, context)
            stack.enter_context(serve_cached_metrics(file, context.stopping, log))  # this makes the pod ready
            release_unused(config, JsonReporter(log))
            _watch_cronjobs(config, [JobRunner(job, context) for job in jobs if job.is_cronjob], context)
    except KeyboardInterrupt:
        process.clear_interrupt()
        log.emit(LogLevel.INFO, "stopped")


def _test_notifications(config: Config, context: SchedulerContext) -> None:
    """Send a test message, unless one has left the cluster before. The user's machine has other routes."""
    if config.notify.urls and any(assess_deliveries(config, context.clock.now())):
        with _logging_errors(context.log):
            Notifier(config, context.clock, JsonReporter(context.log)).send_test()


def _watch_cronjobs(config: Config, runners: Sequence[JobRunner], context: SchedulerContext) -> NoReturn:
    release, spool = ChartRelease.of(config), EventSpool(config.cluster.name)
    ticks = itertools.cycle(range(_TICKS_PER_SUPERVISION))
    while True:
        with _logging_errors(context.log):
            for event in spool.take():
                if isinstance(event, StartedJob):
                    context.report_start(event.job, event.kind)
                else:
                    context.report(event)
            if next(ticks) == 0:
                for runner in runners:
                    runner.supervise()
                release_if_abandoned(release, context.queue, context.clock.now())
        process.pause(_TICK_SECONDS)


@contextmanager
def _logging_errors(log: Log) -> Iterator[None]:
    """Keep the pod alive, because a restart would also interrupt WAL archiving."""
    try:
        yield
    except (DrkitError, OSError) as error:
        log.emit(LogLevel.WARNING, str(error))
