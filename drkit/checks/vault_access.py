"""Check whether a vault's SSH key can delete backups. The probes log in and change nothing.

A Storage Box obeys ``command=`` on port 23 only. Port 22 gives SFTP access to the whole account to every key that
``authorized_keys`` lists in RFC 4716 format, and ``install-ssh-key`` writes both formats.
"""

from __future__ import annotations

import os
import shlex
from functools import partial
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from drkit import process
from drkit.checks.result import Look, Seen
from drkit.checks.vaults import run_remote
from drkit.errors import PreflightFailed
from drkit.vault import borg_command

if TYPE_CHECKING:
    from drkit.config.model import Config, VaultConfig

SFTP_PORTS = {23: 22}
"""The second port of the same account, by the port in the vault's URL."""
_SSH_PORT = 22
_SSH_FAILED = 255
_SFTP_SECONDS = 20.0
_CHECK_SECONDS = 90.0
_REMOVE_BLOCK = (
    "remove the key's block from '---- BEGIN SSH2 PUBLIC KEY ----' to '---- END SSH2 PUBLIC KEY ----' "
    "from .ssh/authorized_keys on the Storage Box"
)
_RESTRICT = (
    "start the key's line in .ssh/authorized_keys with "
    'restrict,command="borg-1.4 serve --append-only --restrict-to-repository PATH"'
)


def looks(config: Config) -> list[Look]:
    """Return one check for each configured remote vault."""
    return [
        Look(f"SSH key of vault {name}", partial(_check_key, name, vault), _CHECK_SECONDS)
        for name, vault in config.vaults.items()
        if vault.is_remote and name not in config.shares
    ]


def _check_key(name: str, vault: VaultConfig) -> Seen:
    key = f"vaults.{name}.ssh.key"
    port = urlsplit(vault.url).port or _SSH_PORT
    shell = run_remote(vault, ["pwd"])
    if shell.status == _SSH_FAILED:
        return Seen(f"cannot log in: {process.tail(shell.stderr)}", skipped=True)
    if shell.stdout.startswith(b"/") or _try_sftp(vault, port).status == 0:
        message = f"{key} is not append-only: it has shell or SFTP access on port {port} and can delete all backups"
        if vault.ssh.prune_key is not None:  # the user relies on append-only
            raise PreflightFailed(message, _RESTRICT)
        return Seen(message, warning=True, hint=_RESTRICT)
    if second_port := SFTP_PORTS.get(port):
        sftp = _try_sftp(vault, second_port)
        if sftp.status == 0:
            raise PreflightFailed(
                f"{key} bypasses append-only: it has SFTP access on port {second_port} and can delete all backups",
                _REMOVE_BLOCK,
            )
        if "Permission denied (" not in sftp.stderr:
            message = f"cannot test {key} for SFTP access on port {second_port}: {process.tail(sftp.stderr)}"
            return Seen(message, warning=True, hint=f"to be sure, {_REMOVE_BLOCK}")
    if vault.ssh.prune_key is not None and vault.ssh.prune_key.exists():
        message = f"{key} is restricted to Borg, but prune_key is on the same machine and can delete all backups"
        return Seen(message, warning=True, hint="prune from another machine, or rely on Storage Box snapshots")
    return Seen(
        "restricted to Borg, no SFTP access; Borg does not reveal whether --append-only is set",
        hint="enable snapshots too: append-only does not stop a modified Borg client",
    )


def _try_sftp(vault: VaultConfig, port: int) -> process.Completed:
    url = urlsplit(vault.url)
    # Port 22 has its own host keys, which are not pinned. An unknown one must not look like a refused login, and
    # public key authentication gives an impostor nothing. OpenSSH uses the first value of each option.
    options = ["StrictHostKeyChecking=no", f"UserKnownHostsFile={os.devnull}", "ControlPath=none", "LogLevel=ERROR"]
    argv = ["sftp", "-b", os.devnull, "-P", str(port), *(f"-o{option}" for option in options)]
    argv += shlex.split(borg_command.remote_shell(vault.ssh))[1:]
    argv.append(f"{url.username}@[{url.hostname}]" if url.username else f"[{url.hostname}]")
    try:
        return process.run(argv, deadline=_SFTP_SECONDS, env=process.clean_environment())
    except process.DeadlineExceeded as error:
        return process.Completed(_SSH_FAILED, b"", str(error))
