"""One shared SSH connection for all Borg calls of a run, because each handshake takes half a second.

The connection opens in the background, while Borg may already be starting. drkit locks the file ``connecting`` during
that time. Borg runs ssh through ``ssh_wrapper.py``, which waits for that lock, so that ssh finds the connection ready.
"""

from __future__ import annotations

import atexit
import fcntl
import itertools
import logging
import shlex
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import gettempdir
from urllib.parse import urlsplit

from drkit.common import process
from drkit.common.state import workspace
from drkit.common.waiting import poll
from drkit.config.sections import VaultSsh
from drkit.vault import borg_command, ssh_wrapper
from drkit.vault.borg_create import SshDelay

_log = logging.getLogger(__name__)

_SSH_FAILED = 255
"""ssh's own exit status, as opposed to that of what it ran (ssh, "EXIT STATUS")."""
_SOCKET = "ssh"
_CONNECTING = "connecting"
_MAX_SOCKET_PATH = 90
"""Unix socket paths are limited to 108 bytes, and ssh appends a temporary suffix."""


class Multiplexer:
    """An SSH master connection (ssh_config, ControlMaster). If it fails, each call connects by itself."""

    def __init__(self, url: str, ssh: VaultSsh) -> None:
        self._base_command = borg_command.remote_shell(ssh)
        self._target = _target_arguments(url)
        self._fifo_numbers = itertools.count(1)

        self._lock = threading.Lock()
        self._master: subprocess.Popen[bytes] | None = None
        self._directory: Path | None = None
        self._cleanup = ExitStack()

    def connect(self) -> Path:
        """Start opening the shared connection unless that has happened, and return the directory of its socket."""
        with self._lock:
            if self._directory is None:
                self._directory = self._cleanup.enter_context(workspace(Path(gettempdir())))
                atexit.register(self.close)

            if self._master is None:
                self._start_master(self._directory)
            return self._directory

    def forget_failure(self) -> None:
        """Let the next use open the shared connection again, if it has ended.

        That does not happen by itself, because SSH servers block a client that fails to log in at every call.
        """
        with self._lock:
            if self._master is not None and self._master.poll() is not None:
                process.stop(self._master)
                self._master = None

    def shell(self, delay: SshDelay | None = None) -> str:
        """Return an SSH command that first waits for the shared connection; see ``drkit.vault.ssh_wrapper``.

        If that connection has failed, ssh opens its own (ssh_config, ControlPath) and reports the error.
        """
        directory = self.connect()
        fifo = str(delay.path) if delay else ""
        wrapper = shlex.join([sys.executable, "-I", "-S", ssh_wrapper.__file__, str(directory / _CONNECTING), fifo])

        command = f"{wrapper} {self._base_command}"
        if self._master is not None:
            command += " -o " + shlex.quote(f"ControlPath={directory / _SOCKET}")
        return command

    def new_delay(self) -> SshDelay:
        """Return a control that holds back the requests of one Borg process. The caller must ``close`` it."""
        return SshDelay(self.connect(), next(self._fifo_numbers))

    def connection_error(self) -> str:
        """Try a new connection and return ssh's error, or an empty string on success or if ssh hangs.

        This explains a lost connection, because Borg may exit before it has read the reason from ssh.
        """
        argv = [*shlex.split(self._base_command), *self._target, "true"]
        try:
            result = process.run(argv, deadline=2 * borg_command.CONNECT_SECONDS, env=process.clean_environment())
        except process.DeadlineExceeded:
            return ""

        return result.stderr if result.status == _SSH_FAILED else ""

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
        if self._master is not None:
            process.stop(self._master)
        self._cleanup.close()

        self._master = None
        self._directory = None


def _target_arguments(url: str) -> list[str]:
    """Return the arguments of ssh that say where to log in, such as ``["-p", "23", "user@host"]``."""
    address = urlsplit(url)
    login = f"{address.username}@{address.hostname}" if address.username else str(address.hostname)
    if address.port:
        return ["-p", str(address.port), login]
    return [login]


_by_login: dict[tuple[str, str], Multiplexer] = {}


def shared_connection(url: str, ssh: VaultSsh) -> Multiplexer:
    """Return this process's one connection for an account and key. A Storage Box accepts only ten connections."""
    login = (urlsplit(url).netloc, ssh.model_dump_json())
    connection = _by_login.setdefault(login, Multiplexer(url, ssh))
    connection.forget_failure()
    return connection
