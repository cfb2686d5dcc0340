"""One SSH connection with paramiko: jump hosts, host key check, login and dead-peer detection.

The route to a node consists of *hops*: its jump hosts in order, and then the node. drkit logs in to each hop, and
reaches the next one through a TCP channel of that login. Only the first hop has a real socket, so shutting that socket
down ends them all.

This uses ``Transport``, because ``SSHClient`` accepts only one host key per type. A new machine has two while the
host key of its first boot is being replaced. The classes at the end of this file work around problems in paramiko.
"""

from __future__ import annotations

import getpass
import io
import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast
from urllib.parse import unquote, urlsplit
from weakref import WeakSet

import paramiko
from cryptography.exceptions import UnsupportedAlgorithm
from paramiko.common import cMSG_CHANNEL_CLOSE
from paramiko.packet import Packetizer
from paramiko.pkey import UnknownKeyType
from paramiko.ssh_exception import IncompatiblePeer

from drkit.cluster import host_keys
from drkit.cluster.nodes.owner_keys import authorize_command, offered_files
from drkit.common import process
from drkit.common.errors import NodeUnreachable
from drkit.config.sections import SshConfig

ALIVE_SECONDS = 10.0
"""The time between two keepalives."""
ALIVE_COUNT = 3
"""A peer is dead after this many unanswered keepalives."""

_CIPHERS = ("aes128-gcm@openssh.com", "aes256-gcm@openssh.com", "aes128-ctr", "aes192-ctr", "aes256-ctr")
_DEFAULT_KEYS = ("id_ed25519", "id_ecdsa", "id_rsa")
_KEYGEN_SECONDS = 15.0
_PACKET_OVERHEAD_BYTES = 128
"""More than the headers, padding and MAC of one packet."""
_READ_AHEAD_BYTES = 256 * 1024
_SSH_ERRORS = (paramiko.SSHException, EOFError, OSError)
_KEY_ERRORS = (*_SSH_ERRORS, ValueError, TypeError, UnknownKeyType, UnsupportedAlgorithm)

_log = logging.getLogger(__name__)
# paramiko logs a traceback for each error that it also raises.
logging.getLogger("paramiko").setLevel(logging.CRITICAL)


@dataclass(frozen=True)
class _Hop:
    """A machine to log in to: a jump host, or the node itself."""

    label: str
    """Names the hop in messages."""
    host: str
    port: int
    user: str | None
    """Without one, the name of the local user is used."""


@dataclass(frozen=True)
class _OwnerLogin:
    """A hop that has rejected the configured key, and accepted one of the owner's. Both are ``TYPE BASE64``."""

    hop: _Hop
    transport: _Transport
    configured_key: str
    owner_key: str


class SshConnection:
    """A logged-in connection. It closes when the peer stops responding or drkit shuts down. Thread-safe.

    Args:
        label: names the node in messages.
        timeout: seconds for each stage of a login.

    Raises:
        NodeUnreachable: the connection, the host key check or the login failed. The error is ``final``, and so is not
            retried at once, if the cause is a key, an algorithm or a setting.
    """

    def __init__(self, label: str, address: str, ssh: SshConfig, *, timeout: float) -> None:
        self._label = label
        self._ssh = ssh
        self._timeout = timeout
        self._lock = threading.Lock()
        self._sockets: WeakSet[socket.socket] = WeakSet()
        self._closed = False
        self._owner_logins: list[_OwnerLogin] = []

        started = time.monotonic()
        node = _Hop(label=label, host=address, port=ssh.port or host_keys.SSH_PORT, user=ssh.user)
        hops = [*_parse_jump_hosts(label, ssh.jump), node]
        self._jump_count = len(hops) - 1

        process.add_stop_handler(self.close)
        try:
            # Each login goes through the previous value of _transport. Its last value is the node's.
            for hop in hops:
                self._transport = self._log_in(hop, direct=hop is hops[0])
        except BaseException:
            self.close()
            raise
        finally:
            outcome = "failed" if self._closed else "done"
            _log.info("%s: SSH login %s in %.3f s", label, outcome, time.monotonic() - started)

        threading.Thread(target=self._monitor, name="ssh keepalive", daemon=True).start()

    @property
    def is_open(self) -> bool:
        return not self._closed and self._transport.is_active()

    def attach(self, sock: socket.socket) -> None:
        """Shut ``sock`` down when this connection closes, or at once if it is closed already."""
        with self._lock:
            self._sockets.add(sock)

        if self._closed:
            self.close()

    def close(self) -> None:
        """Disconnect without waiting for the peer. paramiko's threads read EOF and close all channels."""
        with self._lock:
            self._closed = True
            for sock in self._sockets:
                with suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)

        process.remove_stop_handler(self.close)

    def open_session(self) -> paramiko.Channel:
        """Open a channel for one command, or raise ``ConnectionError``."""
        try:
            channel = self._transport.open_session()
        except _SSH_ERRORS as error:
            raise ConnectionError(f"cannot open an SSH session: {_reason(error)}") from error

        # A full packet would not fit into one packet to the jump host, and would cost two.
        channel.out_max_packet_size -= self._jump_count * _PACKET_OVERHEAD_BYTES
        return channel

    def open_tcp(self, target: tuple[str, int]) -> paramiko.Channel:
        """Open a TCP connection from the peer to ``target``, or raise ``ConnectionError``."""
        try:
            return self._transport.open_channel("direct-tcpip", target, ("127.0.0.1", 0), timeout=self._timeout)
        except _SSH_ERRORS as error:
            raise ConnectionError(f"TCP forwarding failed: {_reason(error)}") from error

    def install_key(self) -> list[str]:
        """Authorize the configured key on each hop that has rejected it. Return the owner's keys that these took."""
        for login in self._owner_logins:
            # require_configured_key reports a failure, since only the next login shows whether sshd reads that file.
            with suppress(*_SSH_ERRORS), login.transport.open_session(timeout=self._timeout) as channel:
                channel.exec_command(authorize_command(login.configured_key))
                channel.status_event.wait(2 * self._timeout)

        return [login.owner_key for login in self._owner_logins]

    def require_configured_key(self) -> None:
        """Raise ``NodeUnreachable`` if a hop has accepted only a key of the owner."""
        if self._owner_logins:
            login = self._owner_logins[0]
            raise NodeUnreachable(
                f"{login.hop.label} rejects drkit's SSH key: its ~/.ssh/authorized_keys is read-only, or not in use",
                f"authorize this key there as you did your own: {login.configured_key}",
                final=True,
            )

    def _log_in(self, hop: _Hop, *, direct: bool) -> _Transport:
        """Log in to a hop: over a new socket if ``direct``, or else through the previous hop."""

        def connect() -> _Transport:
            trusted = host_keys.trusted_host_keys(hop.host, hop.port, self._ssh.known_hosts)
            sock = self._open_socket(hop) if direct else self.open_tcp((hop.host, hop.port))

            transport = _exchange_keys(sock, trusted, self._timeout)
            _check_host_key(hop, transport.get_remote_server_key(), trusted, self._ssh.known_hosts)
            return transport

        try:
            return self._authenticate(hop, connect)
        except IncompatiblePeer as error:
            raise NodeUnreachable(
                f"{hop.label} did not accept the SSH login\n{error}",
                "allow curve25519-sha256@libssh.org, AES and hmac-sha2 in its sshd_config",
                final=True,
            ) from error
        except (*_SSH_ERRORS, ValueError) as error:
            raise NodeUnreachable(
                f"{hop.label} is unreachable\n{_reason(error)}",
                "check that the node is up, and check its address, cluster.ssh.port and the firewall",
            ) from error

    def _authenticate(self, hop: _Hop, connect: Callable[[], _Transport]) -> _Transport:
        """Offer the configured key, and then the owner's keys if that is allowed now."""
        key_file = self._ssh.key
        owner_files = offered_files()
        configured: list[str] = []

        def keys() -> Generator[paramiko.PKey, None, None]:
            if key_file:
                for key in _configured_keys(hop, key_file):
                    configured.append(_public_key(key))
                    yield key

            for file in owner_files or ():
                with suppress(NodeUnreachable):
                    yield from _configured_keys(hop, file)

            if key_file is None or owner_files is not None:
                yield from _default_keys()

        transport, accepted = _offer_keys(hop, connect, keys())
        if configured and accepted not in configured:
            _log.info("%s: logged in with a key of the owner, because it rejects %s", hop.label, key_file)
            self._owner_logins.append(_OwnerLogin(hop, transport, configured_key=configured[0], owner_key=accepted))

        return transport

    def _open_socket(self, hop: _Hop) -> socket.socket:
        """Connect like ``socket.create_connection``, but let ``close`` abort the attempt."""
        failure = OSError("interrupted")

        for family, _, _, _, address in socket.getaddrinfo(hop.host, hop.port, type=socket.SOCK_STREAM):
            if self._closed:
                break

            sock = None
            try:
                sock = socket.socket(family)
                self.attach(sock)
                sock.settimeout(self._timeout)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.connect(address)
            except OSError as error:
                failure = error
                if sock is not None:
                    sock.close()
            else:
                return sock

        raise failure

    def _monitor(self) -> None:
        """Close the connection when the peer is silent. paramiko's own keepalives do not ask for a reply."""
        packetizer = self._transport.packetizer

        with closing(self):
            while True:
                self._transport.join(ALIVE_SECONDS)  # the transport is a thread, which ends with the connection
                if not self.is_open:
                    return

                if packetizer.unanswered >= ALIVE_COUNT:
                    _log.info("%s: no response to %d SSH keepalives, disconnecting", self._label, ALIVE_COUNT)
                    return

                packetizer.unanswered += 1  # any packet from the peer resets this
                # Sending blocks until the reply arrives, so it gets a thread of its own.
                threading.Thread(target=self._send_keepalive, name="ssh keepalive", daemon=True).start()

    def _send_keepalive(self) -> None:
        with suppress(*_SSH_ERRORS):
            self._transport.global_request("keepalive@openssh.com")


def _reason(error: Exception) -> str:
    if isinstance(error, paramiko.ChannelException):
        return error.text
    return str(error) or "the connection was closed"


def _parse_jump_hosts(label: str, jump: str | None) -> list[_Hop]:
    """Return the hops in a setting such as ``admin@bastion:2222,10.0.0.2``."""
    if not jump:
        return []

    hops = []
    for entry in jump.split(","):
        try:
            url = urlsplit(entry if "://" in entry else f"ssh://{entry}")
            port = url.port or host_keys.SSH_PORT
        except ValueError as error:
            raise NodeUnreachable(
                f"{label}: invalid jump host {entry}", "write it as USER@HOST:PORT", final=True
            ) from error

        user = unquote(url.username or "")
        hops.append(_Hop(label=f"{label}: jump host {entry}", host=url.hostname or "", port=port, user=user))

    return hops


def _exchange_keys(
    sock: socket.socket | paramiko.Channel, trusted: Sequence[host_keys.HostKey], timeout: float
) -> _Transport:
    """Return an encrypted transport. Its host key is not checked yet."""
    transport = _Transport(sock, packetizer_class=_Packetizer)
    options = transport.get_security_options()
    options.ciphers = _CIPHERS
    options.digests = [name for name in options.digests if "sha2" in name]

    # An SSH server has keys of several types. List the types of the trusted keys first, so that it offers one of those.
    trusted_types = tuple("rsa-sha2" if key.kind == "ssh-rsa" else key.kind for key in trusted)
    options.key_types = sorted(options.key_types, key=lambda name: not name.startswith(trusted_types))

    transport.banner_timeout = 2 * timeout
    transport.handshake_timeout = 2 * timeout
    transport.auth_timeout = 2 * timeout

    transport.start_client(timeout=timeout)
    if not transport.initial_kex_done:  # start_client returns without an error when its time is up
        raise TimeoutError("the SSH handshake timed out")

    return transport


def _check_host_key(
    hop: _Hop, offered: paramiko.PKey, trusted: Sequence[host_keys.HostKey], known_hosts: Path | None
) -> None:
    """Raise ``NodeUnreachable`` unless the offered key is one of the trusted ones."""
    if any(key.fingerprint == offered.fingerprint for key in trusted):
        return

    problem = "has changed" if trusted else "is unknown"
    lines = [
        f"{hop.label}: its host key {problem}",
        f"  offered now: {offered.fingerprint} ({offered.get_name()})",
        *(f"  known_hosts: {key.fingerprint} ({key.kind})" for key in trusted),
    ]
    if host_keys.has_host_authority(hop.host, hop.port, known_hosts):
        lines.append("  known_hosts: @cert-authority is ignored; drkit does not support host certificates for nodes")

    file = known_hosts or "~/.ssh/known_hosts"
    hint = f"compare the fingerprint with the one on the node's console; if they match, add the key to {file}"
    if trusted:
        hint += "; a changed key can be an attack"

    offered_key = host_keys.HostKey(hop.host, offered.get_name(), offered.get_base64())
    raise host_keys.UntrustedHostKey("\n".join(lines), hint, offered_key)


def _public_key(key: paramiko.PKey) -> str:
    return f"{key.get_name()} {key.get_base64()}"


def _offer_keys(
    hop: _Hop, connect: Callable[[], _Transport], keys: Generator[paramiko.PKey, None, None]
) -> tuple[_Transport, str]:
    """Offer one key after the other. Return the login and its public key, or raise ``NodeUnreachable``."""
    transport = connect()
    first_rejection: Exception | None = None

    with closing(keys):
        for key in keys:
            if first_rejection and not transport.is_active():  # kube-hetzner's sshd allows two tries (MaxAuthTries)
                transport = connect()

            try:
                transport.auth_publickey(hop.user or getpass.getuser(), key)
            except paramiko.SSHException as error:
                # A disconnect counts as a broken connection only if no key was rejected before it,
                # because sshd also disconnects after too many rejected keys.
                if first_rejection is None:
                    if not transport.is_active():
                        raise
                    first_rejection = error

            if transport.is_authenticated():
                return transport, _public_key(key)

    reason = first_rejection or "no key was found, or the login needs a second factor"
    raise NodeUnreachable(
        f"{hop.label} rejected the SSH key\n{reason}",
        "check cluster.ssh.user; to add drkit's key to authorized_keys with a key of yours: drkit init --ssh-key FILE",
        final=True,
    ) from first_rejection


def _configured_keys(hop: _Hop, file: Path) -> Generator[paramiko.PKey, None, None]:
    """Yield only the configured key, as with OpenSSH's IdentitiesOnly.

    If the file is encrypted or has only the public key, yield the key of ssh-agent with the same fingerprint.
    """
    try:
        yield from _keys_in_file(file)
    except _KEY_ERRORS as error:
        _log.info("looking for the SSH key %s in ssh-agent: its file cannot be loaded", file)
        listing = process.run(["ssh-keygen", "-l", "-f", str(file.expanduser())], deadline=_KEYGEN_SECONDS)
        words = listing.stdout.split()  # BITS FINGERPRINT COMMENT (TYPE)

        with closing(paramiko.Agent()) as agent:
            matching = [key for key in agent.get_keys() if key.fingerprint.encode() in words]
            yield from matching

        if not matching:
            reason = error.strerror if isinstance(error, OSError) else "it is encrypted or has an unsupported format"
            raise NodeUnreachable(
                f"{hop.label}: cannot load the SSH key {file}: {reason}",
                f"check cluster.ssh.key, or load the key into the agent: ssh-add {file}",
                final=True,
            ) from error


def _default_keys() -> Generator[paramiko.PKey, None, None]:
    with suppress(*_KEY_ERRORS), closing(paramiko.Agent()) as agent:
        yield from agent.get_keys()

    for file in _default_key_files():
        with suppress(*_KEY_ERRORS):
            yield from _keys_in_file(file)


def _default_key_files() -> list[Path]:
    """Return the existing private keys that are tried, after those of ssh-agent, if no key is configured."""
    files = (Path.home() / ".ssh" / name for name in _DEFAULT_KEYS)
    return [file for file in files if os.access(file, os.R_OK)]


def _keys_in_file(file: Path) -> Generator[paramiko.PKey, None, None]:
    """Yield the key with its certificate from ``FILE-cert.pub``, if it has one, and then the plain key."""
    key = paramiko.PKey.from_path(file)
    yield key

    if key.public_blob is not None:
        key.public_blob = None
        yield key


class _BufferedSocket:
    """Reads many packets at once. paramiko reads twice for each, and a channel moves its whole buffer for each read."""

    def __init__(self, sock: socket.socket | paramiko.Channel) -> None:
        self._socket = sock
        self._received = io.BytesIO()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._socket, name)

    def recv(self, size: int) -> bytes:
        if data := self._received.read(size):
            return data

        self._received = io.BytesIO(self._socket.recv(_READ_AHEAD_BYTES))
        return self._received.read(size)


class _Packetizer(Packetizer):
    """Takes every packet from the peer as an answer to the keepalives, and never starts a key exchange."""

    # Leave rekeying to sshd. paramiko deadlocks if a channel closes during a key exchange that it started itself.
    REKEY_BYTES = 2**62
    REKEY_PACKETS = 2**62

    unanswered = 0
    """The number of keepalives sent since the last packet arrived."""

    def __init__(self, sock: socket.socket) -> None:
        super().__init__(cast("socket.socket", _BufferedSocket(sock)))

    def read_message(self) -> tuple[int, paramiko.Message]:
        message = super().read_message()
        self.unanswered = 0
        return message


class _Transport(paramiko.Transport):
    """Closes a channel that the peer opens too late, and gives every other channel a ``_ChannelSender``."""

    packetizer: _Packetizer

    def _parse_channel_open_success(self: Any, message: paramiko.Message) -> None:
        channel = self._channels.get(message.get_int())
        remote_id = message.get_bytes(4)
        if channel is None:  # opening it timed out, and paramiko would leave it open on the node
            self._send_message(paramiko.Message(cMSG_CHANNEL_CLOSE + remote_id))
            return

        channel.transport = _ChannelSender(self)
        message.rewind()
        super()._parse_channel_open_success(message)  # type: ignore[misc]


class _ChannelSender:
    """One channel's view of the transport, which sends nothing after the channel's CLOSE message.

    In paramiko, a CLOSE can overtake another thread's data or EOF. sshd then drops the entire connection.
    """

    def __init__(self, transport: Any) -> None:
        self._transport = transport
        self._lock = threading.Lock()
        self._closed = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def _send_user_message(self, message: paramiko.Message) -> None:
        with self._lock:
            if self._closed:
                return

            self._closed = message.asbytes().startswith(cMSG_CHANNEL_CLOSE)
            try:
                self._transport._send_user_message(message)  # noqa: SLF001 - the method that channels call
            except _SSH_ERRORS:
                self._transport.close()
