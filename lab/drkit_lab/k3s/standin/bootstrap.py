"""Bootstrap data: the cluster's CAs and keys, stored in the datastore and encrypted with the token.

The format is k3s's: a salt, then AES-GCM with a key derived from the token's password by PBKDF2. A datastore cannot be
restored without its token.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import json
import os
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from .log import FatalError

PREFIX = "/bootstrap/"
DIFFERENT_TOKEN = "bootstrap data already found and encrypted with different token"  # noqa: S105 - a message
CLOCK_SKEW = 3
"""A file on disk counts as newer than the stored one only if it is at least this many seconds ahead, as in k3s."""

_ITERATIONS = 4096
_KEY_BYTES = 32
_NONCE_BYTES = 12
_HASH_DIGITS = 12

FILES = {
    "ServerCA": "tls/server-ca.crt",
    "ServerCAKey": "tls/server-ca.key",
    "ClientCA": "tls/client-ca.crt",
    "ClientCAKey": "tls/client-ca.key",
    "RequestHeaderCA": "tls/request-header-ca.crt",
    "RequestHeaderCAKey": "tls/request-header-ca.key",
    "ServiceKey": "tls/service.key",
    "ServiceCurrentKey": "tls/service.current.key",
    "ETCDServerCA": "tls/etcd/server-ca.crt",
    "ETCDServerCAKey": "tls/etcd/server-ca.key",
    "ETCDPeerCA": "tls/etcd/peer-ca.crt",
    "ETCDPeerCAKey": "tls/etcd/peer-ca.key",
    "IPSECKey": "cred/ipsec.psk",
    "PasswdFile": "cred/passwd",
    "EncryptionConfig": "cred/encryption-config.json",
}
"""The path below ``server/`` of each bootstrap file, by k3s's name for it."""


@dataclass(frozen=True)
class BootstrapFile:
    """A file's content and its modification time in Unix seconds."""

    content: bytes
    mtime: int


Bundle = dict[str, BootstrapFile]
"""The bootstrap files, by their names in ``FILES``."""


def storage_key(password: str) -> str:
    """Return the datastore key of the bundle for a token's password."""
    return PREFIX + hashlib.sha256(password.encode()).hexdigest()[:_HASH_DIGITS]


def encrypt(password: str, plain: bytes) -> str:
    """Encrypt ``plain`` with the token's password, and return ``<salt>:<base64 of nonce and ciphertext>``."""
    salt = secrets.token_hex(8)
    nonce = os.urandom(_NONCE_BYTES)
    ciphertext = AESGCM(_derive_key(password, salt)).encrypt(nonce, plain, None)
    return f"{salt}:{base64.b64encode(nonce + ciphertext).decode()}"


def decrypt(password: str, ciphertext: str) -> bytes:
    """Decrypt the result of ``encrypt``.

    Raises:
        FatalError: the password is wrong, or the data is damaged.
    """
    salt, _, body = ciphertext.partition(":")

    try:
        raw = base64.b64decode(body, validate=True)
        nonce = raw[:_NONCE_BYTES]
        encrypted = raw[_NONCE_BYTES:]
        return AESGCM(_derive_key(password, salt)).decrypt(nonce, encrypted, None)
    except (InvalidTag, binascii.Error, ValueError) as error:
        raise FatalError("failed to decrypt bootstrap data: cipher: message authentication failed") from error


def _derive_key(password: str, salt: str) -> bytes:
    return hashlib.pbkdf2_hmac("sha1", password.encode(), salt.encode(), _ITERATIONS, _KEY_BYTES)


def select_key(keys: Sequence[str], password: str) -> str | None:
    """Return the bootstrap key for a password, or None if the datastore has no bootstrap data.

    Raises:
        FatalError: all keys belong to other tokens.
    """
    if not keys:
        return None

    expected = storage_key(password)
    if expected not in keys:
        raise FatalError(DIFFERENT_TOKEN)

    return expected


def dump(bundle: Bundle) -> bytes:
    """Serialize a bundle as JSON."""
    document: dict[str, dict[str, str]] = {}
    for name, file in bundle.items():
        document[name] = {
            "Timestamp": datetime.fromtimestamp(file.mtime, UTC).isoformat(),
            "Content": base64.b64encode(file.content).decode(),
        }

    return json.dumps(document).encode()


def load(text: bytes) -> Bundle:
    """Parse the result of ``dump``, and leave out files with unknown names."""
    bundle: Bundle = {}
    for name, entry in json.loads(text).items():
        if name in FILES:
            content = base64.b64decode(entry["Content"])
            modified_at = datetime.fromisoformat(entry["Timestamp"])
            bundle[name] = BootstrapFile(content, int(modified_at.timestamp()))

    return bundle


def read_from_disk(server_directory: Path) -> Bundle:
    """Read those bootstrap files that exist."""
    bundle: Bundle = {}
    for name, relative_path in FILES.items():
        path = server_directory / relative_path
        if path.is_file():
            bundle[name] = BootstrapFile(path.read_bytes(), int(path.stat().st_mtime))

    return bundle


def write_to_disk(bundle: Bundle, server_directory: Path) -> None:
    """Write the bootstrap files with mode 0600 and their stored modification times."""
    for name, file in bundle.items():
        path = server_directory / FILES[name]
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)

        path.write_bytes(file.content)
        path.chmod(0o600)
        os.utime(path, (file.mtime, file.mtime))


def newer_on_disk(disk: Mapping[str, BootstrapFile], stored: Mapping[str, BootstrapFile]) -> list[str]:
    """Return the names of the files that differ from the stored ones and are newer. k3s will not overwrite them."""
    names = []
    for name, stored_file in stored.items():
        disk_file = disk.get(name)
        if disk_file is None or disk_file.content == stored_file.content:
            continue

        if disk_file.mtime - stored_file.mtime >= CLOCK_SKEW:
            names.append(name)

    return names


def differs(disk: Mapping[str, BootstrapFile], stored: Mapping[str, BootstrapFile]) -> bool:
    """Return whether any stored file is missing on disk or differs there."""
    return any(name not in disk or disk[name].content != file.content for name, file in stored.items())
