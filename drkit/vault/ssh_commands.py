"""Commands other than Borg's requests on the machine of a remote vault, and the paths that they see."""

from __future__ import annotations

import shlex
from contextlib import nullcontext
from pathlib import Path
from urllib.parse import urlsplit

from drkit.common import process
from drkit.common.errors import VaultUnreachable
from drkit.config.sections import VaultConfig
from drkit.vault import borg_command
from drkit.vault.connection_budget import ConnectionBudget

SSH_FAILED = 255
"""The exit status with which ssh reports its own failure, and not that of the command (ssh(1), "EXIT STATUS")."""

_COMMAND_SECONDS = 20.0
_STORAGE_BOX_PORT = 23


def is_storage_box(url: str) -> bool:
    """Return whether an address has the port on which a Storage Box offers Borg."""
    return urlsplit(url).port == _STORAGE_BOX_PORT


def remote_path(url: str) -> str:
    """Return the path as ``borg serve`` sees it: ``drkit/cluster`` for ``ssh://HOST/./drkit/cluster``."""
    return urlsplit(url).path.removeprefix("/./").removeprefix("/~/").rstrip("/")


def with_key(vault: VaultConfig, key: Path | None) -> VaultConfig:
    """Return a vault's settings for a login with another SSH key. None is OpenSSH's default key."""
    ssh = vault.ssh.model_copy(update={"key": key})
    return vault.model_copy(update={"ssh": ssh})


def run_remote(vault: VaultConfig, argv: list[str], shell: str = "") -> process.Completed:
    """Run a command on the vault's machine with ``ssh.key``. A failed login has the status ``SSH_FAILED``.

    Args:
        shell: the ssh command of a shared connection. Without it, this is a new login.

    Raises:
        VaultUnreachable: the command does not end in time.
        VaultLocked: other work has used all connections of the account for too long.
    """
    url = urlsplit(vault.url)
    destination = f"{url.username}@{url.hostname}" if url.username else str(url.hostname)

    ssh_argv = shlex.split(shell or borg_command.remote_shell(vault.ssh))
    if url.port:
        ssh_argv += ["-p", str(url.port)]
    ssh_argv += [destination, shlex.join(argv)]

    slot = nullcontext() if shell else ConnectionBudget(vault.url).wait_for_login()
    try:
        with slot:
            return process.run(ssh_argv, deadline=_COMMAND_SECONDS, env=process.clean_environment())
    except process.DeadlineExceeded as error:
        raise VaultUnreachable(f"{vault.url}: {error}") from error
