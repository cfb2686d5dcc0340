"""``drkit schedule``: run, once, show, unit."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import ConfigOption, JsonOption, exits, handled, show_json, table
from drkit.observe.text import printable

if TYPE_CHECKING:
    from drkit.config.model import Config
    from drkit.schedule.daemon import Daemon
    from drkit.schedule.events import Listener
    from drkit.schedule.jobs import Job
    from drkit.schedule.record import Ended
    from drkit.schedule.runner import Runner, Shared


_UNTIMED = "vault {} has no schedule: it receives no automatic backups"


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    group = typer.Typer(rich_markup_mode=None, epilog=exits(11), no_args_is_help=True)
    group.callback()(schedule)
    group.command("run", epilog=exits(11))(run)
    group.command("once", epilog=exits(3, 10, 11, 12, 13, 16, 20, 21, 22))(once)
    group.command("show", epilog=exits())(show)
    group.command("unit", epilog=exits())(unit)
    app.add_typer(group, name="schedule")


def schedule() -> None:
    """Run backups, verification and drills on a schedule.

    Also prunes and rehearses restores. Run the scheduler on a host outside the cluster.
    """


@handled
def once(
    name: Annotated[
        str,
        typer.Argument(metavar="JOB", help="A job from `schedule show`, or `backup` to back up everything."),
    ],
    patience: Annotated[
        str,
        typer.Option(
            metavar="TIME", help="Retry for this long, such as 3h, if a vault is unreachable or locked."
        ),
    ] = "0",
    part_will_do: Annotated[
        bool,
        typer.Option(
            "--part-will-do",
            help="Exit with 0 if a partial backup was sealed, so that Kubernetes does not repeat the job.",
        ),
    ] = False,
    config_file: ConfigOption = None,
) -> None:
    """Run one job now and exit with its exit code.

    For external schedulers such as Kubernetes. Job records, pings, notifications and metrics work as with `schedule
    run`.
    """
    from drkit.config.times import seconds
    from drkit.errors import BackupFailed, UsageError
    from drkit.schedule.jobs import one
    from drkit.schedule.runner import Runner

    try:
        retry_seconds = seconds(patience)
    except ValueError as error:
        raise UsageError(f"--patience {patience}: {error}") from error
    config, file = _read(config_file)
    job = one(config, file, name)
    if job is None:
        raise UsageError(f"{file}: no job {name} is scheduled", "list the jobs: drkit schedule show")
    result, status = _to_its_end(Runner(job, _shared(config, file)), retry_seconds)
    raise typer.Exit(0 if part_will_do and result.sealed and status == BackupFailed.exit_code else status)


def _shared(config: Config, file: Path) -> Shared:
    """Create the record store, log and listeners that all jobs share."""
    import threading

    from drkit import process
    from drkit.clock import SystemClock
    from drkit.observe.log import JsonReporter, make_log
    from drkit.observe.notify.notifier import Notifier
    from drkit.schedule import publish
    from drkit.schedule.lanes import Lanes
    from drkit.schedule.runner import Shared
    from drkit.schedule.store import Store

    log, cluster, stopping = make_log(), config.cluster.name, threading.Event()
    notifier = Notifier(config, SystemClock(), JsonReporter(log))
    listeners: list[Listener] = [notifier]
    if metrics_args := publish.arguments(config, file):
        listeners.append(publish.Publisher((*process.DRKIT, *metrics_args), stopping, log))
    store = Store(cluster, log)
    return Shared(cluster, store, Lanes(), SystemClock(), log, stopping, listeners, starters=(notifier.started,))


def _to_its_end(runner: Runner, patience: float) -> tuple[Ended, int]:
    """Run the job in a thread, leaving the main thread to handle signals. Return its result and exit code."""
    from concurrent.futures import ThreadPoolExecutor

    from drkit import process
    from drkit.schedule.events import Outcome

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(runner.run_now, patience)
        try:
            result = future.result()
        except KeyboardInterrupt:
            process.forget_interrupt()
            runner.end()
            result = future.result()
    if result.outcome is Outcome.INTERRUPTED:
        return result, 130
    status = result.exit_code
    return result, 1 if status is None or status < 0 or result.outcome is Outcome.TIMED_OUT else status


@handled
def run(config_file: ConfigOption = None) -> None:
    """Run the scheduler until it is stopped.

    SIGTERM and Ctrl-C stop running jobs, revert their changes and exit with 0. A job that missed runs, for example
    while the machine was off, runs once to catch up.

    Changes to drkit.yaml are noticed within 30 seconds and applied when no job is running. If the new file is invalid,
    drkit reports it, keeps the old schedule and fails jobs until you fix it.

    Logs go to stderr: text on a terminal and JSON lines otherwise. Set DRKIT_LOG=json|text to override.
    """
    from drkit import process
    from drkit.observe.log import Level
    from drkit.schedule.daemon import Daemon

    current = _prepared(config_file)
    try:
        while True:
            log, daemon = current.shared.log, Daemon(current.jobs, current.shared)
            for name in current.untimed:
                log.say(Level.WARNING, _UNTIMED.format(name))
            with daemon.running():
                log.say(Level.INFO, f"scheduled {len(current.jobs)} jobs: {', '.join(job.name for job in current.jobs)}")
                current = _changed(config_file, current, daemon)
            log.say(Level.INFO, "the configuration has changed: reloading")
    except KeyboardInterrupt:
        process.forget_interrupt()
        current.shared.log.say(Level.INFO, "stopped")


@dataclass(frozen=True)
class _Prepared:
    """The scheduler's jobs, and the configuration text that they came from."""

    text: str
    jobs: tuple[Job, ...]
    shared: Shared
    untimed: tuple[str, ...]


def _prepared(config_file: Path | None) -> _Prepared:
    from drkit.config.load import find, read_text

    file = find(config_file).resolve()
    text = read_text(file)
    config, scheduled = _wanted(file)
    return _Prepared(text, scheduled, _shared(config, file), _untimed(config))


def _untimed(config: Config) -> tuple[str, ...]:
    from drkit.config.model import GROUPS

    return tuple(name for name, vault in config.vaults.items() if vault.schedule is None and name in GROUPS)


def _changed(config_file: Path | None, known: _Prepared, daemon: Daemon) -> _Prepared:
    """Wait until the configuration has changed, is valid, and no job is running."""
    import time

    from drkit.config.load import find, read_text
    from drkit.errors import DrkitError
    from drkit.observe.log import Level
    from drkit.schedule.daemon import LOOK_SECONDS

    last_error = ""
    while True:
        time.sleep(LOOK_SECONDS)  # or until a signal
        try:
            text = read_text(find(config_file))
            if text != known.text and not daemon.busy:
                return _prepared(config_file)
            last_error = "" if text == known.text else last_error
        except DrkitError as error:
            if error.message != last_error:
                last_error = error.message
                message = f"the configuration has changed and cannot be used: jobs fail until it is fixed: {last_error}"
                known.shared.log.say(Level.ERROR, message)


@handled
def show(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Show each job's next run and last result."""
    from drkit import state
    from drkit.clock import SystemClock
    from drkit.observe.log import TextLog
    from drkit.schedule.show import HEADINGS, View
    from drkit.schedule.store import Store, lock_name

    config, scheduled = _wanted(config_file)
    cluster = config.cluster.name
    records = Store(cluster, TextLog()).all(job.name for job in scheduled)
    view = View(cluster, state.holder(lock_name(cluster)), scheduled, records, SystemClock().now())
    if as_json:
        show_json(view.as_json())
        return
    status = "SCHEDULER NOT RUNNING" if view.scheduler is None else f"scheduler: {view.scheduler}"
    print(f"cluster {printable(cluster)}: {status}")
    table(list(HEADINGS), view.rows())


@handled
def unit(config_file: ConfigOption = None) -> None:
    """Print a systemd unit for the scheduler.

    The service runs as the current user.
    """
    import getpass

    from drkit import process, state
    from drkit.config.load import find
    from drkit.schedule import unit as units

    config, _ = _wanted(config_file)
    for name in _untimed(config):
        typer.echo(f"warning: {_UNTIMED.format(name)}: add vaults.{name}.schedule", err=True)
    command = (*process.DRKIT, "schedule", "run", "--config", str(find(config_file).resolve()))
    installation = units.Place(getpass.getuser(), command, state.state_dir(), state.cache_dir(), units.writable(config))
    on_servers = config.cluster.kubeconfig is not None or bool(config.cluster.servers)
    print(units.text(config.cluster.name, installation, on_servers=on_servers), end="")


def _wanted(config_file: Path | None) -> tuple[Config, tuple[Job, ...]]:
    from drkit.errors import ConfigurationError
    from drkit.schedule.jobs import jobs

    config, file = _read(config_file)
    scheduled = jobs(config, file)
    if not scheduled:
        raise ConfigurationError(
            f"{file}: nothing is scheduled", 'add a schedule to a vault, such as schedule: "0 3 * * *"'
        )
    return config, scheduled


def _read(config_file: Path | None) -> tuple[Config, Path]:
    from drkit.config.load import find, load

    file = find(config_file).resolve()
    return load(file), file
