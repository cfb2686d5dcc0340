"""Logging in to the vault's host from a node that must not have the private key.

ssh asks an SSH agent to sign its login. This module acts as one, and passes each such request on to drkit.
"""

from __future__ import annotations

import base64
import shlex
import socket
import struct
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

# Message numbers of the SSH agent protocol (draft-miller-ssh-agent).
_FAILURE = bytes([5])
_REQUEST_IDENTITIES = bytes([11])
_IDENTITIES_ANSWER = bytes([12])
_SIGN_REQUEST = bytes([13])
_SIGN_RESPONSE = bytes([14])

_UINT32 = struct.Struct("!I")

Signer = Callable[[bytes], bytes]


def prepare_login(scratch: Path, *, public_key: str, known_hosts: str, sign: Signer) -> str:
    """Start an SSH agent with one key, and return the options with which ssh uses it and no file of the node.

    Args:
        scratch: a private directory for the socket and the host keys.
        public_key: as in authorized_keys: ``TYPE BASE64``.
    """
    known_hosts_file = scratch / "known_hosts"
    known_hosts_file.write_text(known_hosts, encoding="utf-8")

    socket_file = scratch / "agent"
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(socket_file))
    listener.listen()

    _, encoded_key = public_key.split()
    threading.Thread(target=_serve, args=(listener, base64.b64decode(encoded_key), sign), daemon=True).start()

    options = [
        "-oGlobalKnownHostsFile=/dev/null",
        f"-oIdentityAgent={socket_file}",
        f"-oIdentityFile={scratch / 'none'}",  # does not exist, and takes the place of the node's own keys
        f"-oUserKnownHostsFile={known_hosts_file}",
    ]
    return shlex.join(["-F", "/dev/null", *options])


def _serve(listener: socket.socket, key: bytes, sign: Signer) -> None:
    while True:
        client, _ = listener.accept()
        with suppress(OSError), client, client.makefile("rb") as requests:
            while size := int.from_bytes(requests.read(_UINT32.size), "big"):
                answer = _answer(requests.read(size), key, sign)
                client.sendall(_with_length(answer))


def _answer(request: bytes, key: bytes, sign: Signer) -> bytes:
    if request.startswith(_REQUEST_IDENTITIES):
        # The number of keys, and then each key with a comment.
        return _IDENTITIES_ANSWER + _UINT32.pack(1) + _with_length(key) + _with_length(b"drkit")

    if request.startswith(_SIGN_REQUEST):
        # The key and the data, each with its length, and then 32 bits of flags.
        data_start = len(_SIGN_REQUEST + _with_length(key)) + _UINT32.size
        data = request[data_start : -_UINT32.size]
        return _SIGN_RESPONSE + _with_length(sign(data))

    return _FAILURE


def _with_length(content: bytes) -> bytes:
    return _UINT32.pack(len(content)) + content
