"""``drkit web``: start the web process, and print a link that logs a browser in."""

from __future__ import annotations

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
from drkit.service.schedule.console_supervisor import ConsoleDirectory, supervise_console
from drkit.service.schedule.job_records import read_scheduler_facts
from drkit.vault.site import read_own_config
from drkit.web.mailbox import Mailbox
from drkit.web.server.login import issue_token
from drkit.web.server.settings import ServerSettings

_START_SECONDS = 60.0


class ConsoleLink(Value):
    """A link that works once. ``tunnel`` is the command that has to run first, if there is one."""

    url: str
    tunnel: str = ""


def run_console(config_file: Path | None, port: int | None, announce: Callable[[ConsoleLink], None], log: Log) -> None:
    """Serve the console until a signal arrives. If it is running already, only announce a new link.

    Raises:
        PreflightFailed: the web process cannot start, or has ended.
    """
    config, file = read_own_config(config_file)
    directory = ConsoleDirectory.of(config)
    if config.is_in_pod and config.kubernetes:
        tunnel = f"kubectl -n {config.kubernetes.namespace} port-forward deployment/drkit {config.web.port}"
        announce(_new_link(directory, config.web.port).replace(tunnel=tunnel))
        return
    Mailbox(directory).create()
    running = StateFile[int | None](directory.path / "port.json", int, default=None)
    try:
        with state.exclusive_lock(f"console-{directory.path.name}", "drkit web", 0, SchedulerLocked, lambda _: None):
            running.remove()
            server, port = _start_server(config, directory, config.web.port if port is None else port)
            running.write(port)
            # The scheduler answers if it is running: it may have secrets in its environment that this process has not.
            with supervise_console(config, file.resolve(), log, lambda: not read_scheduler_facts(config).running):
                announce(_new_link(directory, port))
                _wait_for_signal(server)
    except SchedulerLocked as error:
        if (port := poll(running.read, seconds=_START_SECONDS)) is None:
            raise PreflightFailed(f"the console of {error.message} does not start", "stop that process") from error
        announce(_new_link(directory, port))


def _start_server(config: Config, directory: ConsoleDirectory, port: int) -> tuple[subprocess.Popen[bytes], int]:
    """Return the web process and its port. It gets none of this process's environment, which may have secrets."""
    web = config.web.model_copy(update={"port": port})
    settings = ServerSettings(cluster=config.cluster.name, directory=directory.path, web=web)
    argv = (sys.executable, "-I", "-m", "drkit.web.server", settings.model_dump_json())
    server = process.spawn(argv, env={"PATH": "/usr/bin:/bin"}, stderr=sys.stderr.fileno(), cwd="/")
    line = server.stdout.readline().decode(errors="replace").strip() if server.stdout else ""
    if not line.isdecimal():
        process.stop(server)
        hint = "choose another port with --port" if "listen" in line else "drkit status --html FILE needs no server"
        raise PreflightFailed(line or "the web process has failed to start", hint)
    return server, int(line)


def _wait_for_signal(server: subprocess.Popen[bytes]) -> None:
    try:
        with suppress(KeyboardInterrupt):
            raise PreflightFailed(f"the web process has ended with status {server.wait()}", "run drkit web again")
        process.clear_interrupt()
    finally:
        process.stop(server)


def _new_link(directory: ConsoleDirectory, port: int) -> ConsoleLink:
    return ConsoleLink(url=f"http://127.0.0.1:{port}/login?token={issue_token(directory)}")
