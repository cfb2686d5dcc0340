"""The process that confines a program and kills it, with all its descendants, when the program or drkit ends.

The supervisor stays outside the sandbox, and must use only the standard library. The program gets a process group that
the seccomp filter lets no descendant leave, so one signal reaches them all.

Landlock restricts files and seccomp restricts system calls. Neither needs privileges; see landlock(7) and seccomp(2).
Unlisted system calls fail with ENOSYS: io_uring, ptrace, keyrings, namespaces, and the calls of future kernels.
"""

from __future__ import annotations

import ctypes
import json
import os
import pwd
import shutil
import signal
import sys
from contextlib import suppress
from typing import NamedTuple, NoReturn

from drkit.postgres.sandbox import restrictions

BUBBLEWRAP = "bubblewrap"
LANDLOCK = "Landlock"

_DEVICES = ("/dev/null", "/dev/random", "/dev/urandom", "/dev/zero")
_SET_PDEATHSIG, _SET_CHILD_SUBREAPER, _SET_NO_NEW_PRIVS = 1, 36, 38
_SIGNALS = {signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP}
_GRACE_SECONDS = 1.0


class SandboxPolicy(NamedTuple):
    """The permissions of a sandboxed program; see ``Sandbox.prefix``."""

    mechanism: str
    user: str | None
    read: list[str]
    write: list[str]
    sockets: list[str]


def main() -> NoReturn:
    """Run ``POLICY PROGRAM ARGUMENT…`` from the command line and exit with the program's status."""
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    _prctl(_SET_PDEATHSIG, signal.SIGTERM)  # instead of SIGKILL, which would leave no time to clean up
    _prctl(_SET_CHILD_SUBREAPER, 1)
    protected = (os.getpid(), os.getppid())
    child = os.fork()
    if child == 0:
        try:
            _execute(SandboxPolicy(**json.loads(sys.argv[1])), sys.argv[2:], protected)
        except OSError as error:
            sys.exit(str(error))
    with suppress(PermissionError):  # the child was faster
        os.setpgid(child, child)
    sys.exit(_supervise(child))


def _supervise(child: int) -> int:
    # The child is reaped last, so that no other process group can have taken its number.
    while os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
        if signal.sigwait(_SIGNALS) != signal.SIGCHLD:
            os.kill(child, signal.SIGINT)  # lets PostgreSQL release its System V shared memory
            signal.sigtimedwait({signal.SIGCHLD}, _GRACE_SECONDS)
            break
    os.killpg(child, signal.SIGKILL)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    with suppress(ChildProcessError):
        while True:
            os.wait()
    return status if status >= 0 else 128 - status


def _execute(policy: SandboxPolicy, argv: list[str], protected: tuple[int, ...]) -> NoReturn:
    os.setpgid(0, 0)
    os.chdir("/")
    for number in (signal.SIGINT, signal.SIGPIPE):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
    if policy.user is not None:
        account = pwd.getpwnam(policy.user)
        os.setgroups([])
        os.setgid(account.pw_gid)
        os.setuid(account.pw_uid)
    _prctl(_SET_PDEATHSIG, signal.SIGKILL)
    _prctl(_SET_NO_NEW_PRIVS, 1)
    allowed = restrictions.allow_list(connect=bool(policy.sockets))
    if policy.mechanism == BUBBLEWRAP:
        argv = [*_bubblewrap(policy, allowed.export()), *argv]
    else:
        restrictions.restrict_paths(read=policy.read, write=[*policy.write, *_DEVICES], sockets=policy.sockets)
        restrictions.signal_guard(protected).load()
        allowed.load()
    environment = {name: value for name, value in os.environ.items() if name.startswith(("PG", "LANG", "LC_"))}
    os.execve(argv[0], argv, {**environment, "PATH": "/usr/bin:/bin"})  # noqa: S606 - deliberately without a shell


def _bubblewrap(policy: SandboxPolicy, filter_descriptor: int) -> list[str]:
    program = shutil.which("bwrap")
    if program is None:
        raise FileNotFoundError("bwrap is not installed")
    argv = [program, "--unshare-all", "--die-with-parent", "--seccomp", str(filter_descriptor), "--proc", "/proc"]
    mounts = {"--ro-bind-try": [*policy.read, *policy.sockets], "--bind": policy.write, "--dev-bind": _DEVICES}
    for option, paths in mounts.items():
        for path in paths:
            argv += [option, path, path]
    return [*argv, "--remount-ro", "/", "--"]


def _prctl(option: int, value: int) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))):
        raise OSError(ctypes.get_errno(), f"prctl({option}) failed")
