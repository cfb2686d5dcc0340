"""Borg's command line: its arguments and environment, and the translation of its failures into drkit errors.

The exit codes are those of ``BORG_EXIT_CODES=modern`` (Borg 1.4, "Return codes"): 0 success, 1 to 99 errors, 100 to 127
warnings. Messages from ssh appear in Borg's log as ``Remote: …``.
"""

from __future__ import annotations

import hashlib
import shlex
from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.common import host_keys

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from drkit.common.config.sections import VaultSsh


CONNECT_SECONDS = 15
ALIVE_SECONDS = 15
ALIVE_COUNT = 4
MAX_ARCHIVES_PER_CALL = 400
"""Keeps the command line well below the kernel's limit."""


def vault_identity(url: str) -> str:
    """Return a short, stable hash of a repository URL; see ``Vault.identity``."""
    return hashlib.sha256(url.encode()).hexdigest()[:16]


@dataclass(frozen=True)
class Repository:
    """The address and connection settings of a Borg repository."""

    url: str
    ssh: VaultSsh
    remote_path: str | None
    compression: str
    lock_wait: float
    key_file: Path | None = None

    @property
    def location(self) -> str:
        """The URL, escaped for Borg's command line."""
        return escape(self.url)


def escape(text: str) -> str:
    """Escape braces, because Borg expands ``{now}`` and the like (``borg help placeholders``)."""
    return text.replace("{", "{{").replace("}", "}}")


def _common_options(repository: Repository) -> list[str]:
    common = ["--log-json", "--lock-wait", str(max(1, round(repository.lock_wait)))]
    if repository.remote_path is not None:
        common += ["--remote-path", repository.remote_path]
    return common


def create_repository(repository: Repository) -> list[str]:
    """Build ``borg init``, with BLAKE2b and a passphrase-protected key in the repository."""
    options = ["--encryption", "repokey-blake2", "--make-parent-dirs"]
    return ["init", *_common_options(repository), *options, repository.location]


def set_additional_free_space(repository: Repository, size: int) -> list[str]:
    """Build ``borg config`` to reserve space for pruning. Works for local repositories only."""
    return ["config", *_common_options(repository), repository.location, "additional_free_space", str(size)]


def list_archives(repository: Repository) -> list[str]:
    """Build ``borg list``, which opens no archive. Checkpoints are included because they use space."""
    return ["list", *_common_options(repository), "--consider-checkpoints", "--json", repository.location]


def list_comments(repository: Repository, glob: str) -> list[str]:
    """Build ``borg list`` with comments, which opens every archive that matches."""
    options = ["--json", "--format", "{comment}", "--glob-archives", glob]
    return ["list", *_common_options(repository), *options, repository.location]


def create_archive(
    repository: Repository, name: str, *, file_name: str, comment: str, command: Sequence[str]
) -> list[str]:
    """Build ``borg create`` to store the output of ``command``, but only if it exits with 0."""
    return [
        "create",
        *_common_options(repository),
        "--json",
        "--compression",
        repository.compression,
        # The files cache cannot help with a stream.
        "--files-cache",
        "disabled",
        "--stdin-name",
        file_name,
        "--comment",
        escape(comment),
        "--content-from-command",
        _archive(repository, name),
        "--",
        *command,
    ]


def extract(repository: Repository, name: str) -> list[str]:
    """Build ``borg extract`` to stdout."""
    return ["extract", *_common_options(repository), "--stdout", _archive(repository, name)]


def delete(repository: Repository, names: Sequence[str]) -> list[str]:
    """Build ``borg delete`` for the archives in this order."""
    return ["delete", *_common_options(repository), _archive(repository, names[0]), *map(escape, names[1:])]


def compact(repository: Repository) -> list[str]:
    """Build ``borg compact``."""
    return ["compact", *_common_options(repository), repository.location]


def check(repository: Repository) -> list[str]:
    """Build ``borg check``, which reads all segments and archive metadata."""
    return ["check", *_common_options(repository), "--info", repository.location]


def export_key(repository: Repository) -> list[str]:
    """Build ``borg key export``, which prints the encrypted key."""
    return ["key", "export", *_common_options(repository), repository.location]


def change_passphrase(repository: Repository) -> list[str]:
    """Build ``borg key change-passphrase``, which replaces the encrypted key atomically."""
    return ["key", "change-passphrase", *_common_options(repository), repository.location]


def passcommand_environment(pipe: Path) -> dict[str, str]:
    """Return variables that make Borg read the old and new passphrase as two lines from a pipe.

    BORG_PASSCOMMAND takes precedence over BORG_PASSPHRASE_FD, which can be read only once, and BORG_NEW_PASSPHRASE
    would expose the secret. The shell reads byte by byte, leaving the second line for the second call. A missing line
    is an error, never an empty passphrase.
    """
    return {"BORG_PASSCOMMAND": shlex.join(["sh", "-c", 'IFS= read -r line <"$0" && printf %s "$line"', str(pipe)])}


def _archive(repository: Repository, name: str) -> str:
    return f"{repository.location}::{escape(name)}"


@dataclass(frozen=True)
class BorgPaths:
    """Borg's local base directory, and the cache and optional key file of one repository."""

    base: Path
    cache: Path
    key_file: Path | None = None
    temporary_security: Path | None = None

    @property
    def security(self) -> Path:
        """The directory with each repository's newest known state and next free nonce."""
        return self.temporary_security or self.base / ".config" / "borg" / "security"


def environment(inherited: Mapping[str, str], shell: str, paths: BorgPaths, passphrase_fd: int) -> dict[str, str]:
    """Return Borg's environment. It contains no secret: the passphrase comes through a file descriptor.

    Borg's local files are kept separate from those of a Borg that the user runs by hand.
    """
    return {
        **inherited,
        **({} if paths.key_file is None else {"BORG_KEY_FILE": str(paths.key_file)}),
        "BORG_BASE_DIR": str(paths.base),
        "BORG_CACHE_DIR": str(paths.cache),
        "BORG_SECURITY_DIR": str(paths.security),
        "BORG_EXIT_CODES": "modern",
        "BORG_PASSPHRASE_FD": str(passphrase_fd),
        "BORG_RSH": shell,
        # A rebuilt machine may use another path. That is safe, because descriptors record every archive id.
        "BORG_RELOCATED_REPO_ACCESS_IS_OK": "yes",
        "BORG_UNKNOWN_UNENCRYPTED_REPO_ACCESS_IS_OK": "no",
        "BORG_DELETE_I_KNOW_WHAT_I_AM_DOING": "no",
        # `drkit check` runs Borg's self-test; before each of a dozen calls it would cost a second of every backup.
        "BORG_SELFTEST": "disabled",
    }


def remote_shell(ssh: VaultSsh) -> str:
    """Return a non-interactive SSH command with strict host key checking and an accelerated cipher."""
    options = [
        "BatchMode=yes",
        "StrictHostKeyChecking=yes",
        "UpdateHostKeys=no",
        f"ConnectTimeout={CONNECT_SECONDS}",
        f"ServerAliveInterval={ALIVE_SECONDS}",
        f"ServerAliveCountMax={ALIVE_COUNT}",
        # Borg compresses already. Prefer AES-GCM, the fastest of OpenSSH's default ciphers.
        "Compression=no",
        "Ciphers=^aes128-gcm@openssh.com",
        *host_keys.trust_options(ssh),
    ]
    argv = ["ssh"]
    for option in options:
        argv += ["-o", option]
    if ssh.jump is not None:
        argv += ["-J", ssh.jump]
    return shlex.join(argv)
