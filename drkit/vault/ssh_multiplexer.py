"""One shared SSH connection for all Borg calls of a run, because each handshake takes half a second.

The connection opens in the background, while Borg may already be starting. drkit locks the file ``connecting`` during
that time. Borg runs ssh through ``ssh_wrapper.py``, which waits for that lock, so that ssh finds the connection ready.

The connection opens on its first use, and takes a slot of ``connection_budget.py``. While it is idle, it gives way to a
connection that waits for a slot. The next use opens it again.
"""

from __future__ import annotations

import atexit
import fcntl
import itertools
import logging
import math
import shlex
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import gettempdir
from typing import NamedTuple
from urllib.parse import urlsplit

from drkit.common import process
from drkit.common.stall_timer import StallTimer
from drkit.common.state import workspace
from drkit.common.waiting import poll
from drkit.config.sections import VaultSsh
from drkit.vault import borg_command, ssh_wrapper
from drkit.vault.borg_command import Purpose
from drkit.vault.borg_create import SshDelay
from drkit.vault.borg_locks import SharedFlag
from drkit.vault.connection_budget import ConnectionBudget, Slot
from drkit.vault.ssh_commands import SSH_FAILED

_log = logging.getLogger(__name__)

_SOCKET = "ssh"
_CONNECTING = "connecting"
_IN_USE = "in-use"
_IDLE_POLL_SECONDS = 0.5
_MAX_SOCKET_PATH = 90
"""Unix socket paths are limited to 108 bytes, and ssh appends a temporary suffix."""


class SshSession(NamedTuple):
    """The SSH command for a shared connection, and the file descriptors with which a child keeps that open."""

    command: str
    handles: tuple[int, ...] = ()


class Multiplexer:
    """An SSH master connection (ssh_config, ControlMaster). If it fails, each call connects by itself."""

    def __init__(self, url: str, ssh: VaultSsh) -> None:
        self._url = url
        self._base_command = borg_command.remote_shell(ssh)
        self._target = _target_arguments(url)
        self._fifo_numbers = itertools.count(1)

        self._lock = threading.RLock()
        self._master: subprocess.Popen[bytes] | None = None
        self._directory: Path | None = None
        self._cleanup = ExitStack()

        self.slot: Slot | None = None
        """It is kept after the connection has failed, for the calls that then connect by themselves."""
        self._released = threading.Event()

    @contextmanager
    def session(self, purpose: Purpose = Purpose.ROUTINE, delay: SshDelay | None = None) -> Iterator[SshSession]:
        """Keep the connection open during the block, and yield a command that first waits for it (``ssh_wrapper``).

        If the connection has failed, ssh opens its own (ssh_config, ControlPath) and reports the error.

        Raises:
            VaultLocked: other work has used all connections of the account for too long.
        """
        directory = self._workspace()
        fifo = str(delay.path) if delay else ""
        wrapper = shlex.join([sys.executable, "-I", "-S", ssh_wrapper.__file__, str(directory / _CONNECTING), fifo])

        with SharedFlag(directory / _IN_USE).raised() as handle:
            budget = ConnectionBudget(self._url)
            budget.wait(lambda: self._connect(directory, budget, purpose))

            command = f"{wrapper} {self._base_command}"
            if self._master is not None:
                command += " -o " + shlex.quote(f"ControlPath={directory / _SOCKET}")
            yield SshSession(command, (handle,))

    def _workspace(self) -> Path:
        with self._lock:
            if self._directory is None:
                self._directory = self._cleanup.enter_context(workspace(Path(gettempdir())))
                atexit.register(self.close)
            return self._directory

    def _connect(self, directory: Path, budget: ConnectionBudget, purpose: Purpose) -> None:
        """Start opening the connection unless that has happened. Raise ``NotReady`` if no slot is free."""
        with self._lock:
            if self.slot is None:
                self.slot = budget.take(purpose, has_another=_is_connected_to(self._url))
                self._released = threading.Event()

                flags = (budget.demand, SharedFlag(directory / _IN_USE), self._released)
                threading.Thread(target=self._give_way_when_idle, args=flags, name="idle ssh", daemon=True).start()

            if self._master is None:
                # All sources share the connection, so it must outlive a canceled one that has happened to open it.
                StallTimer(math.inf).run_here(lambda: self._start_master(directory))

    def _give_way_when_idle(self, demand: SharedFlag, in_use: SharedFlag, released: threading.Event) -> None:
        while not released.wait(_IDLE_POLL_SECONDS):
            with self._lock, suppress(OSError):
                if demand.is_raised() and not in_use.is_raised() and not released.is_set():
                    _log.info("closing an idle SSH connection: another one waits for its slot")
                    self._disconnect()

    def _disconnect(self) -> None:
        if self._master is not None:
            process.stop(self._master)
            self._master = None

        if self.slot is not None:
            self.slot.close()
            self.slot = None

        self._released.set()

    def forget_failure(self) -> None:
        """Let the next use open the shared connection again, if it has ended.

        That does not happen by itself, because SSH servers block a client that fails to log in at every call.
        """
        with self._lock:
            if self._master is not None and self._master.poll() is not None:
                process.stop(self._master)
                self._master = None

    def new_delay(self) -> SshDelay:
        """Return a control that holds back the requests of one Borg process. The caller must ``close`` it."""
        return SshDelay(self._workspace(), next(self._fifo_numbers))

    def connection_error(self) -> str:
        """Try a new connection and return ssh's error, or an empty string on success or if ssh hangs.

        This explains a lost connection, because Borg may exit before it has read the reason from ssh.
        """
        argv = [*shlex.split(self._base_command), *self._target, "true"]
        try:
            result = process.run(argv, deadline=2 * borg_command.CONNECT_SECONDS, env=process.clean_environment())
        except process.DeadlineExceeded:
            return ""

        return result.stderr if result.status == SSH_FAILED else ""

    def _start_master(self, directory: Path) -> None:
        socket = directory / _SOCKET
        if len(str(socket)) >= _MAX_SOCKET_PATH:
            _log.info("not sharing the SSH connection: the path of the temporary directory is too long for a socket")
            return

        socket.unlink(missing_ok=True)  # a killed ssh leaves it behind
        argv = [*shlex.split(self._base_command), "-M", "-N", "-S", str(socket), *self._target]
        # Errors are discarded here, because the unshared connection that is tried next reports them.
        master = process.spawn(
            argv, env=process.clean_environment(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        self._master = master

        # Each ``ssh_wrapper`` waits for this lock.
        connecting = (directory / _CONNECTING).open("wb")
        fcntl.flock(connecting, fcntl.LOCK_EX)

        def unlock_when_done() -> None:
            # The socket is the only sign that ssh is ready. The main thread reports a shutdown.
            with connecting, suppress(KeyboardInterrupt):
                poll(
                    lambda: socket.exists() or master.poll() is not None,
                    seconds=borg_command.CONNECT_SECONDS,
                    interval=0.005,
                )

        threading.Thread(target=unlock_when_done, name="connect", daemon=True).start()

    def close(self) -> None:
        """Close the connection, or cancel the attempt to open it."""
        with self._lock:
            self._disconnect()
            self._cleanup.close()
            self._directory = None


def _target_arguments(url: str) -> list[str]:
    """Return the arguments of ssh that say where to log in, such as ``["-p", "23", "user@host"]``."""
    address = urlsplit(url)
    login = f"{address.username}@{address.hostname}" if address.username else str(address.hostname)
    if address.port:
        return ["-p", str(address.port), login]
    return [login]


_by_login: dict[tuple[str, str], Multiplexer] = {}


def _is_connected_to(url: str) -> bool:
    account = urlsplit(url).netloc
    return any(connection.slot for (other, _key), connection in _by_login.copy().items() if other == account)


def shared_connection(url: str, ssh: VaultSsh) -> Multiplexer:
    """Return this process's one connection for an account and key. A Storage Box accepts only ten connections."""
    login = (urlsplit(url).netloc, ssh.model_dump_json())
    connection = _by_login.setdefault(login, Multiplexer(url, ssh))
    connection.forget_failure()
    return connection
