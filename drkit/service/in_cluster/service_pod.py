"""What the pod of the Deployment runs: the WAL archiver, short jobs, notifications, metrics and console requests.

Kubernetes starts the other jobs. This pod reports their results, and those of them that die or never start.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.common.progress import JsonReporter, Log, LogLevel
from drkit.config.model import Config
from drkit.interfaces.continuous_archive import archive_until
from drkit.service.in_cluster.away_drills import release_if_abandoned
from drkit.service.in_cluster.chart_release import ChartRelease
from drkit.service.in_cluster.cronjob_pod import wait_for_adoption
from drkit.service.in_cluster.event_spool import EventSpool, StartedJob
from drkit.service.in_cluster.metrics_endpoint import serve_cached_metrics
from drkit.service.monitor.deliveries import assess_deliveries
from drkit.service.monitor.notifier import Notifier
from drkit.service.schedule.console_supervisor import supervise_console
from drkit.service.schedule.daemon import Daemon
from drkit.service.schedule.job_runner import JobRunner, SchedulerContext
from drkit.service.schedule.jobs import configured_jobs
from drkit.service.schedule.run_jobs import create_context
from drkit.sources.kinds import continuous_archives, release_unused
from drkit.vault.site import open_site

_SUPERVISION_SECONDS = 30.0


def run_service_pod(file: Path, log: Log) -> None:
    """Work until a signal arrives. The pod is replaced when its configuration or its Secrets change.

    Unlike on a host, the archiver has no process of its own, which would take another 60 MB.
    """
    try:
        config = wait_for_adoption(file, log)
        reporter = JsonReporter(log)
        context = create_context(config, file, log)
        jobs = configured_jobs(config, file)
        watcher = _CronJobWatcher(config, [JobRunner(job, context) for job in jobs if job.is_cronjob], context)
        archives = continuous_archives(open_site(file), reporter)
        with (
            Daemon([job for job in jobs if not job.is_cronjob], context).running(),
            supervise_console(config, file, log),
        ):
            _test_notifications(config, context)
            with serve_cached_metrics(file, context.stopping, log):  # this makes the pod ready
                release_unused(config, reporter)
                archive_until(archives, watcher.tick)
    except KeyboardInterrupt:
        process.clear_interrupt()
        log.emit(LogLevel.INFO, "stopped")


def _test_notifications(config: Config, context: SchedulerContext) -> None:
    """Send a test message, unless one has left the cluster before. The user's machine has other routes."""
    if config.notify.urls and any(assess_deliveries(config, context.clock.now())):
        with _logging_errors(context.log):
            Notifier(config, context.clock, JsonReporter(context.log)).send_test()


class _CronJobWatcher:
    def __init__(self, config: Config, runners: Sequence[JobRunner], context: SchedulerContext) -> None:
        self._runners = runners
        self._context = context
        self._release = ChartRelease.of(config)
        self._spool = EventSpool(config.cluster.name)
        self._next_supervision = 0.0

    def tick(self) -> bool:
        """Report what the CronJobs' pods have done or failed to do. Return False, so that the archiver continues."""
        context = self._context
        with _logging_errors(context.log):
            for event in self._spool.take():
                if isinstance(event, StartedJob):
                    context.report_start(event.job, event.kind)
                else:
                    context.report(event)
            if context.clock.monotonic() >= self._next_supervision:
                self._next_supervision = context.clock.monotonic() + _SUPERVISION_SECONDS
                for runner in self._runners:
                    runner.supervise()
                release_if_abandoned(self._release, context.queue, context.clock.now())
        return False


@contextmanager
def _logging_errors(log: Log) -> Iterator[None]:
    """Keep the pod alive, because a restart would also interrupt WAL archiving."""
    try:
        yield
    except (DrkitError, OSError) as error:
        log.emit(LogLevel.WARNING, str(error))
