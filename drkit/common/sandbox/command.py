"""Build the command line that runs a program in a sandbox.

drkit loads backups into temporary database servers, for example to verify them. A dump can contain code, so these
servers and their clients are confined.

A sandboxed program sees only the given files and no inherited secrets, has no network, cannot connect to Unix sockets,
and ends with drkit, as does everything that it starts.

bubblewrap is preferred. It needs user namespaces, which restricted pods, drkit's systemd unit and some distributions
forbid; there Landlock restricts the files instead. Both get the same seccomp filter and the same supervisor:
the process from ``supervisor.py`` that the command line starts, and that confines and runs the program.
"""

from __future__ import annotations

import json
import logging
import os
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from drkit.common import process
from drkit.common.errors import PreflightFailed
from drkit.common.sandbox.supervisor import BUBBLEWRAP, LANDLOCK, SCOPES_SINCE, SandboxPolicy, landlock_version

SANDBOX_HINT = (
    "install libseccomp2 and bubblewrap and allow user namespaces, or use a kernel with Landlock (5.13 or newer), "
    "or start a Docker engine that this user may use"
)

_SYSTEM_PROGRAMS = ("/bin", "/lib", "/lib64", "/usr/bin", "/usr/lib", "/usr/lib64", "/usr/local/lib", "/usr/share")
_SYSTEM_SETTINGS = (
    "/etc/alternatives",
    "/etc/group",
    "/etc/ld.so.cache",
    "/etc/localtime",
    "/etc/nsswitch.conf",
    "/etc/passwd",
)

_BOOTSTRAP = "import sys; sys.path.append(sys.argv.pop(1)); from drkit.common.sandbox.supervisor import main; main()"
"""Starts the supervisor. Its first argument is the directory from which drkit can be imported."""
_PROBE_SECONDS = 60.0

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Sandbox:
    """A mechanism that confines programs."""

    mechanism: str
    """``BUBBLEWRAP`` or ``LANDLOCK``."""

    @property
    def user(self) -> str | None:
        """The user that programs run as if drkit is root. With None, they run as drkit's own user.

        It is not ``postgres``, because that user may own a live PostgreSQL server on this machine.
        """
        return "nobody" if os.geteuid() == 0 else None

    @property
    def contains_signals(self) -> bool:
        """Whether programs are unable to kill other processes of drkit's user."""
        return self.mechanism == BUBBLEWRAP or self.user is not None or landlock_version() >= SCOPES_SINCE

    def prefix(self, *, read: Iterable[Path] = (), write: Iterable[Path] = (), socket: Path | None = None) -> list[str]:
        """Return the arguments to put before a command. Missing paths in ``read`` are ignored.

        Args:
            read: paths that the program may read and execute, besides the system's programs and libraries.
            write: paths that the program may also change. They must exist.
            socket: a directory with a Unix socket to connect to. Landlock before ABI 9 then allows all Unix sockets.
        """
        policy = SandboxPolicy(
            mechanism=self.mechanism,
            user=self.user,
            read=[*_SYSTEM_PROGRAMS, *_SYSTEM_SETTINGS, *map(str, read)],
            write=list(map(str, write)),
            sockets=[str(socket)] if socket else [],
        )
        import_root = Path(__file__).parents[3]

        # Without site-packages (-S), Python starts several times faster.
        return [sys.executable, "-I", "-S", "-c", _BOOTSTRAP, str(import_root), json.dumps(policy._asdict())]


def find_sandbox() -> Sandbox:
    """Return the best sandbox that can run a program here.

    Raises:
        PreflightFailed: no sandbox works. The message has the reason for each.
    """
    reasons = []
    for sandbox in (Sandbox(BUBBLEWRAP), Sandbox(LANDLOCK)):
        result = process.run([*sandbox.prefix(), "/bin/sh", "-c", ":"], deadline=_PROBE_SECONDS)
        if result.status == 0:
            return sandbox

        _log.info("not using %s as the sandbox: its test exited with status %d", sandbox.mechanism, result.status)
        reason = process.tail(result.stderr) or f"exit status {result.status}"
        reasons.append(f"{sandbox.mechanism}: {reason}")

    raise PreflightFailed(f"no sandbox is available ({'; '.join(reasons)})", SANDBOX_HINT)
