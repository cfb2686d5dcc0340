"""Run child processes that cannot outlive drkit, with timeouts and captured stderr.

Linux kills a child with its parent only if the child has set PR_SET_PDEATHSIG (``prctl(2)``). A threaded Python program
cannot do that safely between fork and exec, so children are started through util-linux's ``setpriv``.

This module also knows whether drkit is shutting down. After a signal, ``stop_all`` ends every child and connection.
From then on, ``spawn`` and ``pause`` raise ``KeyboardInterrupt``, which is how the signal reaches the worker threads.
Code that still has to revert a change uses ``cleaning_up`` or ``allow_spawning``.

The work on a single source can be canceled too, by the ``stall_timer`` of its thread, when it makes no progress. That
ends only the children which this work has started.
"""

from __future__ import annotations

import grp
import logging
import os
import pwd
import shlex
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import IO, NamedTuple
from weakref import WeakKeyDictionary

from drkit.common import stall_timer
from drkit.common.certificate_authorities import TRUST_VARIABLES
from drkit.common.errors import RestoreFailed
from drkit.common.redaction import mask, mask_credentials
from drkit.common.streams import widen_pipe, write_all

DRKIT_ARGV = (sys.executable, "-P", "-m", "drkit")
"""Runs drkit with the current interpreter. ``-P`` prevents imports from the working directory."""
_OWN_SETPRIV = Path(sys.executable).with_name("setpriv")
SETPRIV = str(_OWN_SETPRIV) if _OWN_SETPRIV.exists() else "setpriv"
"""The installer adds this program if the machine's own is missing or too old."""
TAIL_LINES = 12
"""The number of trailing output lines in an error message."""

_BUFFERED_LINES = 200
_MAX_LOGGED_ARGUMENT = 250
_SHORTENED_ARGUMENT = 40
"""The number of characters that are logged of an argument that is too long."""
_CANCEL_SECONDS = 1.0
_STOP_SECONDS = 5.0

_INHERITED = ("PATH", "HOME", "USER", "LOGNAME", "TMPDIR", "SSH_AUTH_SOCK", "XDG_RUNTIME_DIR", *TRUST_VARIABLES)
"""The environment variables that children get from drkit."""

_log = logging.getLogger(__name__)


class _ChildStart(NamedTuple):
    program: str
    monotonic_time: float


_spawner = ThreadPoolExecutor(max_workers=1, thread_name_prefix="spawner")
_starts: WeakKeyDictionary[subprocess.Popen[bytes], _ChildStart] = WeakKeyDictionary()
"""The children whose exit was not logged yet."""

_children: set[subprocess.Popen[bytes]] = set()
_stop_handlers: set[Callable[[], None]] = set()
_children_lock = threading.Lock()
"""Guards both sets. A new member is either refused, or added before ``stop_all`` reads the set."""
_waits: dict[object, Callable[[], None]] = {}
"""The function that cancels each open ``cancel_on_stop`` block."""

_stopping = threading.Event()
_cleaning_up = ContextVar("cleaning_up", default=False)
_interrupted = threading.Event()


class DeadlineExceeded(Exception):
    """A program timed out and was killed. This is neither a ``DrkitError`` nor an ``OSError``."""


@dataclass(frozen=True)
class Completed:
    """The exit status and output of a finished program."""

    status: int
    """The negated number of the signal, if one has killed the program."""
    stdout: bytes
    stderr: str


def clean_environment() -> dict[str, str]:
    """Return a minimal environment for child processes, without the secrets that drkit's own may contain."""
    inherited = {name: os.environ[name] for name in _INHERITED if name in os.environ}
    return {**inherited, "LANG": "C.UTF-8", "LC_ALL": "C.UTF-8"}


def tail(text: str) -> str:
    """Return the last lines of ``text`` for an error message, without repeats and with secrets masked."""
    lines = (line for line in text.splitlines() if line.strip())
    without_repeats = [line for line, _ in groupby(lines)]
    return mask("\n".join(without_repeats[-TAIL_LINES:]))


def spawn(  # noqa: PLR0913 - the options of Popen
    argv: Sequence[str],
    *,
    env: Mapping[str, str] | None = None,
    stdin: int | IO[bytes] = subprocess.DEVNULL,
    stdout: int | IO[bytes] = subprocess.PIPE,
    stderr: int | IO[bytes] = subprocess.PIPE,
    pass_fds: Iterable[int] = (),
    user: str | None = None,
    cwd: str | None = None,
    log_arguments: bool = True,
    large_buffers: bool = False,
    name: str = "",
) -> subprocess.Popen[bytes]:
    """Start ``argv`` as a child that the kernel kills if drkit dies.

    One long-lived thread starts all children, because the kernel kills a child when the thread that forked it exits.
    The caller must pass the child to ``stop``, or wait for it and call ``untrack``.
    Arguments not listed here are those of ``subprocess.Popen``.

    Args:
        argv: must not contain secrets.
        env: the complete environment. Default: ``clean_environment()``.
        user: an unprivileged user to run as; requires root.
        log_arguments: false for a command that the user wrote, which may contain a secret.
        large_buffers: enlarge a C program's stdin and stdout buffers. It would otherwise use a pipe 4 kB at a time.
        name: the program's name in messages, if ``argv[0]`` is only its interpreter.

    Raises:
        FileNotFoundError: the program does not exist.
        KeyboardInterrupt: drkit is shutting down.
        WorkCanceled: the stall timer has canceled this thread's work.
    """
    environment = clean_environment() if env is None else dict(env)
    if shutil.which(argv[0], path=environment.get("PATH")) is None:
        raise FileNotFoundError(f"program not found: {argv[0]}")

    prefix = setpriv_prefix(user)
    if large_buffers:
        prefix += _stdbuf_prefix()

    def start() -> subprocess.Popen[bytes]:
        with _children_lock:
            if _stopping.is_set():
                raise KeyboardInterrupt

            child = subprocess.Popen(
                [*prefix, *argv],
                env=environment,
                stdin=stdin,
                stdout=stdout,
                stderr=stderr,
                pass_fds=tuple(pass_fds),
                cwd=cwd,
                # In a separate group, the child misses Ctrl-C, so drkit can stop its children in order.
                process_group=0,
            )
            _children.add(child)
            return child

    stall_timer.raise_if_canceled()
    child = _spawner.submit(start).result()
    stall_timer.current_timer().handlers[child] = partial(_terminate, child, _STOP_SECONDS)

    _, _, file_name = argv[0].rpartition("/")
    _starts[child] = _ChildStart(program=name or file_name, monotonic_time=time.monotonic())

    command_line = _loggable_command(argv) if log_arguments else f"{argv[0]} …"
    _log.info("process %d: %s", child.pid, command_line)
    return child


def _loggable_command(argv: Sequence[str]) -> str:
    """Return a command line with its secrets masked and its long arguments shortened."""
    words = []
    for argument in argv:
        # Mask first: a quoted or shortened secret would no longer match.
        word = mask_credentials(argument)
        if len(word) > _MAX_LOGGED_ARGUMENT:
            word = f"{word[:_SHORTENED_ARGUMENT]}…"
        words.append(word)

    return shlex.join(words)


def _stdbuf_prefix() -> list[str]:
    """Return the command prefix that enlarges a C program's buffers, or nothing if ``stdbuf`` is not installed."""
    stdbuf = shutil.which("stdbuf")
    if stdbuf is None:
        return []
    return [stdbuf, "-i256K", "-o256K"]


def setpriv_prefix(user: str | None) -> list[str]:
    """Return the command prefix that makes a program die with its parent, and optionally run as ``user``."""
    options = ["--pdeathsig", "KILL"]
    if user is not None:
        options += ["--reuid", user, "--regid", _primary_group(user), "--clear-groups"]
    return [SETPRIV, *options, "--"]


def _primary_group(user: str) -> str:
    account = pwd.getpwnam(user)
    return grp.getgrgid(account.pw_gid).gr_name


def untrack(child: subprocess.Popen[bytes]) -> None:
    """Stop tracking a child that has been waited for."""
    with _children_lock:
        _children.discard(child)
    stall_timer.current_timer().handlers.pop(child, None)

    if start := _starts.pop(child, None):
        seconds = time.monotonic() - start.monotonic_time
        _log.info("process %d: %s exited with %s after %.2f s", child.pid, start.program, child.returncode, seconds)


def stop(child: subprocess.Popen[bytes], grace_period: float = 5.0) -> None:
    """End a child if it still runs, close its pipes, and stop tracking it.

    The child gets SIGTERM so that it can release its locks, and SIGKILL after ``grace_period`` seconds.
    """
    _terminate(child, grace_period)

    for stream in (child.stdin, child.stdout, child.stderr):
        if stream is not None:
            with suppress(OSError):
                stream.close()

    untrack(child)


def _terminate(child: subprocess.Popen[bytes], grace_period: float) -> None:
    if child.poll() is not None:
        return

    _signal_group(child, signal.SIGTERM)
    try:
        child.wait(grace_period)
    except subprocess.TimeoutExpired:
        _signal_group(child, signal.SIGKILL)
        child.wait()


def _signal_group(child: subprocess.Popen[bytes], number: signal.Signals) -> None:
    """Signal the child's process group, to reach grandchildren such as ssh."""
    with suppress(ProcessLookupError):
        os.killpg(child.pid, number)


def add_stop_handler(handler: Callable[[], None]) -> None:
    """Have ``stop_all`` call ``handler``. Raise ``KeyboardInterrupt`` if drkit is already shutting down."""
    with _children_lock:
        if _stopping.is_set():
            raise KeyboardInterrupt
        _stop_handlers.add(handler)


def remove_stop_handler(handler: Callable[[], None]) -> None:
    """Remove a handler of ``stop_all``, if it is registered."""
    with _children_lock:
        _stop_handlers.discard(handler)


@contextmanager
def cancel_on_stop(cancel: Callable[[], None]) -> Iterator[None]:
    """Call ``cancel`` if the block outlasts ``stop_all`` by a second, or if its stall timer cancels the work.

    A block that starts after ``stop_all`` is not canceled by it, because it may be a cleanup.
    A block that ends without an error counts as progress for the stall timer.
    """
    stall_timer.raise_if_canceled()

    token = object()
    try:
        _waits[token] = cancel
        with stall_timer.on_cancel(cancel):
            yield
        stall_timer.note_progress()
    finally:
        _waits.pop(token, None)


def stop_all() -> None:
    """Stop all children and SSH connections, and refuse to start new ones. Used for shutdown after a signal."""
    _stopping.set()

    for token in _waits.copy():
        threading.Thread(target=_cancel_soon, args=(token,), name="cancel", daemon=True).start()

    with _children_lock:
        children = list(_children)
        handlers = list(_stop_handlers)

    for handler in handlers:
        handler()
    _terminate_together(children)


def _cancel_soon(token: object) -> None:
    """Cancel a ``cancel_on_stop`` block, unless it ends by itself in a moment."""
    time.sleep(_CANCEL_SECONDS)
    if cancel := _waits.get(token):
        cancel()


def _terminate_together(children: Sequence[subprocess.Popen[bytes]]) -> None:
    """Send SIGTERM to all children, and kill those that still run after one common grace period."""
    for child in children:
        with suppress(ProcessLookupError):
            child.terminate()

    deadline = time.monotonic() + _STOP_SECONDS
    for child in children:
        with suppress(subprocess.TimeoutExpired):
            child.wait(max(0.0, deadline - time.monotonic()))
        if child.poll() is None:
            _signal_group(child, signal.SIGKILL)


@contextmanager
def thread_pool(workers: int, name: str) -> Iterator[ThreadPoolExecutor]:
    """Yield a pool for tasks that run programs. Its threads share the caller's stall timer.

    Leaving the block waits for all tasks. So an interrupt in the block calls ``stop_all``, which ends their programs.
    """
    adopt_thread = stall_timer.current_timer().adopt_thread
    with ThreadPoolExecutor(workers, thread_name_prefix=name, initializer=adopt_thread) as pool:
        try:
            yield pool
        except KeyboardInterrupt:
            stop_all()
            raise


def is_stopping() -> bool:
    """Return whether drkit is shutting down, in which case errors from children are expected."""
    return _stopping.is_set() and not _cleaning_up.get()


@contextmanager
def cleaning_up() -> Iterator[None]:
    """Let this thread wait and send API requests during a shutdown, to revert a change.

    To start a program, it also needs ``allow_spawning``.
    ``drkit.common.shutdown`` still ends the process at its deadline.
    """
    token = _cleaning_up.set(True)
    try:
        yield
    finally:
        _cleaning_up.reset(token)


def note_interrupt() -> None:
    """Record a signal, because Python discards a ``KeyboardInterrupt`` that is raised in a finalizer."""
    _interrupted.set()


def check_interrupt() -> None:
    """Raise ``KeyboardInterrupt`` once if a signal was recorded. Call this in long polling loops."""
    if _interrupted.is_set():
        _interrupted.clear()
        raise KeyboardInterrupt


def clear_interrupt() -> None:
    """Clear a handled signal, so that it does not interrupt the cleanup."""
    _interrupted.clear()


def pause(seconds: float) -> None:
    """Sleep, but no longer than until drkit shuts down.

    Raises:
        KeyboardInterrupt: drkit is shutting down, and this thread is not ``cleaning_up``.
        WorkCanceled: the stall timer has canceled this thread's work. This is noticed only after the sleep.
    """
    if _cleaning_up.get():
        time.sleep(seconds)
    elif _stopping.wait(seconds):
        raise KeyboardInterrupt

    stall_timer.raise_if_canceled()


def allow_spawning() -> None:
    """Allow new children after ``stop_all``, so that interrupted work can be reverted.

    This applies to all threads: ``is_stopping`` becomes false, and ``pause`` sleeps again.
    """
    _stopping.clear()


def run(
    argv: Sequence[str],
    *,
    deadline: float,
    env: Mapping[str, str] | None = None,
    stdin: bytes | None = None,
    pass_fds: Iterable[int] = (),
    user: str | None = None,
    log_arguments: bool = True,
    name: str = "",
) -> Completed:
    """Run ``argv`` to completion and return its result, whatever the exit status. See ``spawn`` for details.

    Args:
        deadline: seconds after which the program is killed.

    Raises:
        DeadlineExceeded: the program timed out.
        FileNotFoundError: the program does not exist.
    """
    child = spawn(
        argv,
        name=name,
        env=env,
        stdin=subprocess.DEVNULL if stdin is None else subprocess.PIPE,
        pass_fds=pass_fds,
        user=user,
        log_arguments=log_arguments,
    )

    try:
        stdout, stderr = child.communicate(stdin, timeout=deadline)
    except subprocess.TimeoutExpired:
        raise DeadlineExceeded(f"{name or argv[0]} did not finish within {deadline:.0f} s and was stopped") from None
    finally:
        stop(child)

    return Completed(child.returncode, stdout, stderr.decode(errors="replace"))


class TailReader:
    """Drains a child's stderr in a thread, so that the child never blocks, and keeps the last lines."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._lines: deque[str] = deque(maxlen=_BUFFERED_LINES)
        # The thread gets its own file descriptor, because closing a stream blocks while another thread reads from it.
        self._stream = os.fdopen(os.dup(stream.fileno()), "rb")

        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self) -> None:
        with self._stream:
            for raw in self._stream:
                self._lines.append(raw.decode(errors="replace").rstrip("\n"))

    def text(self, wait: float = 2.0) -> str:
        """Return the buffered lines, after waiting up to ``wait`` seconds for the end of the stream."""
        self._thread.join(wait)
        return "\n".join(self._lines)


class PipedProcess:
    """A program that reads an archive from stdin. It starts at once, and the caller must ``stop`` it in the end.

    Args:
        output: whether the caller reads ``child.stdout``. Otherwise the output is discarded.
        name: replaces ``argv[0]`` in error messages.
    """

    def __init__(self, argv: Sequence[str], env: Mapping[str, str], *, output: bool = False, name: str = "") -> None:
        self._program = name or Path(argv[0]).name
        self.child = spawn(
            argv,
            env=env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE if output else subprocess.DEVNULL,
        )
        assert self.child.stdin is not None  # noqa: S101 - opened above
        assert self.child.stderr is not None  # noqa: S101 - spawn's default is a pipe

        self._stdin: IO[bytes] = self.child.stdin
        widen_pipe(self._stdin.fileno())
        self._stderr_tail = TailReader(self.child.stderr)

    def write(self, block: bytes) -> None:
        """Write a block to stdin.

        Raises:
            RestoreFailed: the program has exited.
        """
        try:
            write_all(self._stdin.fileno(), memoryview(block))
        except BrokenPipeError as error:
            raise self._exit_error() from error

    def finish(self) -> None:
        """Close stdin and wait for the program to exit.

        Raises:
            RestoreFailed: the program failed.
        """
        self._stdin.close()
        if self.child.wait() != 0:
            raise self._exit_error()

    def stop(self) -> None:
        """End the program if it still runs, and close its pipes."""
        stop(self.child)

    def _exit_error(self) -> RestoreFailed:
        status = self.child.wait()
        last_lines = tail(self._stderr_tail.text())
        return RestoreFailed(f"{self._program} exited with status {status}\n{last_lines}")
