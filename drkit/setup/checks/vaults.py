"""``drkit check`` for the vaults: access, passphrase, free space, Borg version and clock skew.

A check fails by raising an error. Otherwise it returns a finding, or just the message of its success.
"""

from __future__ import annotations

import configparser
import re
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
from drkit.common.findings import Finding
from drkit.config import secrets
from drkit.config.model import Config
from drkit.config.sections import VaultConfig
from drkit.vault import borg_command
from drkit.vault.borg import BorgVault, repository_from_config, require_creatable
from drkit.vault.local_state import missing_repository_error
from drkit.vault.points import archive_names
from drkit.vault.ssh_multiplexer import shared_connection

MAX_SKEW_SECONDS = 2.0
"""A skew up to this is too small to affect leases or the order of recovery points."""
NTP_HINT = "enable NTP on both machines: timedatectl set-ntp true"
SSH_FAILED = 255
"""The exit status with which ssh reports its own failure, and not that of the command (ssh(1), "EXIT STATUS")."""

_OPEN_SECONDS = 300.0
"""Borg may first have to rebuild its cache of the index."""
_COMMAND_SECONDS = 20.0

_MIN_FREE_FRACTION = 0.05
_KIB = 1024
_GIB = 1024**3
_DF_COLUMNS = 6

_BORG_VERSION_OUTPUT = re.compile(r"\S+\s+(?P<version>\d\S*)")
"""Such as ``borg 1.4.0``."""
_MIN_BORG_VERSION = (1, 2)
_MAX_BORG_VERSION = (1, 4)


@dataclass(frozen=True)
class ClockSkew:
    """How far a remote clock is ahead of this machine's, and the largest error of that measurement, in seconds."""

    ahead: float
    """Negative if the remote clock is behind."""
    error: float

    @property
    def excessive(self) -> bool:
        """Whether the skew exceeds the limit even after allowing for the measurement error."""
        return abs(self.ahead) - self.error > MAX_SKEW_SECONDS

    def __str__(self) -> str:
        if not self.excessive:
            return "clock is in sync"

        direction = "ahead of" if self.ahead > 0 else "behind"
        return f"clock is {abs(self.ahead):.1f} s {direction} this machine"


def compute_skew(before: float, output: str, after: float) -> ClockSkew | None:
    """Return the skew that the output of a remote ``date +%s.%N`` shows, or None if the output is not a time.

    The command ran between ``before`` and ``after``, which are Unix times on this machine. Its time is compared with
    their middle, so the error is half the round trip.
    """
    seconds, _, fraction = output.strip().partition(".")
    if not seconds.isdigit():
        return None

    local_time = (before + after) / 2
    error = (after - before) / 2

    if fraction.isdigit():
        remote_time = float(f"{seconds}.{fraction}")
    else:
        # BusyBox does not support %N, so assume the middle of the second.
        remote_time = float(seconds) + 0.5
        error += 0.5

    return ClockSkew(ahead=remote_time - local_time, error=error)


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


def parse_df(output: str) -> DiskSpace | None:
    """Parse the output of ``df -Pk``, or return None if it has another format.

    It looks like this::

        Filesystem 1024-blocks   Used Available Capacity Mounted on
        /dev/sda1      1000000 900000    100000      90% /home
    """
    rows = output.splitlines()[1:]
    if not rows:
        return None

    columns = rows[-1].split()
    if len(columns) < _DF_COLUMNS:
        return None

    _file_system, total, used, free, *_ = columns
    if not (total.isdigit() and used.isdigit() and free.isdigit()):
        return None

    return DiskSpace(free=int(free) * _KIB, total=int(total) * _KIB)


def repository_checks(config: Config) -> list[CheckSpec]:
    """Return checks that open each vault: with the SSH key for backups, and with the one for pruning."""
    exit_code = VaultUnreachable.exit_code

    checks = []
    for name, vault in config.vaults.items():
        action = partial(_check_vault, config, name, vault, pruning=False)
        checks.append(CheckSpec(f"vault {name}", action, _OPEN_SECONDS, timeout_exit_code=exit_code))

        if vault.ssh.prune_key is not None:
            action = partial(_check_vault, config, name, vault, pruning=True)
            checks.append(CheckSpec(f"vault {name} with prune_key", action, _OPEN_SECONDS, timeout_exit_code=exit_code))

    return checks


def _check_vault(config: Config, name: str, vault: VaultConfig, *, pruning: bool) -> str:
    repository = repository_from_config(vault, pruning=pruning)
    passphrase = secrets.fetch(vault.passphrase, f"vaults.{name}.passphrase")
    borg_vault = BorgVault(name, repository, passphrase)
    borg_vault.outage_seconds = 0  # a check reports the present state, and does not wait for an outage to end

    try:
        archives = borg_vault.archives()
    except NoRepository as error:
        if borg_vault.is_recorded:  # this machine has used the repository before
            raise missing_repository_error(borg_vault, error) from error

        require_creatable(vault.url)
        return f"{vault.url}: reachable; no repository yet, the first backup creates it"

    cluster = archive_names.slug(config.cluster.name)
    points = archive_names.sealed_point_ids(cluster, (archive.name for archive in archives))
    return f"{vault.url}: opened with the passphrase; {len(points)} recovery points"


def storage_checks(config: Config) -> list[CheckSpec]:
    """Return checks of each vault's storage. They only warn, because backups still work."""
    checks = []
    for name, vault in config.vaults.items():
        action = partial(_check_storage, config, vault)
        checks.append(CheckSpec(f"storage of vault {name}", action, warn_only=True, depends_on=f"vault {name}"))

    return checks


def _check_storage(config: Config, vault: VaultConfig) -> Finding:
    if vault.is_remote:
        return _check_remote_storage(vault)

    finding = _check_local_storage(Path(vault.url))
    k3s_server = _local_k3s_server(config)
    if k3s_server is None:
        return finding

    hint = "use storage outside the cluster, such as a Storage Box"
    if finding.hint:
        hint = f"{finding.hint}; {hint}"
    return warning(f"{finding.message}; stored on {k3s_server}, and would be lost with the cluster", hint)


def _local_k3s_server(config: Config) -> str | None:
    """Return the name of this machine in ``cluster.servers``, or None if it is not among them."""
    for server in config.cluster.servers:
        if server.address and is_local_address(server.address):
            return server.name
    return None


def _check_local_storage(repository: Path) -> Finding:
    # The directory may not exist before the first backup.
    nearest_existing = next(path for path in (repository, *repository.parents) if path.exists())
    usage = shutil.disk_usage(nearest_existing)
    space = DiskSpace(free=usage.free, total=usage.total)

    if _is_append_only(repository):
        return _judge_storage(f"{space}; append-only", space)

    # This is not a warning, but a hint makes the default output show it.
    finding = _judge_storage(f"{space}; not append-only: an intruder on this machine can delete it", space)
    return finding.replace(hint=finding.hint or "keep a vault on an append-only Storage Box too")


def _is_append_only(repository: Path) -> bool:
    borg_config = configparser.ConfigParser(interpolation=None)
    try:
        borg_config.read(repository / "config")  # ignores a missing file
    except (configparser.Error, UnicodeDecodeError):
        return False

    return borg_config.get("repository", "append_only", fallback="0") == "1"


def _check_remote_storage(vault: VaultConfig) -> Finding:
    """Inspect the machine that stores a vault. A key restricted to ``borg serve`` can read only Borg's version."""
    shell = shared_connection(vault.url, vault.ssh).shell()
    borg = _check_remote_borg(vault, shell)

    space = _read_remote_space(vault, shell)
    if space is None:
        unknown = "free space, append-only mode and clock are unknown, because the key can run only Borg on this port"
        return passed(f"{borg}; {unknown}")

    message = f"{borg}; {space}; not append-only: the key can run programs other than Borg"
    skew = _measure_remote_skew(vault, shell)
    if skew:
        message += f"; {skew}"

    return _judge_storage(message, space, skew)


def _read_remote_space(vault: VaultConfig, shell: str) -> DiskSpace | None:
    result = run_remote(vault, ["df", "-Pk", "."], shell)
    if result.status != 0:
        return None
    return parse_df(result.stdout.decode(errors="replace"))


def _measure_remote_skew(vault: VaultConfig, shell: str) -> ClockSkew | None:
    before = time.time()
    result = run_remote(vault, ["date", "+%s.%N"], shell)
    if result.status != 0:
        return None
    return compute_skew(before, result.stdout.decode(errors="replace"), after=time.time())


def _judge_storage(message: str, space: DiskSpace, skew: ClockSkew | None = None) -> Finding:
    """Return the message as a warning if space is low or the clock is wrong, and otherwise as a success."""
    hints = []
    if space.is_low:
        hints.append("free space with drkit prune, or use a larger disk")
    if skew and skew.excessive:
        hints.append(NTP_HINT)

    if hints:
        return warning(message, "; ".join(hints))
    return passed(message)


def _check_remote_borg(vault: VaultConfig, shell: str) -> str:
    """Require a supported Borg, and describe it. A forced ``borg serve`` command also responds to ``--version``."""
    program = vault.remote_path or "borg"
    result = run_remote(vault, [program, "--version"], shell)
    if result.status == SSH_FAILED:
        raise VaultUnreachable(f"{vault.url}: unreachable\n{process.tail(result.stderr)}", "see the vault check above")

    match = _BORG_VERSION_OUTPUT.fullmatch(result.stdout.decode(errors="replace").strip())
    if result.status != 0 or match is None:
        raise VaultUnreachable(
            f"{vault.url}: {program} --version failed on the remote machine: {process.tail(result.stderr)}",
            "set remote_path to the remote Borg program (on a Storage Box: borg-1.4)",
        )

    version = match["version"]
    major_minor = tuple(int(part) for part in version.split(".")[:2] if part.isdigit())
    if not _MIN_BORG_VERSION <= major_minor <= _MAX_BORG_VERSION:
        raise VaultUnreachable(
            f"{vault.url}: the remote machine has Borg {version}; expected 1.2 or 1.4",
            "set remote_path, for example to borg-1.4",
        )

    return f"Borg {version} on the remote machine"


def run_remote(vault: VaultConfig, argv: list[str], shell: str = "") -> process.Completed:
    """Run a command on the vault's machine with the key that backups use. A failed login has the status ``SSH_FAILED``.

    Args:
        shell: the ssh command of a shared connection. Without it, this is a new login.

    Raises:
        VaultUnreachable: the command does not end in time.
    """
    url = urlsplit(vault.url)
    destination = f"{url.username}@{url.hostname}" if url.username else str(url.hostname)

    ssh_argv = shlex.split(shell or borg_command.remote_shell(vault.ssh))
    if url.port:
        ssh_argv += ["-p", str(url.port)]
    ssh_argv += [destination, shlex.join(argv)]

    try:
        return process.run(ssh_argv, deadline=_COMMAND_SECONDS, env=process.clean_environment())
    except process.DeadlineExceeded as error:
        raise VaultUnreachable(f"{vault.url}: {error}") from error
