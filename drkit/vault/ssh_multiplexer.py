"""One shared SSH connection for all Borg calls of a run, because each handshake takes half a second."""

from __future__ import annotations

import atexit
import itertools
import shlex
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import gettempdir
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from drkit.common import process
from drkit.common.state import workspace
from drkit.vault import borg_command, delayed_ssh
from drkit.vault.borg_create import SshDelay

if TYPE_CHECKING:
    from drkit.common.config.sections import VaultSsh


_SSH_FAILED = 255
"""ssh's own exit status, as opposed to that of what it ran (ssh, "EXIT STATUS")."""
_SOCKET = "ssh"
_MAX_SOCKET_PATH = 90
"""Unix socket paths are limited to 108 bytes, and ssh appends a temporary suffix."""


class Multiplexer:
    """An SSH master connection (ssh_config, ControlMaster). If it fails, each call connects by itself."""

    def __init__(self, url: str, ssh: VaultSsh) -> None:
        parts = urlsplit(url)
        target = f"{parts.username}@{parts.hostname}" if parts.username else str(parts.hostname)
        self._target = [*(["-p", str(parts.port)] if parts.port else []), target]
        self._base_command = borg_command.remote_shell(ssh)
        self._lock = threading.Lock()
        self._directory_lock = threading.Lock()
        self._master: subprocess.Popen[bytes] | None = None
        self._socket: Path | None = None
        self._cleanup = ExitStack()
        self._directory: Path | None = None
        self._fifo_numbers = itertools.count(1)

    def shell(self) -> str:
        """Return the SSH command for Borg. The first call opens the shared connection."""
        with self._lock:
            if self._master is None:
                self._start()
            if self._master is None or self._master.poll() is not None or self._socket is None:
                return self._base_command
            return self._shared_command(self._socket)

    def delayed_shell(self) -> tuple[str, SshDelay]:
        """Return a delayed SSH command and its control, without waiting for the shared connection.

        If that connection fails, ssh opens its own (ssh_config, ControlPath) and reports the error.
        """
        with self._directory_lock:
            directory = self._workspace()
            delay = SshDelay(directory, next(self._fifo_numbers))
        wrapper = shlex.join([sys.executable, "-I", "-S", delayed_ssh.__file__, str(delay.path)])
        return f"{wrapper} {self._shared_command(directory / _SOCKET)}", delay

    def connection_error(self) -> str:
        """Try a new connection and return ssh's error, or an empty string on success.

        Borg may exit before it has read the reason from ssh.
        """
        argv = [*shlex.split(self._base_command), *self._target, "true"]
        try:
            result = process.run(argv, deadline=2 * borg_command.CONNECT_SECONDS, env=process.clean_environment())
        except process.DeadlineExceeded:
            return ""
        return result.stderr if result.status == _SSH_FAILED else ""

    def connect_in_background(self) -> None:
        threading.Thread(target=self._connect, name="connect", daemon=True).start()

    def _connect(self) -> None:
        with suppress(RuntimeError, KeyboardInterrupt):  # drkit is shutting down
            self.shell()

    def _start(self) -> None:
        with self._directory_lock:
            socket = self._workspace() / _SOCKET
        argv = [*shlex.split(self._base_command), "-M", "-N", "-S", str(socket), *self._target]
        # Errors are discarded here, because the unshared connection that is tried next reports them.
        self._master = process.spawn(
            argv, env=process.clean_environment(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        deadline = time.monotonic() + borg_command.CONNECT_SECONDS
        while not socket.exists() and self._master.poll() is None and time.monotonic() < deadline:
            time.sleep(0.005)  # the socket is the only sign that ssh is ready
        if socket.exists() and len(str(socket)) < _MAX_SOCKET_PATH:
            self._socket = socket

    def _shared_command(self, socket: Path) -> str:
        return f"{self._base_command} -o {shlex.quote(f'ControlPath={socket}')}"

    def _workspace(self) -> Path:
        if self._directory is None:
            self._directory = self._cleanup.enter_context(workspace(Path(gettempdir())))
            atexit.register(self.close)
        return self._directory

    def close(self) -> None:
        """Close the connection, or cancel the attempt to open it."""
        if self._master is not None:
            process.stop(self._master)
        self._cleanup.close()


class SshConnections:
    """One shared connection for each account and key. A Storage Box accepts only ten connections."""

    def __init__(self) -> None:
        self._by_login: dict[tuple[str, str], Multiplexer] = {}

    def get(self, url: str, ssh: VaultSsh) -> Multiplexer:
        """Return the connection for a repository. It is opened on first use."""
        return self._by_login.setdefault((urlsplit(url).netloc, ssh.model_dump_json()), Multiplexer(url, ssh))
