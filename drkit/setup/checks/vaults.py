"""``drkit setup check`` for the vaults: access, passphrase, free space, Borg version and clock skew.

A check fails by raising an error. Otherwise it returns a finding, or just the message of its success.
"""

from __future__ import annotations

import configparser
import re
import threading
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from drkit.cluster.nodes.inventory import is_local_address
from drkit.common import process
from drkit.common.check_runner import CheckSpec, passed, warning
from drkit.common.errors import NoRepository, VaultUnreachable
from drkit.common.findings import Finding
from drkit.config import secrets
from drkit.config.model import Config
from drkit.config.sections import VaultConfig
from drkit.setup.vault_keys import space_key_options
from drkit.vault.borg import BorgVault, repository_from_config, require_creatable
from drkit.vault.fill_level import DiskSpace, find_storages, measure_directory, measure_space, parse_df
from drkit.vault.points import archive_names
from drkit.vault.ssh_commands import SSH_FAILED, run_remote, with_key
from drkit.vault.ssh_multiplexer import shared_connection

MAX_SKEW_SECONDS = 2.0
"""A skew up to this is too small to affect leases or the order of recovery points."""
NTP_HINT = "enable NTP on both machines: timedatectl set-ntp true"

_OPEN_SECONDS = 300.0
"""Borg may first have to rebuild its cache of the index."""
_OTHER_LOGIN = threading.Lock()
"""Checks run in parallel, and a Storage Box accepts ten connections. So the keys for maintenance take turns."""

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


def repository_checks(config: Config) -> list[CheckSpec]:
    """Return checks that open each vault: with the SSH key for backups, and with the one for pruning."""
    exit_code = VaultUnreachable.exit_code

    checks = []
    for name, vault in config.vaults.items():
        action = partial(_check_backup_key, config, name, vault)
        checks.append(CheckSpec(f"vault {name}", action, _OPEN_SECONDS, timeout_exit_code=exit_code))

        if vault.ssh.prune_key is not None:
            action = partial(_check_prune_key, config, name, vault)
            checks.append(CheckSpec(f"vault {name} with prune_key", action, _OPEN_SECONDS, timeout_exit_code=exit_code))

    return checks


def _check_backup_key(config: Config, name: str, vault: VaultConfig) -> str:
    return _check_vault(config, vault, _open_vault(config, name, pruning=False))


def _check_prune_key(config: Config, name: str, vault: VaultConfig) -> str:
    with _OTHER_LOGIN:
        borg_vault = _open_vault(config, name, pruning=True)
        try:
            return _check_vault(config, vault, borg_vault)
        finally:
            if vault.ssh.prune_key != vault.ssh.key:
                borg_vault.disconnect()


def _open_vault(config: Config, name: str, *, pruning: bool) -> BorgVault:
    vault = config.vaults[name]
    repository = repository_from_config(vault, pruning=pruning)
    passphrase = secrets.fetch(vault.passphrase, f"vaults.{name}.passphrase")
    borg_vault = BorgVault(name, repository, passphrase, cluster=config.cluster.name)
    borg_vault.outage_seconds = 0  # a check reports the present state, and does not wait for an outage to end
    return borg_vault


def _check_vault(config: Config, vault: VaultConfig, borg_vault: BorgVault) -> str:
    try:
        archives = borg_vault.archives()
    except NoRepository as error:
        if borg_vault.was_used:
            raise borg_vault.missing_error(error) from error

        require_creatable(vault.url)
        return f"{vault.url}: reachable; no repository yet, the first backup creates it"

    cluster = archive_names.slug(config.cluster.name)
    points = archive_names.sealed_point_ids(cluster, (archive.name for archive in archives))
    return f"{vault.url}: opened with the passphrase; {len(points)} backups"


def storage_checks(config: Config) -> list[CheckSpec]:
    """Return checks of each vault's storage. They only warn, because backups still work."""
    checks = []
    for name, vault in config.vaults.items():
        action = partial(_check_storage, config, vault)
        checks.append(CheckSpec(f"storage of vault {name}", action, warn_only=True, depends_on=f"vault {name}"))

    for storage in find_storages(config):
        if storage.settings.is_remote and storage.settings.ssh.space_key:
            check = CheckSpec(
                f"fill level of vault {storage.label}",
                partial(_check_fill_level, storage.settings),
                _OPEN_SECONDS,
                warn_only=True,
                depends_on=f"vault {storage.vaults[0]}",
            )
            checks.append(check)

    return checks


def _check_fill_level(vault: VaultConfig) -> Finding:
    with _OTHER_LOGIN:
        space = measure_space(vault)
        other_command = run_remote(with_key(vault, vault.ssh.space_key), ["pwd"])

    if other_command.stdout.startswith(b"/"):
        hint = f"start the key's line in .ssh/authorized_keys with {space_key_options(vault.url)}"
        return warning(f"{space}; ssh.space_key has a shell and can delete all backups", hint)
    return _judge_storage(str(space), space)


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
    space = measure_directory(nearest_existing)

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
    with shared_connection(vault.url, vault.ssh).session() as ssh:
        return _inspect_remote_storage(vault, ssh.command)


def _inspect_remote_storage(vault: VaultConfig, shell: str) -> Finding:
    borg = _check_remote_borg(vault, shell)

    space = _read_remote_space(vault, shell)
    if space is None:
        unknown = "append-only mode and clock are unknown, because the key can run only Borg on this port"
        if vault.ssh.space_key:
            return passed(f"{borg}; {unknown}")

        hint = f"to watch the fill level, add an ssh.space_key whose line starts with {space_key_options(vault.url)}"
        return passed(f"{borg}; free space, {unknown}", hint)

    message = f"{borg}; {space}; not append-only: the key can run programs other than Borg"
    skew = _measure_remote_skew(vault, shell)
    if skew:
        message += f"; {skew}"

    return _judge_storage(message, space, skew)


def _read_remote_space(vault: VaultConfig, shell: str) -> DiskSpace | None:
    result = run_remote(vault, ["df", "-m", "."], shell)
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
    if space.is_nearly_full:
        hints.append("free space with drkit backups prune, or use a larger disk")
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
