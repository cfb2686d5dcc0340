"""A node's persistent state: its password and small JSON records.

The password keeps another machine from registering under the node's name (docs.k3s.io/architecture).
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import secrets
from typing import TYPE_CHECKING

from . import paths, pki

if TYPE_CHECKING:
    from .kube import Kube

REJECTED = (
    "Node password rejected, duplicate hostname or contents of '/etc/rancher/node/password' may not match server "
    "node-passwd entry, try enabling a unique node name with the --with-node-id flag"
)

_COST = 15
_BLOCK = 8
_PARALLEL = 1
_BYTES = 64
_MEMORY = 64 * 1024 * 1024
_FIELDS = 6


def own() -> str:
    """Return this node's password, creating it on first use."""
    if not paths.NODE_PASSWORD.exists():
        pki.write_private(paths.NODE_PASSWORD, f"{secrets.token_hex(16)}\n".encode())
    return paths.NODE_PASSWORD.read_text().strip()


def secret_name(node: str) -> str:
    """Return the name of the Secret in ``kube-system`` that stores a node's password hash."""
    return f"{node.lower()}.node-password.k3s"


def make_hash(password: str) -> str:
    """Return a scrypt hash with its parameters, in k3s's format."""
    salt = secrets.token_bytes(8)
    return f"$1:{salt.hex()}:{_COST}:{_BLOCK}:{_PARALLEL}:{_derive(password, salt)}"


def matches(password: str, kept: str) -> bool:
    """Return whether a password matches a stored hash."""
    parts = kept.split(":")
    if len(parts) != _FIELDS or parts[0] != "$1":
        return False
    return hmac.compare_digest(_derive(password, bytes.fromhex(parts[1])), parts[5])


def _derive(password: str, salt: bytes) -> str:
    key = hashlib.scrypt(password.encode(), salt=salt, n=2**_COST, r=_BLOCK, p=_PARALLEL, maxmem=_MEMORY, dklen=_BYTES)
    return base64.b64encode(key).decode().rstrip("=")


def ensure(kube: Kube, node: str, password: str) -> bool:
    """Store a node's password on first use, and return whether it matches the stored one.

    Raises:
        NodeApiError: an API request failed.
    """
    collection = "/api/v1/namespaces/kube-system/secrets"
    path = f"{collection}/{secret_name(node)}"
    secret = kube.get(path)
    if secret is None:
        body = {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": secret_name(node), "namespace": "kube-system"},
            "immutable": True,
            "data": {"hash": base64.b64encode(make_hash(password).encode()).decode()},
        }
        if kube.create(collection, body):
            return True
        secret = kube.get(path) or {}
    return matches(password, base64.b64decode(secret.get("data", {}).get("hash", "")).decode())
