"""``drkit schedule``: unattended jobs."""

from __future__ import annotations

import os
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import (
    ConfigOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    is_verbose,
    job_log,
    print_line,
    print_notice,
    print_table,
    reporter,
    show_json,
)
from drkit.cli.completion import complete_jobs
from drkit.cli.forwarding import find_release, forward_command, run_in_cluster
from drkit.common.text_format import format_duration, printable

if TYPE_CHECKING:
    from drkit.service.in_cluster.chart_release import ChartRelease
    from drkit.service.schedule.job_records import FinishedRun
    from drkit.service.schedule.overview import JobOverview
    from drkit.vault.site import Site


def add_to(app: typer.Typer) -> None:
    """Register ``drkit schedule``."""
    group = typer.Typer(rich_markup_mode=None, epilog=exit_codes_help(11), no_args_is_help=True)
    group.callback()(schedule)
    group.command("run", epilog=exit_codes_help(3, 11, 12))(run)
    group.command("once", epilog=exit_codes_help(3, 10, 11, 12, 13, 16, 20, 21, 22))(once)
    group.command("show", epilog=exit_codes_help())(show)
    group.command("install", epilog=exit_codes_help(16))(install)
    group.command("wal-lag", hidden=True, epilog=exit_codes_help(3, 12))(wal_lag)
    group.command(hidden=True, epilog=exit_codes_help())(console)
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
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Run one job now and exit with its exit code.

    Job records, pings, notifications and metrics work as with `schedule run`, so another scheduler can call this. With
    the Helm chart, the job runs in the cluster.
    """
    from drkit.common.errors import UsageError
    from drkit.common.values import to_document
    from drkit.config.time_formats import parse_duration
    from drkit.service.schedule.run_jobs import run_job_once

    try:
        retry_seconds = parse_duration(retry_for)
    except ValueError as error:
        raise UsageError(f"--retry-for {retry_for}: {error}") from error
    if release := find_release(config_file):
        result = _run_job_in_cluster(release, name)
    else:
        result = run_job_once(config_file, name, job_log(), retry_seconds=retry_seconds)
    if as_json:
        show_json({"job": name, **to_document(result)})
    raise typer.Exit(result.exit_status)


def _run_job_in_cluster(release: ChartRelease, name: str) -> FinishedRun:
    from drkit.service.in_cluster.remote_history import find_remote_job, run_cronjob
    from drkit.service.schedule.jobs import CRONJOB_KINDS

    job = find_remote_job(release, name)
    if job is None or job.kind not in CRONJOB_KINDS:
        raise typer.Exit(run_in_cluster(release))
    with reporter() as progress:
        result = run_cronjob(release, job, progress)
        progress.note(f"{result.outcome}: {result.summary}")
    return result


@handle_errors
def run(
    only_wal: Annotated[
        bool, typer.Option("--only-wal", help="Only archive the WAL, because another scheduler runs the jobs.")
    ] = False,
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
    from drkit.common.progress import LOG_FORMAT_VARIABLE

    if as_json:
        os.environ[LOG_FORMAT_VARIABLE] = "json"

    if only_wal:
        from drkit.service.schedule.archiver_process import run_wal_archiver

        site = _open_archived_site(config_file)
        with reporter() as progress:
            run_wal_archiver(site, progress)
    else:
        from drkit.service.schedule.run_jobs import run_scheduler

        run_scheduler(config_file, job_log())


def _open_archived_site(config_file: Path | None) -> Site:
    from drkit.common.errors import ConfigurationError
    from drkit.vault.site import open_site

    site = open_site(config_file)
    if not site.config.wal_databases:
        raise ConfigurationError(f"{site.file}: no database is archived", "add continuous: true under databases")

    return site


@handle_errors
def wal_lag(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Show the lag of the WAL archive, for the job wal-lag.

    Exits with 3 if it is above 5 minutes or WAL is missing.
    """
    from drkit.common.errors import SourceFailed
    from drkit.sources.kinds import read_continuous_status

    statuses = read_continuous_status(_open_archived_site(config_file), reporter())
    if problems := [f"{status.source}: {status.problem}" for status in statuses if status.problem]:
        raise SourceFailed("\n".join(problems), next(status.hint for status in statuses if status.problem))
    if as_json:
        show_json({"continuous": statuses})
    else:
        print_table(["SOURCE", "LAG"], [[printable(status.source), f"{status.lag_seconds} s"] for status in statuses])


@handle_errors
def show(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Show each job's next run and last result."""
    from drkit.service.schedule.overview import read_overview
    from drkit.vault.site import read_own_config

    forward_command(config_file)
    overview = read_overview(*read_own_config(config_file))
    if as_json:
        show_json(overview)
        return
    status = f"scheduler: {overview.scheduler.holder}" if overview.scheduler.running else "SCHEDULER NOT RUNNING"
    print_line(f"cluster {printable(overview.cluster)}: {status}")
    rows = [job_row(job, overview.at) for job in overview.jobs]
    headings = list(rows[0]) if is_verbose() else ["JOB", "NEXT", "LAST RUN", "RESULT"]
    print_table(headings, [[row[heading] for heading in headings] for row in rows])


def job_row(job: JobOverview, now: datetime) -> dict[str, str]:
    """Return a job's cells by heading. The unbounded one comes last, so that a narrow terminal cuts nothing else."""
    from drkit.config.time_formats import load_time_zone
    from drkit.service.monitor.job_events import JobOutcome

    def local(moment: datetime | None) -> str:
        return "never" if moment is None else f"{moment.astimezone(load_time_zone(job.time_zone)):%Y-%m-%d %H:%M}"

    upcoming = "now" if job.next <= now else local(job.next)
    last = job.last
    result = ""
    if last is not None:
        streak = f" ({job.consecutive_failures} in a row)" if job.consecutive_failures > 1 else ""
        outcome = last.outcome if last.outcome is JobOutcome.DONE else last.outcome.upper() + streak
        result = printable(f"{outcome}: {last.summary}")
    return {
        "JOB": job.job,
        "WHEN": f"{job.cron} {job.time_zone}",
        "NEXT": f"running since {local(job.running_since)}" if job.running_since else upcoming,
        "LAST RUN": local(last.started if last else None),
        "TOOK": format_duration(last.seconds) if last else "",
        "LAST SUCCESS": local(job.last_success),
        "RESULT": result,
    }


@handle_errors
def install(
    only_print: Annotated[bool, typer.Option("--print", help="Print the systemd unit, and install nothing.")] = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Install and start the scheduler as a systemd service.

    The service runs as the current user. Installing it needs root or sudo.
    """
    from drkit.common.errors import PreflightFailed
    from drkit.service.schedule.install_service import install_schedule
    from drkit.vault.site import read_own_config

    if only_print:
        _print_unit(config_file, as_json=as_json)
        return

    result = install_schedule(*read_own_config(config_file), reporter())
    if result.is_failure:
        raise PreflightFailed(result.message, result.hint)
    if as_json:
        show_json(result)
    else:
        print_line(result.message)


def _print_unit(config_file: Path | None, *, as_json: bool) -> None:
    from drkit.service.schedule.install_service import find_volatile_setup
    from drkit.service.schedule.jobs import UNSCHEDULED_WARNING
    from drkit.service.schedule.systemd_unit import generate_unit
    from drkit.vault.site import read_own_config

    config, file = read_own_config(config_file)
    text = generate_unit(config, file)
    if problem := find_volatile_setup(config, file):
        reporter().warn(f"{problem.message}: {problem.hint}")
    for name in config.unscheduled_vaults:
        print_notice(f"warning: {UNSCHEDULED_WARNING.format(name)}: add vaults.{name}.schedule")
    if as_json:
        show_json({"unit": text})
    else:
        print(text, end="")


@handle_errors
def console(
    directory: Annotated[Path, typer.Argument(help="Where the requests are.")], config_file: ConfigOption = None
) -> None:
    """Answer the requests of the web console."""
    from drkit.common.config_location import find_config
    from drkit.service.schedule.console_supervisor import ConsoleDirectory
    from drkit.web.console_request import ConsoleCall
    from drkit.web.console_worker import answer_requests
    from drkit.web.mailbox import Mailbox

    answer_requests(Mailbox(ConsoleDirectory(directory)), ConsoleCall(find_config(config_file).resolve(), reporter()))
