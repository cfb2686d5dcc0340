"""The process that confines a program and kills it, with all its descendants, when the program or drkit ends.

drkit starts one supervisor, through ``Sandbox.prefix``, for each database server or client that handles an untrusted
backup. The supervisor forks. Its child confines itself with bubblewrap or Landlock, and becomes the program.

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

from drkit.common.seccomp import ALLOW, ERRNO, SeccompFilter, argument_is

BUBBLEWRAP = "bubblewrap"
LANDLOCK = "Landlock"

_DEVICES = ("/dev/null", "/dev/random", "/dev/urandom", "/dev/zero")
_INHERITED_PREFIXES = ("PG", "LANG", "LC_")
"""The program gets only the environment variables whose names start like this, and a fixed ``PATH``."""
_SIGNALS = {signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP}
"""The supervisor blocks these signals, and receives them by waiting for them."""
_GRACE_SECONDS = 1.0
_KILLED_BY_SIGNAL = 128
"""As in a shell, the exit status of a killed program is this plus the number of the signal."""

# Options of prctl(2).
_SET_PDEATHSIG = 1
_SET_CHILD_SUBREAPER = 36
_SET_NO_NEW_PRIVS = 38

# Landlock's system calls and flags. They are the same on all processors (asm-generic/unistd.h, linux/landlock.h).
_CREATE_RULESET = 444
_ADD_RULE = 445
_RESTRICT_SELF = 446
_VERSION = 1
_PATH_BENEATH = 1

# Landlock's rights in the file system.
_EXECUTE = 1 << 0
_WRITE = 1 << 1
_READ = 1 << 2
_LIST = 1 << 3
_TRUNCATE = 1 << 14
_RESOLVE_UNIX = 1 << 16
_FILE_RIGHTS = _EXECUTE | _WRITE | _READ | _TRUNCATE
"""The most that a rule grants on a path that is not a directory."""
_RIGHTS_SINCE = {1: 13, 2: 14, 3: 15, 5: 16, 9: 17}
"""The number of file system rights, by the ABI version that raised it: versions 3 and 4 have 15."""

SCOPES_SINCE = 6
"""The first ABI version of Landlock that has ``_SCOPES``."""
_SCOPES = 0b11
"""Keeps connections to abstract Unix sockets, and signals, from leaving the sandbox."""

# From sys/socket.h and linux/sched.h.
_AF_UNIX = 1
_SOCK_STREAM = 1
_SOCK_TYPE_MASK = 0xF
_CLONE_NAMESPACES = 0x7E020000

_SIGN_BIT = 0x80000000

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
"""These report success and do nothing: database servers call them, but work without their effect.

The first two would leave the supervisor's process group. The others would change files that Landlock does not protect
from them (``truncate``: before Linux 6.2).
"""
_ALLOWED_OPEN_MODES = (os.O_RDONLY, os.O_WRONLY, os.O_RDWR, os.O_WRONLY | os.O_TRUNC, os.O_RDWR | os.O_TRUNC)
"""O_TRUNC is allowed only together with write access, which Landlock always checks."""
_ALLOWED_FCNTLS = (
    fcntl.F_DUPFD,
    fcntl.F_DUPFD_CLOEXEC,
    fcntl.F_GETFD,
    fcntl.F_SETFD,
    fcntl.F_GETFL,
    fcntl.F_SETFL,
    fcntl.F_GETLK,
    fcntl.F_SETLK,
)
"""F_SETOWN is not among them, because it sends signals."""
_ALLOWED_IOCTLS = (termios.TCGETS, termios.FIONREAD, termios.FIONBIO, termios.FIOCLEX)

_libc = ctypes.CDLL(None, use_errno=True)


class SandboxPolicy(NamedTuple):
    """The permissions of a sandboxed program, which drkit passes as JSON.

    Attributes:
        mechanism: ``BUBBLEWRAP`` or ``LANDLOCK``.
        user: the user to switch to, or None to keep the current one.
        read: paths to read and execute.
        write: paths that may also be changed.
        sockets: directories with Unix sockets. If there are none, the program cannot call ``connect``.
    """

    mechanism: str
    user: str | None
    read: list[str]
    write: list[str]
    sockets: list[str]


def main() -> NoReturn:
    """Run ``POLICY PROGRAM ARGUMENT…`` from the command line and exit with the program's status."""
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    _prctl(_SET_PDEATHSIG, signal.SIGTERM)  # instead of SIGKILL, which would leave no time to clean up
    _prctl(_SET_CHILD_SUBREAPER, 1)  # orphaned descendants become children of the supervisor, which can wait for them

    supervisor_and_drkit = (os.getpid(), os.getppid())
    child = os.fork()
    if child == 0:
        _, policy_json, *argv = sys.argv
        policy = SandboxPolicy(**json.loads(policy_json))
        try:
            _execute(policy, argv, protected=supervisor_and_drkit)
        except OSError as error:
            sys.exit(str(error))

    # Both processes create the child's group, so that it exists whichever runs first.
    with suppress(PermissionError):  # the child was faster, and has already started the program
        os.setpgid(child, child)

    sys.exit(_supervise(child))


def _supervise(child: int) -> int:
    """Wait for the child's exit or for a signal to stop, kill all its descendants, and return its exit status."""
    while not _has_exited(child):
        if signal.sigwait(_SIGNALS) != signal.SIGCHLD:
            os.kill(child, signal.SIGINT)  # lets PostgreSQL release its System V shared memory
            signal.sigtimedwait({signal.SIGCHLD}, _GRACE_SECONDS)
            break

    # The child is reaped only after this signal, so that no other process group can have taken its number.
    os.killpg(child, signal.SIGKILL)
    _, wait_status = os.waitpid(child, 0)

    with suppress(ChildProcessError):  # no descendant remains
        while True:
            os.wait()

    if os.WIFSIGNALED(wait_status):
        return _KILLED_BY_SIGNAL + os.WTERMSIG(wait_status)
    return os.WEXITSTATUS(wait_status)


def _has_exited(child: int) -> bool:
    """Return whether the child has exited, without reaping it."""
    return os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def _execute(policy: SandboxPolicy, argv: list[str], protected: tuple[int, ...]) -> NoReturn:
    """Confine this process and replace it with the program, which cannot signal the ``protected`` process ids."""
    os.setpgid(0, 0)
    os.chdir("/")
    _raise_oom_score()
    _reset_signals()

    if policy.user is not None:
        _switch_user(policy.user)
    _prctl(_SET_PDEATHSIG, signal.SIGKILL)  # only now, because a change of the user clears it
    forbid_new_privileges()

    allowed_calls = allow_list(connect=bool(policy.sockets))
    if policy.mechanism == BUBBLEWRAP:
        argv = [*_bubblewrap_prefix(policy, allowed_calls.export()), *argv]
    else:
        restrict_paths(read=policy.read, write=[*policy.write, *_DEVICES], sockets=policy.sockets)
        signal_filter(protected).load()
        allowed_calls.load()

    environment = {name: value for name, value in os.environ.items() if name.startswith(_INHERITED_PREFIXES)}
    environment["PATH"] = "/usr/bin:/bin"
    os.execve(argv[0], argv, environment)  # noqa: S606 - deliberately without a shell


def _raise_oom_score() -> None:
    """Have the kernel kill the database server, and nothing else, if a dump is too large for the memory."""
    with suppress(OSError), open("/proc/self/oom_score_adj", "wb") as score:  # noqa: PTH123 - pathlib is slow to import
        score.write(b"1000")


def _reset_signals() -> None:
    """Revert what Python and the supervisor have changed: a program inherits ignored and blocked signals."""
    for number in (signal.SIGINT, signal.SIGPIPE):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)


def _switch_user(user: str) -> None:
    account = pwd.getpwnam(user)
    os.setgroups([])
    os.setgid(account.pw_gid)
    os.setuid(account.pw_uid)


def _bubblewrap_prefix(policy: SandboxPolicy, filter_fd: int) -> list[str]:
    program = shutil.which("bwrap")
    if program is None:
        raise FileNotFoundError("bwrap is not installed")

    argv = [program, "--unshare-all", "--die-with-parent", "--seccomp", str(filter_fd), "--proc", "/proc"]
    for path in (*policy.read, *policy.sockets):
        argv += ["--ro-bind-try", path, path]
    for path in policy.write:
        argv += ["--bind", path, path]
    for path in _DEVICES:
        argv += ["--dev-bind", path, path]

    return [*argv, "--remount-ro", "/", "--"]


def _prctl(option: int, value: int) -> None:
    unused = ctypes.c_ulong(0)
    if _libc.prctl(option, ctypes.c_ulong(value), unused, unused, unused) != 0:
        raise OSError(ctypes.get_errno(), f"prctl({option}) failed")


def forbid_new_privileges() -> None:
    """Set ``no_new_privs``, without which only root may use Landlock and seccomp."""
    _prctl(_SET_NO_NEW_PRIVS, 1)


def landlock_version() -> int:
    """Return the kernel's Landlock ABI version, or a negative number if Landlock is unavailable."""
    return int(_libc.syscall(_CREATE_RULESET, None, ctypes.c_size_t(0), _VERSION))


def restrict_paths(*, read: list[str], write: list[str], sockets: list[str]) -> None:
    """Deny this process access to everything but these paths and what is below them. Requires ``no_new_privs``.

    A path that cannot be opened is ignored.

    Args:
        read: paths to read, list and execute.
        write: paths with all rights.
        sockets: directories to list, with Unix sockets to connect to.

    Raises:
        OSError: Landlock is unavailable.
    """
    abi = landlock_version()
    if abi < 1:
        raise OSError("not supported or not permitted by the kernel")

    # Landlock denies only the rights that a ruleset names, and refuses rights that its version does not have.
    number_of_rights = max(count for since, count in _RIGHTS_SINCE.items() if since <= abi)
    all_rights = (1 << number_of_rights) - 1
    network_rights = 0
    scopes = _SCOPES if abi >= SCOPES_SINCE else 0

    attributes = struct.pack("=QQQ", all_rights, network_rights, scopes)  # struct landlock_ruleset_attr
    ruleset = _syscall(_CREATE_RULESET, attributes, ctypes.c_size_t(len(attributes)), 0)

    for path in read:
        _allow_path(ruleset, path, _EXECUTE | _READ | _LIST)
    for path in write:
        _allow_path(ruleset, path, all_rights)
    for path in sockets:
        _allow_path(ruleset, path, (_LIST | _RESOLVE_UNIX) & all_rights)

    _syscall(_RESTRICT_SELF, ruleset, 0)
    os.close(ruleset)


def _allow_path(ruleset: int, path: str, rights: int) -> None:
    try:
        handle = os.open(path, os.O_PATH)
    except OSError:
        return

    if not stat.S_ISDIR(os.fstat(handle).st_mode):
        rights &= _FILE_RIGHTS

    rule = struct.pack("=Qi", rights, handle)  # struct landlock_path_beneath_attr
    _syscall(_ADD_RULE, ruleset, _PATH_BENEATH, rule, 0)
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
        rules.add(ERRNO, call)  # with the error number 0, the call is skipped and reports success

    _add_socket_rules(rules, connect=connect)
    _add_file_rules(rules)

    without_new_namespaces = argument_is(0, 0, mask=_CLONE_NAMESPACES)
    rules.add(ALLOW, "clone", without_new_namespaces)

    for_own_process = argument_is(0, 0)
    rules.add(ALLOW, "prlimit64", for_own_process)
    return rules


def _add_socket_rules(rules: SeccompFilter, *, connect: bool) -> None:
    if connect:
        rules.add(ALLOW, "connect")
    else:
        rules.add(ERRNO | errno.EACCES, "connect")

    # Only streams are allowed, because a datagram reaches any address without a call of connect.
    is_unix = argument_is(0, _AF_UNIX)
    is_stream = argument_is(1, _SOCK_STREAM, mask=_SOCK_TYPE_MASK)
    for call in ("socket", "socketpair"):
        rules.add(ALLOW, call, is_unix, is_stream)


def _add_file_rules(rules: SeccompFilter) -> None:
    for call, flags_index in (("open", 1), ("openat", 2)):
        for mode in _ALLOWED_OPEN_MODES:
            rules.add(ALLOW, call, argument_is(flags_index, mode, mask=os.O_ACCMODE | os.O_TRUNC))

    for command in _ALLOWED_FCNTLS:
        rules.add(ALLOW, "fcntl", argument_is(1, command))
    for request in _ALLOWED_IOCTLS:
        rules.add(ALLOW, "ioctl", argument_is(1, request))


def signal_filter(protected: tuple[int, ...]) -> SeccompFilter:
    """Return a filter that denies signals to the ``protected`` process ids and to process groups.

    Landlock allows such signals before Linux 6.12.
    """
    rules = SeccompFilter(ALLOW)
    for pid in protected:
        for call in ("kill", "tgkill"):
            rules.add(ERRNO | errno.EPERM, call, argument_is(0, pid))

    # A negative process id stands for a group, or for all processes.
    is_negative = argument_is(0, _SIGN_BIT, mask=_SIGN_BIT)
    rules.add(ERRNO | errno.ESRCH, "kill", is_negative)
    return rules
