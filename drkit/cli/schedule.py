"""Unattended jobs: ``drkit schedule`` runs them on a host, and ``drkit cronjobs`` renders them for Kubernetes."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import (
    ConfigOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    is_verbose,
    print_line,
    print_notice,
    print_table,
    reporter,
    show_json,
)
from drkit.cli.completion import complete_jobs
from drkit.common.text_format import printable

if TYPE_CHECKING:
    from drkit.common.config.model import Config
    from drkit.service.cronjobs.kustomize import KustomizeTree
    from drkit.service.monitor.job_events import JobListener
    from drkit.service.schedule.daemon import Daemon
    from drkit.service.schedule.job_records import FinishedRun
    from drkit.service.schedule.job_runner import JobRunner, SchedulerContext
    from drkit.service.schedule.jobs import ScheduledJob


_UNSCHEDULED_WARNING = "vault {} has no schedule: it receives no automatic backups"


def add_to(app: typer.Typer) -> None:
    """Register ``drkit schedule``."""
    group = typer.Typer(rich_markup_mode=None, epilog=exit_codes_help(11), no_args_is_help=True)
    group.callback()(schedule)
    group.command("run", epilog=exit_codes_help(11))(run)
    group.command("once", epilog=exit_codes_help(3, 10, 11, 12, 13, 16, 20, 21, 22))(once)
    group.command("archive", epilog=exit_codes_help(3, 12))(archive)
    group.command("show", epilog=exit_codes_help())(show)
    group.command("unit", epilog=exit_codes_help())(unit)
    app.add_typer(group, name="schedule")


def schedule() -> None:
    """Run backups, verification and drills on a schedule.

    Also prunes and rehearses restores. Run the scheduler on a host outside the cluster.
    """


@handle_errors
def once(
    name: Annotated[
        str,
        typer.Argument(
            metavar="JOB",
            autocompletion=complete_jobs,
            help="A job from `schedule show`, or `backup` to back up everything.",
        ),
    ],
    retry_for: Annotated[
        str,
        typer.Option(metavar="TIME", help="Retry for this long, such as 3h, if a vault is unreachable or locked."),
    ] = "0",
    allow_partial: Annotated[
        bool,
        typer.Option(
            "--allow-partial",
            help="Exit with 0 if a partial backup was sealed, so that Kubernetes does not repeat the job.",
        ),
    ] = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Run one job now and exit with its exit code.

    For external schedulers such as Kubernetes. Job records, pings, notifications and metrics work as with `schedule
    run`.
    """
    from drkit.common.config.time_formats import parse_duration
    from drkit.common.errors import BackupFailed, UsageError
    from drkit.service.schedule.job_runner import JobRunner
    from drkit.service.schedule.jobs import find_job

    try:
        retry_seconds = parse_duration(retry_for)
    except ValueError as error:
        raise UsageError(f"--retry-for {retry_for}: {error}") from error
    config, file = _read_config(config_file)
    job = find_job(config, file, name)
    if job is None:
        raise UsageError(f"{file}: no job {name} is scheduled", "list the jobs: drkit schedule show")
    result, status = _run_job(JobRunner(job, _create_job_context(config, file)), retry_seconds)
    if as_json:
        show_json({"job": job.name, **result.model_dump(mode="json")})
    raise typer.Exit(0 if allow_partial and result.sealed and status == BackupFailed.exit_code else status)


def _create_job_context(config: Config, file: Path) -> SchedulerContext:
    """Create the record store, log and listeners that all jobs share."""
    import threading

    from drkit.common import process
    from drkit.common.clock import SystemClock
    from drkit.common.progress import LOG_FORMAT_VARIABLE, JsonLog, JsonReporter, make_log
    from drkit.service.monitor.notifier import Notifier
    from drkit.service.schedule import job_process
    from drkit.service.schedule.job_records import JobStore
    from drkit.service.schedule.job_runner import SchedulerContext, VaultQueue

    log, cluster, stopping = make_log(), config.cluster.name, threading.Event()
    if is_verbose() and isinstance(log, JsonLog):
        os.environ[LOG_FORMAT_VARIABLE] = "json"  # the diagnostic log shares stderr with this one
    notifier = Notifier(config, SystemClock(), JsonReporter(log))
    listeners: list[JobListener] = [notifier]
    if metrics_args := job_process.metrics_arguments(config, file):
        listeners.append(job_process.MetricsPublisher((*process.DRKIT_ARGV, *metrics_args), stopping, log))
    store = JobStore(cluster, log)
    return SchedulerContext(
        cluster, store, VaultQueue(), SystemClock(), log, stopping, listeners, start_listeners=(notifier.started,)
    )


def _run_job(runner: JobRunner, retry_seconds: float) -> tuple[FinishedRun, int]:
    """Run the job in a thread, leaving the main thread to handle signals. Return its result and exit code."""
    from concurrent.futures import ThreadPoolExecutor

    from drkit.common import process
    from drkit.service.monitor.job_events import JobOutcome

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(runner.run_now, retry_seconds)
        try:
            result = future.result()
        except KeyboardInterrupt:
            process.clear_interrupt()
            runner.stop()
            result = future.result()
    if result.outcome is JobOutcome.INTERRUPTED:
        return result, 130
    status = result.exit_code
    return result, 1 if status is None or status < 0 or result.outcome is JobOutcome.TIMED_OUT else status


@handle_errors
def run(
    config_file: ConfigOption = None,
    as_json: Annotated[bool, typer.Option("--json", help="Log JSON lines, even on a terminal.")] = False,
) -> None:
    """Run the scheduler until it is stopped.

    SIGTERM and Ctrl-C stop running jobs, revert their changes and exit with 0. A job that missed runs, for example
    while the machine was off, runs once to catch up.

    Changes to drkit.yaml are noticed within 30 seconds and applied when no job is running. If the new file is invalid,
    drkit reports it, keeps the old schedule and fails jobs until you fix it.

    Logs go to stderr: text on a terminal and JSON lines otherwise. Set DRKIT_LOG=json|text to override.
    """
    from drkit.common import process
    from drkit.common.progress import LOG_FORMAT_VARIABLE, LogLevel
    from drkit.service.schedule.daemon import Daemon, supervise_wal_archiver

    if as_json:
        os.environ[LOG_FORMAT_VARIABLE] = "json"
    current = _load_schedule(config_file)
    try:
        while True:
            log, daemon = current.context.log, Daemon(current.jobs, current.context)
            for name in current.unscheduled_vaults:
                log.emit(LogLevel.WARNING, _UNSCHEDULED_WARNING.format(name))
            archiving = supervise_wal_archiver(current.wal_config, log) if current.wal_config else nullcontext()
            with daemon.running(), archiving:
                log.emit(
                    LogLevel.INFO, f"scheduled {len(current.jobs)} jobs: {', '.join(job.name for job in current.jobs)}"
                )
                current = _wait_for_config_change(config_file, current, daemon)
            log.emit(LogLevel.INFO, "the configuration has changed: reloading")
    except KeyboardInterrupt:
        process.clear_interrupt()
        current.context.log.emit(LogLevel.INFO, "stopped")


@handle_errors
def archive(
    check: Annotated[
        bool, typer.Option("--check", help="Only show the lag. Exit with 3 if it is above 5 minutes or WAL is missing.")
    ] = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Archive the WAL of databases until stopped.

    For databases with `continuous: true`. `schedule run` does this too; use this command with another scheduler.
    """
    from drkit.common.errors import ConfigurationError, SourceFailed
    from drkit.sources.postgres.wal.wal_archive import WalArchive
    from drkit.sources.postgres.wal.wal_archiver import archive_forever
    from drkit.sources.postgres.wal.wal_maintenance import read_continuous_status
    from drkit.vault.site import open_site

    site = open_site(config_file)
    if not site.config.wal_databases:
        raise ConfigurationError(f"{site.file}: no database is archived", "add continuous: true under databases")
    if not check:
        with reporter() as progress:
            archive_forever(WalArchive(site.config, site.vaults, progress))
    statuses = read_continuous_status(site, reporter())
    if problems := [f"{status.source}: {status.problem}" for status in statuses if status.problem]:
        raise SourceFailed("\n".join(problems), "drkit check")
    if as_json:
        show_json({"continuous": [asdict(status) for status in statuses]})
    else:
        print_table(["SOURCE", "LAG"], [[printable(status.source), f"{status.lag_seconds} s"] for status in statuses])


@dataclass(frozen=True)
class _LoadedSchedule:
    """The scheduler's jobs, and the configuration text that they came from."""

    text: str
    jobs: tuple[ScheduledJob, ...]
    context: SchedulerContext
    unscheduled_vaults: tuple[str, ...]
    wal_config: Path | None = None
    """The configuration file, if it has databases with ``continuous: true``."""


def _load_schedule(config_file: Path | None) -> _LoadedSchedule:
    from drkit.common.config.loader import find_config, read_config_text

    file = find_config(config_file).resolve()
    text = read_config_text(file)
    config, scheduled = _load_jobs(file)
    return _LoadedSchedule(
        text,
        scheduled,
        _create_job_context(config, file),
        config.unscheduled_vaults,
        file if config.wal_databases else None,
    )


def _wait_for_config_change(config_file: Path | None, current: _LoadedSchedule, daemon: Daemon) -> _LoadedSchedule:
    """Wait until the configuration has changed, is valid, and no job is running."""
    import time

    from drkit.common.config.loader import find_config, read_config_text
    from drkit.common.errors import DrkitError
    from drkit.common.progress import LogLevel
    from drkit.service.schedule.daemon import RESYNC_SECONDS

    last_error = ""
    while True:
        time.sleep(RESYNC_SECONDS)  # or until a signal
        try:
            text = read_config_text(find_config(config_file))
            if text != current.text and not daemon.busy:
                return _load_schedule(config_file)
            last_error = "" if text == current.text else last_error
        except DrkitError as error:
            if error.message != last_error:
                last_error = error.message
                message = f"the configuration has changed and cannot be used: jobs fail until it is fixed: {last_error}"
                current.context.log.emit(LogLevel.ERROR, message)


@handle_errors
def show(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Show each job's next run and last result."""
    from drkit.common import state
    from drkit.common.clock import SystemClock
    from drkit.common.progress import TextLog
    from drkit.service.schedule.job_records import HEADINGS, JobStore, ScheduleView, lock_name

    config, scheduled = _load_jobs(config_file)
    cluster = config.cluster.name
    records = JobStore(cluster, TextLog()).all(job.name for job in scheduled)
    view = ScheduleView(cluster, state.lock_holder(lock_name(cluster)), scheduled, records, SystemClock().now())
    if as_json:
        show_json(view.as_json())
        return
    status = "SCHEDULER NOT RUNNING" if view.scheduler is None else f"scheduler: {view.scheduler}"
    print_line(f"cluster {printable(cluster)}: {status}")
    columns = [HEADINGS.index(name) for name in (HEADINGS if is_verbose() else ("JOB", "NEXT", "LAST RUN", "RESULT"))]
    print_table([HEADINGS[column] for column in columns], [[row[column] for column in columns] for row in view.rows()])


@handle_errors
def unit(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Print a systemd unit for the scheduler.

    The service runs as the current user.
    """
    import getpass

    from drkit.common import process, state
    from drkit.common.config.loader import find_config
    from drkit.service.schedule import daemon

    config, _ = _load_jobs(config_file)
    for name in config.unscheduled_vaults:
        print_notice(f"warning: {_UNSCHEDULED_WARNING.format(name)}: add vaults.{name}.schedule")
    command = (*process.DRKIT_ARGV, "schedule", "run", "--config", str(find_config(config_file).resolve()))
    installation = daemon.Installation(
        getpass.getuser(), command, state.state_dir(), state.cache_dir(), daemon.writable_paths(config)
    )
    on_servers = config.cluster.kubeconfig is not None or bool(config.cluster.servers)
    text = daemon.render_unit(config.cluster.name, installation, on_servers=on_servers)
    if as_json:
        show_json({"unit": text})
    else:
        print(text, end="")


def _load_jobs(config_file: Path | None) -> tuple[Config, tuple[ScheduledJob, ...]]:
    from drkit.common.errors import ConfigurationError
    from drkit.service.schedule.jobs import configured_jobs

    config, file = _read_config(config_file)
    scheduled = configured_jobs(config, file)
    if not scheduled:
        raise ConfigurationError(
            f"{file}: nothing is scheduled", 'add a schedule to a vault, such as schedule: "0 3 * * *"'
        )
    return config, scheduled


def _read_config(config_file: Path | None) -> tuple[Config, Path]:
    from drkit.vault.site import read_own_config

    config, file = read_own_config(config_file)
    return config, file.resolve()


def add_cronjobs_to(app: typer.Typer) -> None:
    """Register ``drkit cronjobs``."""
    commands = typer.Typer(
        help="Generate Kubernetes CronJobs for the scheduled jobs.",
        no_args_is_help=True,
        rich_markup_mode=None,
        epilog=exit_codes_help(),
    )
    commands.command("render", epilog=exit_codes_help())(render_cronjobs)
    app.add_typer(commands, name="cronjobs")


@handle_errors
def render_cronjobs(
    to: Annotated[
        Path | None,
        typer.Option("--to", metavar="DIR", help="Write the files to this directory instead of stdout."),
    ] = None,
    overlay: Annotated[
        str, typer.Option("--overlay", metavar="NAME", help="Name of the overlay. Default: the cluster's name.")
    ] = "",
    points: Annotated[
        Path | None,
        typer.Option(
            "--points",
            metavar="FILE",
            help="Output of drkit points list --json, to balance databases across pods by size.",
        ),
    ] = None,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Render the CronJobs as a kustomize base and overlay.

    The files contain no secrets.
    """
    from drkit.common.clock import SystemClock
    from drkit.common.config.loader import find_config, load_config
    from drkit.common.config.secrets import SHARED_CREDENTIALS_HINT, find_shared_credentials
    from drkit.common.config.shares import share_repositories
    from drkit.common.errors import ConfigurationError
    from drkit.service.cronjobs.cronjob_plan import daylight_saving_warnings
    from drkit.service.cronjobs.kustomize import (
        obsolete_directories,
        overlay_name,
        read_previous_shares,
        read_source_sizes,
        render_tree,
        write_tree,
    )

    config = load_config(find_config(config_file))
    if unknown := sorted(share_repositories(config).keys() - config.vaults.keys()):
        raise ConfigurationError(
            f"cronjobs: pods would back up into {', '.join(unknown)}, which verify, prune and restore would ignore",
            "add a cronjobs section to every copy of this configuration: cronjobs: {image: …}",
        )
    name = overlay_name(overlay or config.cluster.name)
    tree = render_tree(config, name, read_source_sizes(points), read_previous_shares(to, name))
    messages = list(daylight_saving_warnings(tree.jobs, SystemClock().now()))
    if shared := find_shared_credentials(config):
        messages.append(f"{', '.join(shared)}, so a job's Secret opens more than it needs: {SHARED_CREDENTIALS_HINT}")
    if to is not None:
        write_tree(tree, to)
        messages += [
            f"obsolete job, still active if it was applied: run kubectl delete -k {path}, then remove {path}"
            for path in obsolete_directories(tree, to, name)
        ]
    _print_tree(tree, to, messages, as_json=as_json)


def _print_tree(tree: KustomizeTree, to: Path | None, warnings: Sequence[str], *, as_json: bool) -> None:
    if as_json:
        secrets = [
            {"namespace": secret.namespace, "name": secret.name, "keys": dict(secret.keys)} for secret in tree.secrets
        ]
        files = dict(sorted(tree.files.items())) if to is None else sorted(tree.files)
        directory = None if to is None else str(to)
        show_json(
            {
                "to": directory,
                "files": files,
                "secrets": secrets,
                "unsupported": dict(tree.unsupported),
                "warnings": list(warnings),
            }
        )
        return
    for path, text in sorted(tree.files.items()):
        print(f"# --- {path}\n{text}" if to is None else str(to / path))
    if to is not None:
        for secret in tree.secrets:
            print(f"required: Secret {secret.namespace}/{secret.name}: {', '.join(sorted(secret.keys))}")
    for job, advice in tree.unsupported.items():
        print(f"# NOT RENDERED: {job}: {advice}")
    for warning in warnings:
        print(f"# WARNING: {warning}")
