"""The routes from the agent to a volume's repository. A node reaches only that repository, and only appends."""

from __future__ import annotations

import base64
import os
import shlex
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from drkit.cluster import host_keys
from drkit.common import process
from drkit.common.errors import ConfigurationError, DrkitError, SourceFailed
from drkit.common.streams import widen_pipe, write_all
from drkit.config.sections import VaultSsh
from drkit.sources.volumes.agent.protocol import BLOCK_BYTES, Disconnected, Frame, RepositoryAccess
from drkit.vault import borg_command, borg_locks
from drkit.vault.borg import BORG, BorgVault

Send = Callable[[Frame], None]
_MAX_REQUEST_BYTES = 32 * 1024**2
"""Borg's largest object has 20 MiB."""
_EXIT_SECONDS = 30.0
_OPENING = (b"negotiate", b"open", b"load_key", b"get_free_nonce", b"commit_nonce_reservation")
_RELAYED_METHODS = (*_OPENING, b"__len__", b"list", b"get", b"put", b"delete", b"commit", b"rollback")
"""What ``borg create`` and ``borg extract`` call. Not among them: replacing the key, and breaking a lock."""


class Route:
    """What all routes have in common. A route refuses the requests that belong to another one."""

    def __init__(self, repository: BorgVault) -> None:
        self.repository = repository

    @contextmanager
    def open(self) -> Iterator[RepositoryAccess]:
        """Yield what the agent needs. The locks that a killed task has left in a local repository are removed."""
        vault = self.repository
        settings = self.repository.repository
        environment = {**borg_command.SETTINGS, "BORG_REMOTE_PATH": settings.remote_path or "borg"}
        access = RepositoryAccess(
            url=settings.location, passphrase=vault.passphrase, environment=environment, lock_wait=settings.lock_wait
        )
        with borg_locks.ownership_locks(vault.paths.cache, settings.url):
            yield self._complete(access)

    def _complete(self, access: RepositoryAccess) -> RepositoryAccess:
        return access

    def explain(self, status: int, log: str) -> DrkitError:
        """Return the error for a failure of the agent's Borg."""
        return self.repository.error_for(status, log)

    def sign(self, data: str) -> str:  # noqa: ARG002 - for subclasses
        raise SourceFailed("the node asked for a signature that it does not need")

    def connect(self, send: Send) -> None:  # noqa: ARG002 - for subclasses
        raise SourceFailed("the node asked for a connection that it does not need")

    def forward(self, requests: bytes) -> None:  # noqa: ARG002 - for subclasses
        raise SourceFailed("the node sent data without a connection")

    def disconnect(self) -> None:
        """End a relayed connection, if there is one."""


class LocalRoute(Route):
    """For an agent on this machine, which uses the vault's own connection."""

    def _complete(self, access: RepositoryAccess) -> RepositoryAccess:
        environment = access.environment | borg_locks.host_environment()
        return replace(access, environment=environment, shell=self.repository.ssh_command())


class DirectRoute(Route):
    """The node logs in to the vault's host with ``ssh.volume_key``. That key stays here, and signs only during a task.

    The key reaches all repositories of the vault's volumes, but the node knows the names of its own alone.

    Raises:
        ConfigurationError: the key cannot be read.
    """

    def __init__(self, repository: BorgVault, key_file: Path) -> None:
        import paramiko  # noqa: PLC0415 - slow to import

        super().__init__(repository)
        try:
            self._key = paramiko.PKey.from_path(key_file)
        except (OSError, ValueError, TypeError, paramiko.SSHException) as error:
            raise ConfigurationError(
                f"vaults.{repository.name}.ssh.volume_key: cannot load {key_file}", "use a key without a passphrase"
            ) from error

    def _complete(self, access: RepositoryAccess) -> RepositoryAccess:
        address = urlsplit(self.repository.repository.url)
        host = address.hostname or ""
        port = address.port or host_keys.SSH_PORT
        trusted = host_keys.trusted_host_keys(host, port, self.repository.repository.ssh.known_hosts)
        known_hosts = "".join(f"{host_keys.known_hosts_name(host, port)} {key.kind} {key.key}\n" for key in trusted)
        public_key = f"{self._key.get_name()} {self._key.get_base64()}"
        return replace(access, shell=borg_command.remote_shell(VaultSsh()), login=(public_key, known_hosts))

    def sign(self, data: str) -> str:
        algorithm = "rsa-sha2-512" if self._key.get_name() == "ssh-rsa" else None
        return base64.b64encode(self._key.sign_ssh_data(base64.b64decode(data), algorithm).asbytes()).decode()

    def explain(self, status: int, log: str) -> DrkitError:
        return borg_command.translate_error(self.repository.name, self.repository.repository.url, status, log)


class RelayedRoute(Route):
    """The data passes through this machine, which starts ``borg serve`` and checks each of the node's requests."""

    def __init__(self, repository: BorgVault) -> None:
        super().__init__(repository)
        self._connection: _RelayedConnection | None = None
        self._server_log = ""

    def _complete(self, access: RepositoryAccess) -> RepositoryAccess:
        return replace(access, url="ssh://relay/repository")

    def connect(self, send: Send) -> None:
        self.disconnect()
        self._connection = _RelayedConnection(self.repository, send)

    def forward(self, requests: bytes) -> None:
        if self._connection is None:
            return super().forward(requests)
        return self._connection.forward(requests)

    def disconnect(self) -> None:
        if connection := self._connection:
            self._server_log = connection.close()
            self._connection = None

    def explain(self, status: int, log: str) -> DrkitError:
        self.disconnect()
        return super().explain(status, f"{self._server_log}\n{log}")


class _RelayedConnection:
    def __init__(self, repository: BorgVault, send: Send) -> None:
        import msgpack  # noqa: PLC0415 - only a relay needs it

        url = repository.repository.url
        argv = [*BORG, "serve", "--append-only"]
        self._path = url
        if url.startswith("ssh://"):
            address = urlsplit(url)
            login = f"{address.username}@{address.hostname}" if address.username else str(address.hostname)
            argv = [*shlex.split(repository.ssh_command()), *(("-p", str(address.port)) if address.port else ()), login]
            argv += [repository.repository.remote_path or "borg", "serve"]
            self._path = address.path
        environment = process.clean_environment() | borg_command.SETTINGS | borg_locks.host_environment()
        self._server = process.spawn(argv, name="borg serve", env=environment, stdin=subprocess.PIPE)
        stdin = self._server.stdin
        stdout = self._server.stdout
        stderr = self._server.stderr
        assert stdin and stdout and stderr  # noqa: S101, PT018 - opened by spawn
        widen_pipe(stdin.fileno())
        self._requests = stdin
        self._stderr = process.TailReader(stderr)
        self._unpacker = msgpack.Unpacker(raw=True, max_buffer_size=_MAX_REQUEST_BYTES)
        self._packer = msgpack.Packer(use_bin_type=False)
        self._responses = threading.Thread(target=_relay_responses, args=(os.dup(stdout.fileno()), send), daemon=True)
        self._responses.start()

    def forward(self, requests: bytes) -> None:
        import msgpack  # noqa: PLC0415 - only a relay needs it

        try:
            self._unpacker.feed(requests)
            checked = b"".join(self._packer.pack(restrict_request(request, self._path)) for request in self._unpacker)
        except msgpack.UnpackException as error:
            raise ValueError("not a request of Borg") from error
        with suppress(BrokenPipeError):  # the end of the responses tells the agent
            write_all(self._requests.fileno(), memoryview(checked))

    def close(self) -> str:
        """Let the server release its lock, and return its log."""
        self._requests.close()
        with suppress(subprocess.TimeoutExpired):
            self._server.wait(_EXIT_SECONDS)
        process.stop(self._server)
        self._responses.join(_EXIT_SECONDS)
        return self._stderr.text()


def _relay_responses(responses: int, send: Send) -> None:
    while block := os.read(responses, BLOCK_BYTES):
        send(block)
    os.close(responses)
    send(Disconnected())


def restrict_request(request: Any, path: str) -> object:
    """Return a request of Borg's protocol (``borg/remote.py``) that can only append to the repository at ``path``.

    Raises:
        SourceFailed: no backup or restore makes this request.
    """
    is_negotiation = isinstance(request, list) and request[2] == b"negotiate"  # the only one in the old format
    if not is_negotiation and (not isinstance(request, dict) or request[b"m"] not in _RELAYED_METHODS):
        raise SourceFailed("the node sent a request to the vault that is not allowed", "check the node for an intruder")
    if is_negotiation or request[b"m"] != b"open":
        return request
    locking = {name: value for name, value in request[b"a"].items() if name in {b"lock", b"lock_wait", b"exclusive"}}
    return {**request, b"a": {**locking, b"path": os.fsencode(path), b"append_only": True}}
