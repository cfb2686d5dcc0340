"""Checks of the vaults: access, passphrase, free space, Borg version and clock skew."""

from __future__ import annotations

import configparser
import shlex
import shutil
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from drkit.cluster.nodes.inventory import is_local_address
from drkit.common import process
from drkit.common.check_runner import CheckSpec, passed, warning
from drkit.common.errors import NoRepository, VaultUnreachable
from drkit.common.findings import Finding, Severity
from drkit.config import secrets
from drkit.config.model import Config
from drkit.config.sections import VaultConfig
from drkit.vault import borg_command
from drkit.vault.borg import BorgVault, repository_from_config, require_creatable
from drkit.vault.local_state import missing_repository_error
from drkit.vault.points import archive_names
from drkit.vault.ssh_multiplexer import shared_connection

MAX_SKEW_SECONDS = 2.0
"""Too small to affect leases or the order of recovery points."""
NTP_HINT = "enable NTP on both machines: timedatectl set-ntp true"

_OPEN_TIMEOUT = 300.0
"""Borg may first have to rebuild its cache of the index."""
_COMMAND_TIMEOUT = 20.0
_MIN_FREE_FRACTION = 0.05
_GIB = 1024**3
_DF_FIELDS = 6
_VERSION_WORDS = 2
_SSH_FAILED = 255
"""ssh's own exit status (ssh, "EXIT STATUS")."""
_MIN_BORG_VERSION = (1, 2)
_MAX_BORG_VERSION = (1, 4)


@dataclass(frozen=True)
class ClockSkew:
    """How far a remote clock is ahead, and the measurement error (half the round trip), in seconds."""

    ahead: float
    error: float

    @property
    def excessive(self) -> bool:
        """Whether the skew exceeds the limit even after allowing for the measurement error."""
        return abs(self.ahead) - self.error > MAX_SKEW_SECONDS

    def __str__(self) -> str:
        if not self.excessive:
            return "clock is in sync"
        return f"clock is {abs(self.ahead):.1f} s {'ahead of' if self.ahead > 0 else 'behind'} this machine"


def compute_skew(before: float, output: str, after: float) -> ClockSkew | None:
    """Return the skew for the output of ``date +%s.%N`` run between two local times, or None if it is not a time.

    BusyBox does not support ``%N``, which adds half a second of error.
    """
    seconds, _, fraction = output.strip().partition(".")
    if not seconds.isdigit():
        return None
    exact = fraction.isdigit()
    remote_time = float(f"{seconds}.{fraction}") if exact else float(seconds) + 0.5
    return ClockSkew(remote_time - (before + after) / 2, (after - before) / 2 + (0.0 if exact else 0.5))


@dataclass(frozen=True)
class DiskSpace:
    """Free and total space of a file system, in bytes."""

    free: int
    total: int

    @property
    def is_low(self) -> bool:
        return self.free < self.total * _MIN_FREE_FRACTION

    def __str__(self) -> str:
        return f"{self.free / _GIB:.1f} of {self.total / _GIB:.1f} GiB free"


def repository_checks(config: Config) -> list[CheckSpec]:
    """Return checks that open each vault with each of its SSH keys."""
    checks = []
    code = VaultUnreachable.exit_code
    for name, vault in config.vaults.items():
        action = partial(_check_vault, config, name, vault)
        checks.append(CheckSpec(f"vault {name}", action, _OPEN_TIMEOUT, timeout_exit_code=code))
        if vault.ssh.prune_key is not None:
            pruning = partial(action, pruning=True)
            checks.append(CheckSpec(f"vault {name} with prune_key", pruning, _OPEN_TIMEOUT, timeout_exit_code=code))
    return checks


def storage_checks(config: Config) -> list[CheckSpec]:
    """Return checks of each vault's storage. They only warn, because backups still work."""
    return [
        CheckSpec(
            f"storage of vault {name}",
            partial(_check_storage, config, vault),
            warn_only=True,
            depends_on=f"vault {name}",
        )
        for name, vault in config.vaults.items()
    ]


def _check_vault(config: Config, name: str, vault: VaultConfig, *, pruning: bool = False) -> str:
    borg_vault = BorgVault(
        name,
        repository_from_config(vault, pruning=pruning),
        secrets.fetch(vault.passphrase, f"vaults.{name}.passphrase"),
    )
    borg_vault.outage_seconds = 0  # a check reports the present state
    try:
        archives = borg_vault.archives()
    except NoRepository as error:
        if borg_vault.is_recorded:
            raise missing_repository_error(borg_vault, error) from error
        require_creatable(vault.url)
        return f"{vault.url}: reachable; no repository yet, the first backup creates it"
    cluster = archive_names.slug(config.cluster.name)
    points = {
        parts.point
        for archive in archives
        if (parts := archive_names.parse_archive_name(archive.name))
        and parts.cluster == cluster
        and parts.part == archive_names.DESCRIPTOR
    }
    return f"{vault.url}: opened with the passphrase; {len(points)} recovery points"


def _check_storage(config: Config, vault: VaultConfig) -> Finding:
    if vault.is_remote:
        return _check_remote_storage(vault, shared_connection(vault.url, vault.ssh).shell())
    note = _check_local_storage(Path(vault.url))
    local_server = next(
        (server.name for server in config.cluster.servers if server.address and is_local_address(server.address)), None
    )
    if local_server is None:
        return note
    hint = "; ".join(filter(None, (note.hint, "use storage outside the cluster, such as a Storage Box")))
    message = f"{note.message}; stored on {local_server}, and would be lost with the cluster"
    return warning(message, hint)


def _check_local_storage(path: Path) -> Finding:
    existing = next(candidate for candidate in (path, *path.parents) if candidate.exists())
    usage = shutil.disk_usage(existing)
    space = DiskSpace(usage.free, usage.total)
    details = [str(space)]
    config = configparser.ConfigParser(interpolation=None)
    try:
        append_only = config.read(path / "config") and config.get("repository", "append_only", fallback="0") == "1"
    except (configparser.Error, UnicodeDecodeError):
        append_only = False
    details.append("append-only" if append_only else "not append-only: an intruder on this machine can delete it")
    note = _storage_note(details, space, None)
    # A hint makes the default output show the result.
    return note if append_only or note.hint else note.replace(hint="keep a copy on an append-only Storage Box too")


def _check_remote_storage(vault: VaultConfig, shell: str) -> Finding:
    """Inspect the vault's host. A key restricted to ``borg serve`` can read only Borg's version."""
    details = [_check_remote_borg(vault, shell)]
    free = run_remote(vault, ["df", "-Pk", "."], shell)
    space = parse_df(free.stdout.decode(errors="replace")) if free.status == 0 else None
    if space is None:
        details.append(
            "free space, append-only mode and clock are unknown, because the key can run only Borg on this port"
        )
        return passed("; ".join(details))
    details += [str(space), "not append-only: the key can run programs other than Borg"]
    before = time.time()
    date = run_remote(vault, ["date", "+%s.%N"], shell)
    skew = compute_skew(before, date.stdout.decode(errors="replace"), time.time()) if date.status == 0 else None
    return _storage_note(details, space, skew)


def _storage_note(details: list[str], space: DiskSpace, skew: ClockSkew | None) -> Finding:
    details += [str(skew)] if skew else []
    hints = ["free space with drkit prune, or use a larger disk"] if space.is_low else []
    hints += [NTP_HINT] if skew is not None and skew.excessive else []
    severity = Severity.WARNING if hints else Severity.OK
    return Finding(severity=severity, message="; ".join(details), hint="; ".join(hints))


def _check_remote_borg(vault: VaultConfig, shell: str) -> str:
    """Check the remote Borg version. A forced ``borg serve`` command also responds to ``--version``."""
    program = vault.remote_path or "borg"
    result = run_remote(vault, [program, "--version"], shell)
    if result.status == _SSH_FAILED:
        raise VaultUnreachable(f"{vault.url}: unreachable\n{process.tail(result.stderr)}", "see the vault check above")
    words = result.stdout.decode(errors="replace").split()
    if result.status != 0 or len(words) != _VERSION_WORDS or not words[1][0].isdigit():
        raise VaultUnreachable(
            f"{vault.url}: {program} --version failed on the remote host: {process.tail(result.stderr)}",
            "set remote_path to the remote Borg program (on a Storage Box: borg-1.4)",
        )
    version = tuple(int(part) for part in words[1].split(".")[:2] if part.isdigit())
    if not _MIN_BORG_VERSION <= version <= _MAX_BORG_VERSION:
        raise VaultUnreachable(
            f"{vault.url}: the remote host has Borg {words[1]}; expected 1.2 or 1.4",
            "set remote_path, for example to borg-1.4",
        )
    return f"Borg {words[1]} on the remote host"


def run_remote(vault: VaultConfig, argv: list[str], shell: str = "") -> process.Completed:
    """Run a command on the vault's host with the key that backups use, through ``shell`` or a new login."""
    parts = urlsplit(vault.url)
    target = f"{parts.username}@{parts.hostname}" if parts.username else str(parts.hostname)
    port = ["-p", str(parts.port)] if parts.port else []
    line = [*shlex.split(shell or borg_command.remote_shell(vault.ssh)), *port, target, shlex.join(argv)]
    try:
        return process.run(line, deadline=_COMMAND_TIMEOUT, env=process.clean_environment())
    except process.DeadlineExceeded as error:
        raise VaultUnreachable(f"{vault.url}: {error}") from error


def parse_df(output: str) -> DiskSpace | None:
    """Parse the output of ``df -Pk``. Return None if the format is unexpected."""
    lines = output.splitlines()
    fields = lines[-1].split() if len(lines) > 1 else []
    numbers = [field for field in fields[1:4] if field.isdigit()]
    if len(fields) < _DF_FIELDS or len(numbers) != 3:  # noqa: PLR2004 - total, used, free
        return None
    return DiskSpace(int(numbers[2]) * 1024, int(numbers[0]) * 1024)
