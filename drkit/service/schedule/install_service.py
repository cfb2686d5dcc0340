"""Install and start the scheduler as a systemd service."""

from __future__ import annotations

import os
import subprocess
import sys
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
from drkit.providers.plugins import is_disposable
from drkit.service.schedule.job_records import read_scheduler_facts
from drkit.service.schedule.systemd_unit import generate_unit
from drkit.vault.points.archive_names import slug

INSTALL_VARIABLE = "DRKIT_INSTALL_SERVICE"
"""With the value 0, drkit installs no service."""
_UNITS = Path("/etc/systemd/system")
_SYSTEMD_MARKER = Path("/run/systemd/system")
_SECONDS = 60.0
_PASSWORD_SECONDS = 300
"""A rebuild must go on to verify its backup, also if the user has left the terminal."""
_SCRIPT = (
    'umask 022 && cat >"$1/$2.new" && mv "$1/$2.new" "$1/$2"'
    ' && systemctl daemon-reload && systemctl enable "$2" && systemctl restart "$2"'
)
_RUN_HINT = "keep this running: drkit schedule run"
_RETRY = "drkit schedule install"


def install_schedule(config: Config, file: Path, reporter: Reporter | None = None) -> Finding:
    """Make sure that a scheduler runs the jobs. Return a failure with the user's next command if that is impossible.

    Args:
        reporter: if it writes to a terminal, sudo may ask for the user's password there.
    """
    facts = read_scheduler_facts(config)
    message = "the scheduler is running" if facts.running else "another scheduler runs the jobs"
    if not (facts.running or facts.external):
        try:
            message = f"the scheduler is running as {_install(config, file, reporter)}"
        except DrkitError as error:
            return Finding.from_error(error, "schedule").replace(message=f"no backup is scheduled: {error.message}")
    return Finding(severity=Severity.OK, subject="schedule", message=message)


def find_volatile_setup(config: Config, file: Path) -> PreflightFailed | None:
    """Return an error if the next boot removes the configuration or one of its keys."""
    values = (reference.value for reference in find_secret_references(config))
    for path in (file, *(value.file if isinstance(value, Secret) else value for value in values)):
        # Tools such as systemd's credentials fill /run again at each boot.
        if path and state.is_in_memory(path) and (path == file or not path.is_relative_to("/run")):
            return PreflightFailed(
                f"{path} is in memory, so the service would stop working after a reboot",
                "move it to a disk; for an opened escrow bundle: drkit adopt",
            )
    return None


def _install(config: Config, file: Path, reporter: Reporter | None) -> str:
    _require_installable(config, file)
    text = generate_unit(config, file)

    hint = f"on a terminal, where sudo can ask for your password: {_RETRY}" if os.geteuid() else _RETRY
    try:
        name = _unit_name(config, text)
        status, errors = _run_as_root(["sh", "-c", _SCRIPT, "sh", str(_UNITS), name], text, reporter)
    except (OSError, process.DeadlineExceeded) as error:
        raise PreflightFailed(f"cannot install the service: {error}", hint) from error
    if status != 0:
        raise PreflightFailed(f"cannot install {name}: {process.tail(errors) or f'exit status {status}'}", hint)

    if not poll(lambda: read_scheduler_facts(config).running, seconds=_SECONDS, interval=0.2):
        raise PreflightFailed(f"{name} did not start", f"sudo journalctl --unit {name}")
    return name


def _run_as_root(argv: list[str], stdin: str, reporter: Reporter | None) -> tuple[int, str]:
    """Return the command's exit status and its standard error."""
    is_root = os.geteuid() == 0
    if not is_root and isinstance(reporter, TerminalReporter) and _is_in_foreground():
        with reporter.paused():
            return _run_with_password(argv, stdin)

    sudo = [] if is_root else ["sudo", "--non-interactive"]
    result = process.run([*sudo, *argv], stdin=stdin.encode(), deadline=_SECONDS)
    return result.status, result.stderr


def _run_with_password(argv: list[str], stdin: str) -> tuple[int, str]:
    # timeout sends SIGTERM, after which sudo turns the terminal's echo on again.
    timeout = ["timeout", "--foreground", str(_PASSWORD_SECONDS)]
    sudo = ["sudo", "--prompt=[sudo] password for %p, to install drkit's service: "]

    # The children of process.run have a process group of their own, and so cannot read from the terminal.
    result = subprocess.run(
        [*timeout, *sudo, *argv],
        input=stdin.encode(),
        env=process.clean_environment(),
        capture_output=True,
        check=False,
    )
    return result.returncode, result.stderr.decode(errors="replace")


def _is_in_foreground() -> bool:
    try:
        return os.tcgetpgrp(sys.stderr.fileno()) == os.getpgrp()
    except OSError:
        return False


def _require_installable(config: Config, file: Path) -> None:
    if os.environ.get(INSTALL_VARIABLE) == "0":
        raise PreflightFailed(f"{INSTALL_VARIABLE} is 0", _RUN_HINT)
    if is_disposable(config.drills.provider):
        raise PreflightFailed("a practice cluster gets no service", _RUN_HINT)
    if not _SYSTEMD_MARKER.is_dir():
        raise PreflightFailed("this machine does not run systemd", _RUN_HINT)
    if error := find_volatile_setup(config, file):
        raise error
    needed = (item.value for item in find_secret_references(config) if item.config_path[0] != "targets")
    variables = sorted({value.env for value in needed if isinstance(value, Secret) and value.env})
    if variables and not os.access(ENVIRONMENT_FILE, os.F_OK):
        raise PreflightFailed(
            f"a service would not have {', '.join(variables)}",
            f"write NAME=VALUE lines to {ENVIRONMENT_FILE} (mode 0600), then: {_RETRY}",
        )


def _unit_name(config: Config, text: str) -> str:
    """Leave ``drkit.service`` alone if it belongs to another cluster."""
    default = _UNITS / "drkit.service"
    description = next(line for line in text.splitlines() if line.startswith("Description="))
    if default.exists() and description not in default.read_text(encoding="utf-8").splitlines():
        return f"drkit-{slug(config.cluster.name)}.service"
    return default.name
