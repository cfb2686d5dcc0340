"""SSH host keys: scan, pin, and pass them to OpenSSH."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.config.model import Ssh, VaultSsh


def trust(ssh: Ssh | VaultSsh) -> list[str]:
    """Return the ``ssh_config`` options that restrict OpenSSH to the configured known_hosts file and key."""
    options = []
    if ssh.known_hosts is not None:
        options += [f"UserKnownHostsFile={_literal(ssh.known_hosts)}", "GlobalKnownHostsFile=none"]
    if ssh.key is not None:
        options += ["IdentitiesOnly=yes", f"IdentityFile={_literal(ssh.key)}"]
    return options


def _literal(path: Path) -> str:
    """Quote a path for ``ssh_config``, where ``%`` starts a token."""
    escaped = str(path).replace("%", "%%").replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'
