"""Install and start the scheduler as a systemd service."""

from __future__ import annotations

import os
from pathlib import Path

from drkit.common import process, state
from drkit.common.config.model import Config
from drkit.common.config.references import find_secret_references
from drkit.common.config.secrets import ENVIRONMENT_FILE
from drkit.common.config.sections import Secret
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.findings import Finding, Severity
from drkit.common.waiting import poll
from drkit.providers.plugins import is_disposable
from drkit.service.schedule.job_records import read_scheduler_facts
from drkit.service.schedule.systemd_unit import generate_unit
from drkit.vault.points.archive_names import slug

INSTALL_VARIABLE = "DRKIT_INSTALL_SERVICE"
"""With the value 0, drkit installs no service."""
_UNITS, _SYSTEMD_MARKER = Path("/etc/systemd/system"), Path("/run/systemd/system")
_SECONDS = 60.0
_SCRIPT = (
    'umask 022 && cat >"$1/$2.new" && mv "$1/$2.new" "$1/$2"'
    ' && systemctl daemon-reload && systemctl enable "$2" && systemctl restart "$2"'
)
_RUN_HINT = "keep this running: drkit schedule run"
_RETRY = "drkit schedule install"


def install_schedule(config: Config, file: Path) -> Finding:
    """Make sure that a scheduler runs the jobs. Return a failure with the user's next command if that is impossible."""
    facts = read_scheduler_facts(config)
    message = "the scheduler is running" if facts.running else "another scheduler runs the jobs"
    if not (facts.running or facts.external):
        try:
            message = f"the scheduler is running as {_install(config, file)}"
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


def _install(config: Config, file: Path) -> str:
    _require_installable(config, file)
    text = generate_unit(config, file)
    sudo = ["sudo", "--non-interactive"] if os.geteuid() else []
    hint = f"sudo -v && {_RETRY}" if sudo else _RETRY
    try:
        name = _unit_name(config, text)
        argv = [*sudo, "sh", "-c", _SCRIPT, "sh", str(_UNITS), name]
        result = process.run(argv, stdin=text.encode(), deadline=_SECONDS)
    except (OSError, process.DeadlineExceeded) as error:
        raise PreflightFailed(f"cannot install the service: {error}", hint) from error
    if result.status != 0:
        raise PreflightFailed(f"cannot install {name}: {process.tail(result.stderr)}", hint)
    if not poll(lambda: read_scheduler_facts(config).running, seconds=_SECONDS, interval=0.2):
        raise PreflightFailed(f"{name} did not start", f"sudo journalctl --unit {name}")
    return name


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
