"""A node's persistent state: its password and small JSON records.

The password keeps another machine from registering under the node's name (docs.k3s.io/architecture).
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import secrets
from pathlib import Path
from typing import Any

from . import paths, pki
from .api_clients import NodeApiClient

PASSWORD_REJECTED = (
    "Node password rejected, duplicate hostname or contents of '/etc/rancher/node/password' may not match server "  # noqa: S105 - not a secret
    "node-passwd entry, try enabling a unique node name with the --with-node-id flag"
)

_SCRYPT_COST = 15
_SCRYPT_BLOCK_SIZE = 8
_SCRYPT_PARALLELISM = 1
_KEY_BYTES = 64
_SCRYPT_MAX_MEMORY = 64 * 1024 * 1024
_HASH_FIELDS = 6


def local_password() -> str:
    """Return this node's password, creating it on first use."""
    if not paths.NODE_PASSWORD.exists():
        pki.write_private(paths.NODE_PASSWORD, f"{secrets.token_hex(16)}\n".encode())

    return paths.NODE_PASSWORD.read_text().strip()


def password_secret_name(node: str) -> str:
    """Return the name of the Secret in ``kube-system`` that stores a node's password hash."""
    return f"{node.lower()}.node-password.k3s"


def hash_password(password: str) -> str:
    """Return a scrypt hash with its parameters, in k3s's format."""
    salt = secrets.token_bytes(8)
    return f"$1:{salt.hex()}:{_SCRYPT_COST}:{_SCRYPT_BLOCK_SIZE}:{_SCRYPT_PARALLELISM}:{_derive(password, salt)}"


def password_matches(password: str, stored_hash: str) -> bool:
    """Return whether a password matches a stored hash."""
    fields = stored_hash.split(":")
    if len(fields) != _HASH_FIELDS:
        return False

    version, salt, *_scrypt_parameters, stored_key = fields
    if version != "$1":
        return False

    return hmac.compare_digest(_derive(password, bytes.fromhex(salt)), stored_key)


def _derive(password: str, salt: bytes) -> str:
    key = hashlib.scrypt(
        password.encode(),
        salt=salt,
        n=2**_SCRYPT_COST,
        r=_SCRYPT_BLOCK_SIZE,
        p=_SCRYPT_PARALLELISM,
        maxmem=_SCRYPT_MAX_MEMORY,
        dklen=_KEY_BYTES,
    )

    return base64.b64encode(key).decode().rstrip("=")


def register_or_verify_password(kube: NodeApiClient, node: str, password: str) -> bool:
    """Store a node's password on first use, and return whether it matches the stored one.

    Raises:
        NodeApiError: an API request failed.
    """
    collection = "/api/v1/namespaces/kube-system/secrets"
    path = f"{collection}/{password_secret_name(node)}"

    secret = kube.get(path)
    if secret is None:
        body = {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": password_secret_name(node), "namespace": "kube-system"},
            "immutable": True,
            "data": {"hash": base64.b64encode(hash_password(password).encode()).decode()},
        }
        if kube.create(collection, body):
            return True

        # Another request has registered a password in the meantime.
        secret = kube.get(path) or {}

    stored_hash = base64.b64decode(secret.get("data", {}).get("hash", "")).decode()
    return password_matches(password, stored_hash)


def read_json(path: Path, default: Any) -> Any:
    """Return the content of a JSON file, or ``default`` if it is missing or unreadable."""
    try:
        return json.loads(path.read_text())
    except (OSError, ValueError):
        return default


def write_json(path: Path, value: Any) -> None:
    """Replace a JSON file atomically, because the node may lose power during the write."""
    path.parent.mkdir(parents=True, exist_ok=True)

    temporary = path.with_name(f"{path.name}.new")
    temporary.write_text(json.dumps(value))
    temporary.replace(path)
