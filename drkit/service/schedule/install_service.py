"""Install and start the scheduler as a systemd service.

``drkit setup schedule install`` does this on request, and ``drkit init`` as one of its last steps. Only the script that
writes and starts the unit runs as root. The service runs as the current user.
"""

from __future__ import annotations

import itertools
import logging
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from drkit.common import process, state
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.findings import Finding, Severity
from drkit.common.progress import Reporter, TerminalReporter
from drkit.common.waiting import poll
from drkit.config.model import Config
from drkit.config.references import find_secret_references
from drkit.config.secrets import ENVIRONMENT_FILE
from drkit.config.sections import Secret
from drkit.earlier_formats.systemd_unit import belongs_to
from drkit.service.schedule.job_records import read_scheduler_facts
from drkit.service.schedule.systemd_unit import generate_unit, setup_marker
from drkit.target.providers.plugins import is_disposable
from drkit.vault.points.archive_names import slug

_log = logging.getLogger(__name__)

INSTALL_VARIABLE = "DRKIT_INSTALL_SERVICE"
"""If this environment variable is 0, drkit installs no service. If it is a directory, drkit only writes the unit there.

A supervisor other than systemd then runs the unit's command for as long as that file exists.
"""

_UNITS = Path("/etc/systemd/system")

_INSTALL_SECONDS = 60.0
_START_SECONDS = 60.0
_START_POLL_SECONDS = 0.2
_SUDO_RENEWAL_SECONDS = 60.0
"""sudo forgets a password after five minutes without a command, or after fifteen on Debian."""
_PASSWORD_SECONDS = 300
"""Limits the wait for sudo's password: a rebuild must go on to verify its backup, even if the user has left."""

_INSTALL_SCRIPT = (
    'umask 022 && cat >"$1/$2.new" && mv "$1/$2.new" "$1/$2"'
    ' && systemctl daemon-reload && systemctl enable "$2" && systemctl restart "$2"'
)
"""Writes its stdin to the directory ``$1`` as the unit ``$2``, and starts that unit."""

_REMOVE_SCRIPT = 'systemctl disable --now "$2" && rm "$1/$2" && systemctl daemon-reload'

_RUN_HINT = "keep this running: drkit setup schedule run"
_RETRY = "drkit setup schedule install"


def install_schedule(config: Config, file: Path, reporter: Reporter | None = None) -> Finding:
    """Make sure that a scheduler runs the jobs. Return a failure with the user's next command if that is impossible.

    Args:
        reporter: if it writes to a terminal, sudo may ask for the user's password there.
    """
    scheduler = read_scheduler_facts(config)
    if scheduler.running:
        return _success("the scheduler is running")
    if scheduler.external:
        return _success("another scheduler runs the jobs")

    try:
        unit_name = _install(config, file, reporter)
    except DrkitError as error:
        return Finding.from_error(error, "schedule").replace(message=f"no backup is scheduled: {error.message}")

    return _success(f"the scheduler is running as {unit_name}")


def is_service_installed(config: Config) -> bool:
    """Return whether this setup has a unit on this machine."""
    unit = _unit_without_systemd() or _UNITS / choose_unit_name(config)
    return unit.is_file()


def remove_service(config: Config, reporter: Reporter) -> None:
    """Stop and delete this setup's unit, if it has one, or raise ``PreflightFailed``."""
    if not is_service_installed(config):
        return

    if unit := _unit_without_systemd():
        unit.unlink()
        if not poll(lambda: not read_scheduler_facts(config).running, seconds=_START_SECONDS):
            raise PreflightFailed(f"{unit.name} did not stop")
        return

    name = choose_unit_name(config)
    hint = f"sudo systemctl disable --now {name} && sudo rm {_UNITS / name}"
    try:
        result = _run_as_root(["sh", "-c", _REMOVE_SCRIPT, "sh", str(_UNITS), name], "", reporter)
    except (OSError, process.DeadlineExceeded) as error:
        raise PreflightFailed(f"cannot remove {name}: {error}", hint) from error

    if result.status != 0:
        raise PreflightFailed(f"cannot remove {name}: {process.tail(result.stderr)}", hint)


@contextmanager
def holding_sudo(config: Config, file: Path) -> Iterator[None]:
    """If the service is missing, let sudo ask for its password now, and keep it from asking again during the block."""
    needs_sudo = not _is_root() and _is_in_foreground() and _awaits_installation(config, file)
    if not (needs_sudo and _has_logged_in_to_sudo()):
        yield
        return

    has_ended = threading.Event()

    def renew() -> None:
        while not has_ended.wait(_SUDO_RENEWAL_SECONDS):
            with suppress(OSError, process.DeadlineExceeded, DrkitError):  # the installation reports it
                _run_as_root(["true"], "", reporter=None)

    threading.Thread(target=renew, name="sudo", daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()


def _awaits_installation(config: Config, file: Path) -> bool:
    if _unit_without_systemd():
        return False

    return can_install_service(config, file) and not read_scheduler_facts(config).running


def _has_logged_in_to_sudo() -> bool:
    with suppress(OSError):
        return _run_with_password(["true"], "").status == 0
    return False


def can_install_service(config: Config, file: Path) -> bool:
    """Return whether the jobs are meant to run on this machine, and systemd can run them."""
    if config.kubernetes or config.schedule.external:
        return False

    try:
        _require_installable(config, file)
    except PreflightFailed:
        return False
    return True


def can_run_scheduler(config: Config) -> bool:
    """Return whether drkit's own scheduler runs on this machine, or ``install_schedule`` is expected to start it."""
    scheduler = read_scheduler_facts(config)
    return scheduler.running or (not scheduler.external and scheduler.has_systemd)


def find_volatile_setup(config: Config, file: Path) -> PreflightFailed | None:
    """Return an error if the next boot removes the configuration or one of its keys, and otherwise None."""
    for path in (file, *_key_files(config)):
        # Tools such as systemd's credentials write the keys in /run again at each boot.
        is_recreated_at_boot = path != file and path.is_relative_to("/run")

        if state.is_in_memory(path) and not is_recreated_at_boot:
            return PreflightFailed(
                f"{path} is in memory, so the service would stop working after a reboot",
                "move it to a disk; if the recovery key has opened it: drkit restore protect",
            )

    return None


def _key_files(config: Config) -> list[Path]:
    paths = []
    for reference in find_secret_references(config):
        path = reference.value.file if isinstance(reference.value, Secret) else reference.value
        if path is not None:
            paths.append(path)

    return paths


def _success(message: str) -> Finding:
    return Finding(severity=Severity.OK, subject="schedule", message=message)


def _install(config: Config, file: Path, reporter: Reporter | None) -> str:
    """Install the unit, wait until its scheduler runs, and return the unit's name."""
    if unit := _unit_without_systemd():
        state.write_durably(unit, generate_unit(config, file))
        name = unit.name
    else:
        name = _install_with_systemd(config, file, reporter)

    if not poll(lambda: read_scheduler_facts(config).running, seconds=_START_SECONDS, interval=_START_POLL_SECONDS):
        raise PreflightFailed(f"{name} did not start", f"sudo journalctl --unit {name}")
    return name


def _unit_without_systemd() -> Path | None:
    directory = Path(os.environ.get(INSTALL_VARIABLE, ""))
    return directory / "drkit.service" if directory.is_absolute() else None


def _install_with_systemd(config: Config, file: Path, reporter: Reporter | None) -> str:
    _require_installable(config, file)
    unit_text = generate_unit(config, file)

    hint = _RETRY if _is_root() else f"on a terminal, where sudo can ask for your password: {_RETRY}"
    try:
        name = choose_unit_name(config)
        result = _run_as_root(["sh", "-c", _INSTALL_SCRIPT, "sh", str(_UNITS), name], unit_text, reporter)
    except (OSError, process.DeadlineExceeded) as error:
        raise PreflightFailed(f"cannot install the service: {error}", hint) from error

    if result.status != 0:
        reason = process.tail(result.stderr) or f"exit status {result.status}"
        raise PreflightFailed(f"cannot install {name}: {reason}", hint)

    return name


def _require_installable(config: Config, file: Path) -> None:
    if _unit_without_systemd():
        return

    if os.environ.get(INSTALL_VARIABLE) == "0":
        raise PreflightFailed(f"{INSTALL_VARIABLE} is 0", _RUN_HINT)
    if is_disposable(config.drills.provider):
        raise PreflightFailed("a practice cluster gets no service", _RUN_HINT)
    if not read_scheduler_facts(config).has_systemd:
        raise PreflightFailed("this machine does not run systemd", _RUN_HINT)

    if error := find_volatile_setup(config, file):
        raise error

    # A service does not inherit the user's environment.
    variables = _secret_variables(config)
    if variables and not os.access(ENVIRONMENT_FILE, os.F_OK):
        raise PreflightFailed(
            f"a service would not have {', '.join(variables)}",
            f"write NAME=VALUE lines to {ENVIRONMENT_FILE} (mode 0600), then: {_RETRY}",
        )


def _secret_variables(config: Config) -> list[str]:
    """Return the names of the environment variables that hold secrets, except for those of restore targets."""
    variables = set()
    for reference in find_secret_references(config):
        section = reference.config_path[0]
        if section != "targets" and isinstance(reference.value, Secret) and reference.value.env:
            variables.add(reference.value.env)

    return sorted(variables)


def choose_unit_name(config: Config) -> str:
    """Return the first of ``drkit.service``, ``drkit-CLUSTER.service``, … that is this setup's, or else is free."""
    cluster = slug(config.cluster.name)
    marker = setup_marker(config.cluster.name, state.state_dir())

    installed = {unit.name: unit for unit in _UNITS.glob("drkit*.service") if unit.is_file()}
    for name, unit in installed.items():
        text = unit.read_text(encoding="utf-8")
        if marker in text.splitlines() or belongs_to(text, config.cluster.name, state.state_dir()):
            return name

    numbered = (f"drkit-{cluster}-{number}.service" for number in itertools.count(2))
    names = itertools.chain(["drkit.service", f"drkit-{cluster}.service"], numbered)
    return next(name for name in names if name not in installed)


def _run_as_root(argv: list[str], stdin: str, reporter: Reporter | None) -> process.Completed:
    if _is_root():
        return process.run(argv, stdin=stdin.encode(), deadline=_INSTALL_SECONDS)

    if isinstance(reporter, TerminalReporter) and _is_in_foreground():
        with reporter.paused():
            return _run_with_password(argv, stdin)

    _log.info("running sudo without a password: there is no terminal on which it could ask for one")
    return process.run(["sudo", "--non-interactive", *argv], stdin=stdin.encode(), deadline=_INSTALL_SECONDS)


def _run_with_password(argv: list[str], stdin: str) -> process.Completed:
    # timeout sends SIGTERM, after which sudo turns the terminal's echo on again.
    timeout = ["timeout", "--foreground", str(_PASSWORD_SECONDS)]
    sudo = ["sudo", "--prompt=[sudo] password for %p, for drkit's service: "]

    # The children of process.run have a process group of their own, and so cannot read from the terminal.
    result = subprocess.run(
        [*timeout, *sudo, *argv],
        input=stdin.encode(),
        env=process.clean_environment(),
        capture_output=True,
        check=False,
    )
    return process.Completed(result.returncode, result.stdout, result.stderr.decode(errors="replace"))


def _is_root() -> bool:
    return os.geteuid() == 0


def _is_in_foreground() -> bool:
    """Return whether stderr is a terminal, and this process may read from it."""
    try:
        return os.tcgetpgrp(sys.stderr.fileno()) == os.getpgrp()
    except OSError:
        return False
