"""Whether each vault is reached and opened, has room, and what is there beside the repository."""

from __future__ import annotations

import configparser
import shlex
import shutil
import time
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from drkit import process
from drkit.checks import clocks
from drkit.checks.result import Look, Seen
from drkit.cluster.local import is_here
from drkit.config import secrets
from drkit.errors import NoRepository, VaultUnreachable
from drkit.points import names
from drkit.vault import borg_command
from drkit.vault.borg import BorgVault
from drkit.vault.configured import repository

if TYPE_CHECKING:
    from drkit.config.model import Config, VaultConfig

_SECONDS = 300.0
"""Borg may first have to rebuild its cache of the index."""
_ASK_SECONDS = 20.0
_LEAST_FREE = 0.05
_GIB = 1024**3
_DF_FIELDS = 6
_VERSION_WORDS = 2
_SSH_FAILED = 255
"""ssh's own exit status (ssh, "EXIT STATUS")."""
_OLDEST, _NEWEST = (1, 2), (1, 4)


@dataclass(frozen=True)
class Room:
    """Free and total space of a file system, in bytes."""

    free: int
    total: int

    @property
    def scarce(self) -> bool:
        return self.free < self.total * _LEAST_FREE

    def __str__(self) -> str:
        return f"{self.free / _GIB:.1f} of {self.total / _GIB:.1f} GiB free"


def looks(config: Config) -> list[Look]:
    """Return checks that open each vault with each of its SSH keys."""
    checks = []
    for key, vault in config.vaults.items():
        name = str(key)
        code = VaultUnreachable.exit_code
        checks.append(Look(f"vault {name}", partial(_open, config, name, vault), _SECONDS, late_code=code))
        if vault.ssh.prune_key is not None:
            pruning = partial(_open, config, name, vault, pruning=True)
            checks.append(Look(f"vault {name} with prune_key", pruning, _SECONDS, late_code=code))
    return checks


def places(config: Config) -> list[Look]:
    """Return checks of each vault's storage. They only warn, because backups still work."""
    return [
        Look(f"storage of vault {name}", partial(_place, config, vault), warns=True)
        for name, vault in config.vaults.items()
    ]


def _open(config: Config, name: str, vault: VaultConfig, *, pruning: bool = False) -> str:
    borg_vault = BorgVault(
        name, repository(vault, pruning=pruning), secrets.fetch(vault.passphrase, f"vaults.{name}.passphrase")
    )
    try:
        archives = borg_vault.archives()
    except NoRepository:
        return f"{vault.url}: reachable; no repository yet, the first backup creates it"
    cluster = names.slug(config.cluster.name)
    points = {
        parts.point
        for archive in archives
        if (parts := names.parse(archive.name)) and parts.cluster == cluster and parts.part == names.DESCRIPTOR
    }
    return f"{vault.url}: opened with the passphrase; {len(points)} recovery points"


def _place(config: Config, vault: VaultConfig) -> Seen:
    if vault.is_remote:
        return _remote(vault)
    note = _local(Path(vault.url))
    local_server = next((server.name for server in config.cluster.servers if server.address and is_here(server.address)), None)
    if local_server is None:
        return note
    hint = "; ".join(filter(None, (note.hint, "use storage outside the cluster, such as a Storage Box")))
    return replace(note, message=f"{note.said}; stored on {local_server}, and would be lost with the cluster", warning=True, hint=hint)


def _local(path: Path) -> Seen:
    existing = next(candidate for candidate in (path, *path.parents) if candidate.exists())
    usage = shutil.disk_usage(existing)
    space = Room(usage.free, usage.total)
    details = [str(space)]
    config = configparser.ConfigParser(interpolation=None)
    try:
        append_only = config.read(path / "config") and config.get("repository", "append_only", fallback="0") == "1"
    except (configparser.Error, UnicodeDecodeError):
        append_only = False
    details.append("append-only" if append_only else "not append-only: an intruder on this machine can delete it")
    return _judged(details, space, None)


def _remote(vault: VaultConfig) -> Seen:
    """Inspect the vault's host. A key restricted to ``borg serve`` can read only Borg's version."""
    details = [_version(vault)]
    free = run_remote(vault, ["df", "-Pk", "."])
    space = room_of(free.stdout.decode(errors="replace")) if free.status == 0 else None
    if space is None:
        details.append(
            "free space, append-only mode and clock are unknown, because the key can run only Borg on this port"
        )
        return Seen("; ".join(details))
    details += [str(space), "not append-only: the key can run programs other than Borg"]
    before = time.time()
    date = run_remote(vault, ["date", "+%s.%N"])
    skew = clocks.skew(before, date.stdout.decode(errors="replace"), time.time()) if date.status == 0 else None
    return _judged(details, space, skew)


def _judged(said: list[str], room: Room, skew: clocks.Skew | None) -> Seen:
    said += [str(skew)] if skew else []
    hints = ["free space with drkit prune, or use a larger disk"] if room.scarce else []
    hints += [clocks.HINT] if skew is not None and skew.bad else []
    return Seen("; ".join(said), warning=bool(hints), hint="; ".join(hints))


def _version(vault: VaultConfig) -> str:
    """Check the remote Borg version. A forced ``borg serve`` command also responds to ``--version``."""
    program = vault.remote_path or "borg"
    result = run_remote(vault, [program, "--version"])
    if result.status == _SSH_FAILED:
        raise VaultUnreachable(f"{vault.url}: unreachable\n{process.tail(result.stderr)}", "see the vault check above")
    words = result.stdout.decode(errors="replace").split()
    if result.status != 0 or len(words) != _VERSION_WORDS or not words[1][0].isdigit():
        raise VaultUnreachable(
            f"{vault.url}: {program} --version failed on the remote host: {process.tail(result.stderr)}",
            "set remote_path to the remote Borg program (on a Storage Box: borg-1.4)",
        )
    version = tuple(int(part) for part in words[1].split(".")[:2] if part.isdigit())
    if not _OLDEST <= version <= _NEWEST:
        raise VaultUnreachable(
            f"{vault.url}: the remote host has Borg {words[1]}; expected 1.2 or 1.4", "set remote_path, for example to borg-1.4"
        )
    return f"Borg {words[1]} on the remote host"


def run_remote(vault: VaultConfig, argv: list[str]) -> process.Completed:
    """Run a command on the vault's host with the key that backups use."""
    parts = urlsplit(vault.url)
    target = f"{parts.username}@{parts.hostname}" if parts.username else str(parts.hostname)
    port = ["-p", str(parts.port)] if parts.port else []
    line = [*shlex.split(borg_command.remote_shell(vault.ssh)), *port, target, shlex.join(argv)]
    try:
        return process.run(line, deadline=_ASK_SECONDS, env=process.clean_environment())
    except process.DeadlineExceeded as error:
        raise VaultUnreachable(f"{vault.url}: {error}") from error


def room_of(printed: str) -> Room | None:
    """Parse the output of ``df -Pk``. Return None if the format is unexpected."""
    lines = printed.splitlines()
    fields = lines[-1].split() if len(lines) > 1 else []
    numbers = [field for field in fields[1:4] if field.isdigit()]
    if len(fields) < _DF_FIELDS or len(numbers) != 3:  # noqa: PLR2004 - total, used, free
        return None
    return Room(int(numbers[2]) * 1024, int(numbers[0]) * 1024)
