"""Access a node with OpenSSH over one multiplexed connection, and open tunnels through it."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from drkit import openssh

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from drkit.config.model import Ssh

CONNECT_SECONDS = 15
ALIVE_SECONDS = 10
ALIVE_COUNT = 3

UNKNOWN_KEY = "unknown"
CHANGED_KEY = "changed"
REFUSED = "refused"
SILENT = "silent"


def options(ssh: Ssh) -> list[str]:
    """Return ssh with no config file, no prompts, strict host key checking and timeouts."""
    settings = [
        "BatchMode=yes",
        "StrictHostKeyChecking=yes",
        "UpdateHostKeys=no",
        f"ConnectTimeout={CONNECT_SECONDS}",
        f"ServerAliveInterval={ALIVE_SECONDS}",
        f"ServerAliveCountMax={ALIVE_COUNT}",
        "Compression=no",
        "ForwardAgent=no",
        "ForwardX11=no",
        "EscapeChar=none",
        "PermitLocalCommand=no",
        "RequestTTY=no",
        *openssh.trust(ssh),
    ]
    argv = ["ssh", "-F", "none"]
    for option in settings:
        argv += ["-o", option]
    return argv


def connection(ssh: Ssh, address: str) -> list[str]:
    """Return the ssh command line up to and including the host.

    Jump hosts use ``ProxyCommand``, because ``ProxyJump`` would ignore drkit's options for them.
    """
    base = options(ssh)
    proxy_options: list[str] = []
    for hop in ssh.jump.split(",") if ssh.jump else ():
        destination = hop if "://" in hop else f"ssh://{hop}"
        # ssh expands %h and %p to the next host and port, and %% to %.
        escaped = [word.replace("%", "%%") for word in (*base, *proxy_options)]
        proxy_command = shlex.join([*escaped, "-W", "[%h]:%p", "--", destination.replace("%", "%%")])
        proxy_options = ["-o", f"ProxyCommand={proxy_command}"]
    argv = [*base, *proxy_options]
    if ssh.port is not None:
        argv += ["-p", str(ssh.port)]
    if ssh.user is not None:
        argv += ["-l", ssh.user]
    return [*argv, "--", address]


def sharing(line: Sequence[str], socket: Path, *more: str) -> list[str]:
    """Add a control socket and further options to an ssh command line."""
    return [line[0], "-S", str(socket), *more, *line[1:]]


def meaning(said: str) -> str:
    """Return ``CHANGED_KEY``, ``UNKNOWN_KEY``, ``REFUSED``, ``NO_RESPONSE`` or an empty string."""
    if "REMOTE HOST IDENTIFICATION HAS CHANGED" in said:
        return CHANGED_KEY
    if "Host key verification failed" in said or "host key is known for" in said:
        return UNKNOWN_KEY
    if "Permission denied" in said or "Too many authentication failures" in said:
        return REFUSED
    network_errors = ("timed out", "Connection refused", "No route to host", "Network is unreachable", "Could not resolve")
    return SILENT if any(phrase in said for phrase in network_errors) else ""
