"""The scheduler as a service: its timers, the WAL archiver that it supervises, and its systemd unit.

APScheduler provides timers and threads; the job records decide what is due. APScheduler 3 needs two workarounds. It
sleeps on the monotonic clock and would wake late after the system clock jumps forward, so it is woken regularly. Its
cron parser counts weekdays from Monday and skips or repeats runs at daylight saving changes, so due times come from
``drkit.service.schedule.jobs``.
"""

from __future__ import annotations

import logging
import os
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from apscheduler.events import EVENT_JOB_ERROR
from apscheduler.executors.pool import ThreadPoolExecutor
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.base import BaseTrigger

from drkit.common import process, shutdown, state
from drkit.common.config.model import Config
from drkit.common.config.secrets import ENVIRONMENT_FILE
from drkit.common.errors import SchedulerLocked
from drkit.common.progress import LOG_FORMAT_VARIABLE, JsonLog, Log, LogLevel
from drkit.service.schedule.job_process import GRACE_SECONDS
from drkit.service.schedule.job_records import lock_name
from drkit.service.schedule.job_runner import JobRunner, SchedulerContext
from drkit.service.schedule.jobs import CronSchedule, ScheduledJob, next_due_time

RESYNC_SECONDS = 15.0
"""The longest time until a change of the system clock is noticed."""
_LOCK_SECONDS = 1.0
"""Longer than a status check holds the lock."""


_ARCHIVER_RESTART_SECONDS = 5.0


_SHUTDOWN_SECONDS = 30.0
"""Extra time for the scheduler to exit after its jobs."""
_ROOT_CAPABILITIES = "CAP_CHOWN CAP_DAC_OVERRIDE CAP_DAC_READ_SEARCH CAP_FOWNER CAP_KILL CAP_SETGID CAP_SETUID"
"""Needed to read all files to back up and to run a scratch PostgreSQL as another user."""
_K3S_DATA = "/var/lib/rancher"


class Daemon:
    """The scheduler of one cluster's jobs."""

    def __init__(self, jobs: Sequence[ScheduledJob], context: SchedulerContext) -> None:
        self._context = context
        self._runners = {job.name: JobRunner(job, context) for job in jobs}
        self._scheduler = BackgroundScheduler(
            timezone=UTC, executors={"default": ThreadPoolExecutor(max(1, len(jobs)))}
        )
        self._scheduler.add_listener(self._log_failure, EVENT_JOB_ERROR)
        # APScheduler warns when it skips a job that is still running, which is intended here.
        logging.getLogger("apscheduler").setLevel(logging.CRITICAL)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the jobs for the duration of the context. On exit, interrupt running jobs and wait for them.

        Raises:
            SchedulerRuns: another process runs this cluster's jobs.
        """
        cluster = self._context.cluster
        with state.exclusive_lock(
            lock_name(cluster), "drkit schedule run", _LOCK_SECONDS, _already_running_error, lambda _: None
        ):
            for name, runner in self._runners.items():
                runner.recover()
                self._scheduler.add_job(
                    runner.fire,
                    _Trigger(runner.job.times),
                    id=name,
                    next_run_time=runner.next_run_time(),
                    misfire_grace_time=None,
                    coalesce=True,
                    max_instances=1,
                )
            resync_thread = threading.Thread(target=self._resync_loop, name="resync", daemon=True)
            try:
                self._scheduler.start()
                resync_thread.start()
                yield
            finally:
                self._context.stopping.set()
                if self._scheduler.running:
                    # After a signal during startup, the scheduler's thread may not be joinable.
                    with suppress(RuntimeError):
                        self._scheduler.shutdown(wait=True)

    @property
    def busy(self) -> bool:
        """Whether any job is running or queued."""
        return any(runner.busy for runner in self._runners.values())

    def resync(self) -> None:
        """Align every timer with the job's record and the current time."""
        for name, runner in self._runners.items():
            next_run, scheduled = runner.next_run_time(), self._scheduler.get_job(name)
            if next_run is not None and scheduled is not None and scheduled.next_run_time != next_run:
                self._scheduler.modify_job(name, next_run_time=next_run)
        self._scheduler.wakeup()

    def _resync_loop(self) -> None:
        while not self._context.stopping.wait(RESYNC_SECONDS):
            try:
                self.resync()
            except Exception as error:  # noqa: BLE001 - this thread must survive to try again
                self._context.log.emit(LogLevel.ERROR, f"cannot determine due jobs: {type(error).__name__}: {error}")

    def _log_failure(self, event: Any) -> None:
        error = event.exception
        self._context.log.emit(LogLevel.ERROR, f"could not be run: {type(error).__name__}: {error}", job=event.job_id)


class _Trigger(BaseTrigger):  # type: ignore[misc]  # APScheduler has no types
    """Due times for APScheduler."""

    __slots__ = ("_times",)

    def __init__(self, times: CronSchedule) -> None:
        self._times = times

    def get_next_fire_time(self, previous_fire_time: datetime | None, now: datetime) -> datetime:
        """Return the next due time after both arguments. Earlier times are covered by the pending run."""
        return next_due_time(self._times, max(previous_fire_time or now, now))


def _already_running_error(holder: str) -> SchedulerLocked:
    return SchedulerLocked(
        f"a scheduler for this cluster is already running: {holder}",
        "stop it before starting another; `drkit schedule show` shows its jobs",
    )


@contextmanager
def supervise_wal_archiver(config_file: Path, log: Log) -> Iterator[None]:
    """Run ``drkit schedule archive`` for the duration of the context, and restart it whenever it exits.

    The archiver is a separate process, so that it can be stopped at any moment.
    """
    stopping = threading.Event()
    argv = [*process.DRKIT_ARGV, "schedule", "archive", "--config", str(config_file)]
    env = {**os.environ, LOG_FORMAT_VARIABLE: "json" if isinstance(log, JsonLog) else "text"}

    def supervise() -> None:
        with suppress(KeyboardInterrupt):  # drkit is shutting down
            while not stopping.is_set():
                child = process.spawn(argv, env=env, stdout=subprocess.DEVNULL, stderr=sys.stderr.fileno())
                while child.poll() is None and not stopping.wait(1.0):
                    pass
                process.stop(child, grace_period=15.0)
                if not stopping.wait(_ARCHIVER_RESTART_SECONDS):
                    log.emit(LogLevel.WARNING, f"the WAL archiver exited with status {child.returncode}: restarting it")

    thread = threading.Thread(target=supervise, name="WAL archiver", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        with shutdown.reverting():  # the archiver enforces the deadline itself
            thread.join()


@dataclass(frozen=True)
class Installation:
    """The scheduler's user, command and directories. ``writable`` is in addition to state and cache."""

    user: str
    command: Sequence[str]
    state: Path
    cache: Path
    writable: Sequence[Path] = ()


def writable_paths(config: Config) -> tuple[Path, ...]:
    """Return the local directories that jobs write to, other than state and cache."""
    paths = [Path(vault.url) for vault in config.vaults.values() if not vault.is_remote]
    paths += [path for path in (config.signing_key.file, config.staging, config.metrics.textfile) if path is not None]
    return tuple(dict.fromkeys(path if path.is_dir() else path.parent for path in paths))


def render_unit(cluster: str, installation: Installation, *, on_servers: bool) -> str:
    """Return the systemd unit file.

    The service is sandboxed (systemd.exec(5)): it can write only drkit's directories and cannot gain privileges. It
    shares its state directory with the same user's manual commands, so that both see the same locks.

    Args:
        on_servers: whether this machine may be a k3s server, which writes etcd snapshots locally.
    """
    paths = [
        _quote(str(path)) for path in dict.fromkeys((installation.state, installation.cache, *installation.writable))
    ]
    paths += [f"-{_K3S_DATA}"] if on_servers else []
    capabilities = _ROOT_CAPABILITIES if installation.user == "root" else ""
    return f"""\
# Generated by `drkit schedule unit` for the current user. To install it:
#   drkit schedule unit | sudo tee /etc/systemd/system/drkit.service
#   sudo systemctl daemon-reload && sudo systemctl enable --now drkit
# Changes to drkit.yaml are picked up automatically.
[Unit]
Description=drkit: scheduled backups and verification of {_escape_value(cluster)}
Wants=network-online.target
After=network-online.target time-sync.target

[Service]
Type=exec
User={_escape_value(installation.user)}
ExecStart={" ".join(_quote(word).replace("$", "$$") for word in installation.command)}
Environment={_quote(f"XDG_STATE_HOME={installation.state.parent}")} \
{_quote(f"XDG_CACHE_HOME={installation.cache.parent}")}
# Secrets for drkit.yaml as NAME=VALUE lines. Keep this file readable by root only.
EnvironmentFile=-{ENVIRONMENT_FILE}
# Signal only the scheduler. It interrupts its jobs, which then clean up.
KillMode=mixed
TimeoutStopSec={GRACE_SECONDS + _SHUTDOWN_SECONDS:.0f}
Restart=on-failure
RestartSec=30
# Only usage errors are permanent. A secret may become available, and another scheduler may exit.
RestartPreventExitStatus=2
# Keep the scheduler running when a job is killed for running out of memory.
OOMPolicy=continue

NoNewPrivileges=yes
CapabilityBoundingSet={capabilities}
ProtectSystem=strict
ProtectHome=read-only
ReadWritePaths={" ".join(paths)}
PrivateTmp=yes
PrivateDevices=yes
ProtectClock=yes
ProtectControlGroups=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
LockPersonality=yes
RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service
# Needed by the sandbox of deep verification. Older systemd releases omit them from the set above.
SystemCallFilter=landlock_create_ruleset landlock_add_rule landlock_restrict_self seccomp
SystemCallErrorNumber=EPERM
UMask=0077

[Install]
WantedBy=multi-user.target
"""


def _escape_value(value: str) -> str:
    """Neutralize line breaks and specifiers in a value."""
    return "".join(char if char.isprintable() else " " for char in value).replace("%", "%%")


def _quote(word: str) -> str:
    """Quote one word according to systemd.syntax(7) and systemd.service(5)."""
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("%", "%%")
    return escaped if escaped and not set(escaped) & set(" \t'\\\"") else f'"{escaped}"'
