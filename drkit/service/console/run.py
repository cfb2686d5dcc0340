"""``drkit web``: start the web process, and print a link that logs a browser in.

The *web process* serves the pages and has no keys. It leaves requests in a directory, the mailbox. A *worker* with the
keys answers them, and is started on demand while this command or the scheduler runs.
"""

from __future__ import annotations

import logging
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from drkit.common import process, state
from drkit.common.errors import PreflightFailed, SchedulerLocked
from drkit.common.progress import Log
from drkit.common.state_files import StateFile
from drkit.common.values import Value
from drkit.common.waiting import poll
from drkit.config.model import Config
from drkit.service.console.mailbox import Mailbox
from drkit.service.console.server import CANNOT_LISTEN
from drkit.service.console.server.login import issue_token
from drkit.service.console.server.settings import DEFAULT_PORT, ServerSettings
from drkit.service.schedule.console_supervisor import ConsoleDirectory, supervise_console
from drkit.service.schedule.job_records import read_scheduler_facts
from drkit.vault.site import read_own_config

_log = logging.getLogger(__name__)

_START_SECONDS = 60.0
_EXIT_SECONDS = 5.0


class ConsoleLink(Value):
    """A link that works once. ``tunnel`` is the command that has to run first, if there is one."""

    url: str
    tunnel: str = ""


def run_console(config_file: Path | None, port: int | None, announce: Callable[[ConsoleLink], None], log: Log) -> None:
    """Serve the console until a signal arrives. If it is running already, only announce a new link.

    Args:
        port: None for the default port, or 0 for any free one.
        announce: is called once, with the link to show to the user.

    Raises:
        PreflightFailed: the web process cannot start, or has ended.
    """
    config, file = read_own_config(config_file)
    directory = ConsoleDirectory.of(config)

    if config.is_in_pod and config.kubernetes:
        _log.info("only issuing a link: the Helm chart runs the console")
        tunnel = f"kubectl -n {config.kubernetes.namespace} port-forward deployment/drkit {DEFAULT_PORT}"
        announce(_new_link(directory, DEFAULT_PORT, tunnel=tunnel))
        return

    if port is None:
        port = DEFAULT_PORT
    Mailbox(directory).create()

    try:
        with state.exclusive_lock(
            f"console-{directory.path.name}",
            activity="drkit web",
            wait=0,
            make_error=SchedulerLocked,
        ):
            _serve(config, file, directory, port, announce, log)
    except SchedulerLocked as error:  # from the lock above; its message describes the process that holds it
        _log.info("only issuing a link: another process runs the console")
        running_port = poll(_port_file(directory).read, seconds=_START_SECONDS)
        if running_port is None:
            raise PreflightFailed(f"the console of {error.message} does not start", "stop that process") from error

        announce(_new_link(directory, running_port))


def _serve(
    config: Config,
    file: Path,
    directory: ConsoleDirectory,
    port: int,
    announce: Callable[[ConsoleLink], None],
    log: Log,
) -> None:
    port_file = _port_file(directory)
    port_file.remove()

    web_process = _start_web_process(config, directory, port)
    bound_port = _wait_for_port(web_process)
    port_file.write(bound_port)

    def has_to_start_worker() -> bool:
        # A running scheduler starts the worker itself. Its environment may have secrets that this one does not have.
        return not read_scheduler_facts(config).running

    with supervise_console(config, file.resolve(), log, has_to_start_worker):
        announce(_new_link(directory, bound_port))
        _wait_for_signal(web_process)


def _port_file(directory: ConsoleDirectory) -> StateFile[int | None]:
    """Return the file from which a second ``drkit web`` learns the port of the first."""
    return StateFile[int | None](directory.path / "port.json", int, default=None, disposable=True)


def _start_web_process(config: Config, directory: ConsoleDirectory, port: int) -> subprocess.Popen[bytes]:
    settings = ServerSettings(cluster=config.cluster.name, directory=directory.path, port=port)
    argv = (sys.executable, "-I", "-m", "drkit.service.console.server", settings.model_dump_json())

    # It gets none of this process's environment, which may have secrets.
    return process.spawn(argv, env={"PATH": "/usr/bin:/bin"}, stderr=sys.stderr.fileno(), cwd="/")


def _wait_for_port(web_process: subprocess.Popen[bytes]) -> int:
    """Read the one line that the web process prints: its port once it is ready, or why it cannot start."""
    output = web_process.stdout.readline() if web_process.stdout else b""
    line = output.decode(errors="replace").strip()
    if line.isdecimal():
        return int(line)

    # Let it exit by itself, because a signal would replace its exit status.
    with suppress(subprocess.TimeoutExpired):
        web_process.wait(_EXIT_SECONDS)
    process.stop(web_process)

    if web_process.returncode == CANNOT_LISTEN:
        hint = "choose another port with --port"
    else:
        hint = "drkit status --html FILE needs no web server"
    raise PreflightFailed(line or "the web process has failed to start", hint)


def _wait_for_signal(web_process: subprocess.Popen[bytes]) -> None:
    """Return after a signal, which is the normal end of the console. Raise if the web process ends first."""
    try:
        with suppress(KeyboardInterrupt):
            status = web_process.wait()
            raise PreflightFailed(f"the web process has ended with status {status}", "run drkit web again")

        process.clear_interrupt()
    finally:
        process.stop(web_process)


def _new_link(directory: ConsoleDirectory, port: int, *, tunnel: str = "") -> ConsoleLink:
    token = issue_token(directory)
    return ConsoleLink(url=f"http://127.0.0.1:{port}/login?token={token}", tunnel=tunnel)
