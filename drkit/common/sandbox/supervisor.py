"""The process that confines a program and kills it, with all its descendants, when the program or drkit ends.

The supervisor stays outside the sandbox, and must use only the standard library. The program gets a process group that
the seccomp filter lets no descendant leave, so one signal reaches them all.

Landlock restricts files and seccomp restricts system calls. Neither needs privileges; see landlock(7) and seccomp(2).
Unlisted system calls fail with ENOSYS: io_uring, ptrace, keyrings, namespaces, and the calls of future kernels.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import json
import os
import pwd
import shutil
import signal
import stat
import struct
import sys
import termios
from contextlib import suppress
from typing import NamedTuple, NoReturn

from drkit.common.seccomp import ALLOW, ERRNO, SeccompFilter

BUBBLEWRAP = "bubblewrap"
LANDLOCK = "Landlock"

_DEVICES = ("/dev/null", "/dev/random", "/dev/urandom", "/dev/zero")
_SET_PDEATHSIG = 1
_SET_CHILD_SUBREAPER = 36
_SET_NO_NEW_PRIVS = 38
_SIGNALS = {signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP}
_GRACE_SECONDS = 1.0

# The numbers are the same on all processors (asm-generic/unistd.h, linux/landlock.h).
_CREATE_RULESET = 444
_ADD_RULE = 445
_RESTRICT_SELF = 446
_VERSION = 1
_PATH_BENEATH = 1
_EXECUTE, _WRITE, _READ, _LIST, _TRUNCATE, _RESOLVE_UNIX = (1 << bit for bit in (0, 1, 2, 3, 14, 16))
_FILE_RIGHTS = _EXECUTE | _WRITE | _READ | _TRUNCATE
_RIGHTS_SINCE = {1: 13, 2: 14, 3: 15, 5: 16, 9: 17}
"""The number of file system rights, by the ABI version that raised it."""
SCOPES_SINCE = 6
_SCOPES = 0b11
"""Abstract Unix sockets and signals."""

_libc = ctypes.CDLL(None, use_errno=True)

# From sys/socket.h and linux/sched.h.
_AF_UNIX = 1
_SOCK_STREAM = 1
_SOCK_TYPE_MASK = 0xF
_CLONE_NAMESPACES = 0x7E020000
_INT = 0xFFFFFFFF
_SIGN = 0x80000000

_ALLOWED_SYSCALLS = """
    read readv pread64 preadv preadv2 write writev pwrite64 pwritev pwritev2 lseek close close_range dup dup2 dup3
    pipe pipe2 copy_file_range sendfile fadvise64 fallocate ftruncate fsync fdatasync sync_file_range
    access faccessat faccessat2 stat lstat fstat newfstatat statx statfs fstatfs readlink readlinkat getdents getdents64
    getcwd chdir fchdir umask mkdir mkdirat rmdir link linkat symlink symlinkat unlink unlinkat
    rename renameat renameat2
    brk mmap mprotect mremap munmap madvise msync membarrier shmget shmat shmdt shmctl
    fork vfork execve exit exit_group wait4 waitid futex rseq set_robust_list set_tid_address arch_prctl prctl
    getpid getppid gettid getpgid getpgrp getuid geteuid getresuid getgid getegid getresgid getgroups
    getrlimit setrlimit getrusage times sysinfo uname getrandom getcpu sched_getaffinity sched_yield
    kill tgkill rt_sigaction rt_sigpending rt_sigprocmask rt_sigreturn rt_sigsuspend rt_sigtimedwait sigaltstack
    signalfd4 restart_syscall pause alarm getitimer setitimer nanosleep clock_nanosleep clock_gettime clock_getres
    gettimeofday time poll ppoll select pselect6 epoll_create1 epoll_ctl epoll_wait epoll_pwait eventfd2
    bind listen accept accept4 shutdown getsockname getpeername getsockopt setsockopt sendto sendmsg recvfrom recvmsg
    flock epoll_create timerfd_create timerfd_settime timer_create timer_settime timer_delete mincore mlock munlock
"""
_IGNORED_SYSCALLS = "setsid setpgid chmod fchmod fchmodat truncate chown fchown fchownat utime utimensat"
"""These report success and do nothing: the servers call them, but work without their effect.

The first two would leave the supervisor's process group. The others would change files that Landlock does not protect
from them (``truncate``: before Linux 6.2).
"""
_FCNTL = (
    *(fcntl.F_DUPFD, fcntl.F_DUPFD_CLOEXEC, fcntl.F_GETFD, fcntl.F_SETFD, fcntl.F_GETFL, fcntl.F_SETFL),
    *(fcntl.F_GETLK, fcntl.F_SETLK),
)
"""Not F_SETOWN, which sends signals."""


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
    with suppress(OSError), open("/proc/self/oom_score_adj", "wb") as score:  # noqa: PTH123 - pathlib is slow to import
        score.write(b"1000")  # if a dump is too large for the memory, the kernel kills its server and nothing else
    for number in (signal.SIGINT, signal.SIGPIPE):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
    if policy.user is not None:
        account = pwd.getpwnam(policy.user)
        os.setgroups([])
        os.setgid(account.pw_gid)
        os.setuid(account.pw_uid)
    _prctl(_SET_PDEATHSIG, signal.SIGKILL)
    forbid_new_privileges()
    allowed = allow_list(connect=bool(policy.sockets))
    if policy.mechanism == BUBBLEWRAP:
        argv = [*_bubblewrap(policy, allowed.export()), *argv]
    else:
        restrict_paths(read=policy.read, write=[*policy.write, *_DEVICES], sockets=policy.sockets)
        signal_guard(protected).load()
        allowed.load()
    environment = {name: value for name, value in os.environ.items() if name.startswith(("PG", "LANG", "LC_"))}
    os.execve(argv[0], argv, {**environment, "PATH": "/usr/bin:/bin"})  # noqa: S606 - deliberately without a shell


def _bubblewrap(policy: SandboxPolicy, filter_fd: int) -> list[str]:
    program = shutil.which("bwrap")
    if program is None:
        raise FileNotFoundError("bwrap is not installed")
    argv = [program, "--unshare-all", "--die-with-parent", "--seccomp", str(filter_fd), "--proc", "/proc"]
    mounts = {"--ro-bind-try": [*policy.read, *policy.sockets], "--bind": policy.write, "--dev-bind": _DEVICES}
    for option, paths in mounts.items():
        for path in paths:
            argv += [option, path, path]
    return [*argv, "--remount-ro", "/", "--"]


def _prctl(option: int, value: int) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))):
        raise OSError(ctypes.get_errno(), f"prctl({option}) failed")


def forbid_new_privileges() -> None:
    """Set ``no_new_privs``, without which only root may use Landlock and seccomp."""
    _prctl(_SET_NO_NEW_PRIVS, 1)


def landlock_version() -> int:
    """Return the kernel's Landlock ABI version, or a negative number if Landlock is unavailable."""
    return int(_libc.syscall(_CREATE_RULESET, None, ctypes.c_size_t(0), _VERSION))


def restrict_paths(*, read: list[str], write: list[str], sockets: list[str]) -> None:
    """Deny access to everything but these paths and what is below them. Requires ``no_new_privs``.

    Raises:
        OSError: Landlock is unavailable.
    """
    abi = landlock_version()
    if abi < 1:
        raise OSError("not supported or not permitted by the kernel")
    handled = (1 << max(count for since, count in _RIGHTS_SINCE.items() if since <= abi)) - 1
    attributes = struct.pack("=QQQ", handled, 0, _SCOPES if abi >= SCOPES_SINCE else 0)
    ruleset = _syscall(_CREATE_RULESET, attributes, ctypes.c_size_t(len(attributes)), 0)
    for paths, rights in ((read, _EXECUTE | _READ | _LIST), (write, handled), (sockets, _LIST | _RESOLVE_UNIX)):
        for path in paths:
            _allow_path(ruleset, path, rights & handled)
    _syscall(_RESTRICT_SELF, ruleset, 0)
    os.close(ruleset)


def _allow_path(ruleset: int, path: str, rights: int) -> None:
    try:
        handle = os.open(path, os.O_PATH)
    except OSError:
        return
    if not stat.S_ISDIR(os.fstat(handle).st_mode):
        rights &= _FILE_RIGHTS
    _syscall(_ADD_RULE, ruleset, _PATH_BENEATH, struct.pack("=Qi", rights, handle), 0)
    os.close(handle)


def _syscall(number: int, *arguments: object) -> int:
    result = int(_libc.syscall(number, *arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def allow_list(*, connect: bool) -> SeccompFilter:
    """Return the filter for a database's programs; only clients get ``connect``."""
    rules = SeccompFilter(ERRNO | errno.ENOSYS)
    for call in _ALLOWED_SYSCALLS.split():
        rules.add(ALLOW, call)
    for call in _IGNORED_SYSCALLS.split():
        rules.add(ERRNO, call)
    rules.add(ALLOW if connect else ERRNO | errno.EACCES, "connect")
    for call in ("socket", "socketpair"):  # streams only: datagrams reach any address without connect()
        rules.add(ALLOW, call, (0, _INT, _AF_UNIX), (1, _SOCK_TYPE_MASK, _SOCK_STREAM))
    for call, flags in (("open", 1), ("openat", 2)):  # O_TRUNC only with write access, which Landlock always checks
        for mode in (os.O_RDONLY, os.O_WRONLY, os.O_RDWR, os.O_WRONLY | os.O_TRUNC, os.O_RDWR | os.O_TRUNC):
            rules.add(ALLOW, call, (flags, os.O_ACCMODE | os.O_TRUNC, mode))
    for command in _FCNTL:
        rules.add(ALLOW, "fcntl", (1, _INT, command))
    for command in (termios.TCGETS, termios.FIONREAD, termios.FIONBIO, termios.FIOCLEX):
        rules.add(ALLOW, "ioctl", (1, _INT, command))
    rules.add(ALLOW, "clone", (0, _CLONE_NAMESPACES, 0))
    rules.add(ALLOW, "prlimit64", (0, _INT, 0))
    return rules


def signal_guard(protected: tuple[int, ...]) -> SeccompFilter:
    """Return a filter that denies signals to these processes and to groups, which Landlock allows before Linux 6.12."""
    rules = SeccompFilter(ALLOW)
    for pid in protected:
        for call in ("kill", "tgkill"):
            rules.add(ERRNO | errno.EPERM, call, (0, _INT, pid))
    rules.add(ERRNO | errno.ESRCH, "kill", (0, _SIGN, _SIGN))
    return rules
