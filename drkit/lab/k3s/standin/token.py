"""k3s's tokens: ``K10<SHA-256 of the CA>::<user>:<password>``, or the password alone (docs.k3s.io/cli/token)."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

from .problem import Fatal

_PREFIX = "K10"
_HASH_DIGITS = 64


@dataclass(frozen=True)
class Token:
    """A parsed token: ``K10<CA hash>::<user>:<password>``, or only a password (docs.k3s.io/cli/token)."""

    password: str
    user: str = ""
    ca_hash: str = ""


def ca_hash(certificate: bytes) -> str:
    """Return the hash of a PEM CA certificate as it appears in a token."""
    return hashlib.sha256(certificate).hexdigest()


def full(password: str, user: str, certificate: bytes) -> str:
    """Return a full token for a PEM CA certificate."""
    return f"{_PREFIX}{ca_hash(certificate)}::{user}:{password}"


def parse(text: str) -> Token:
    """Parse a full or password-only token.

    Raises:
        FatalError: the token is empty or malformed.
    """
    text = text.strip()
    if text.startswith(_PREFIX) and "::" in text:
        digest, _, rest = text[len(_PREFIX) :].partition("::")
        user, separator, password = rest.partition(":")
        if separator and password and len(digest) == _HASH_DIGITS:
            return Token(password, user, digest)
        raise Fatal("failed to normalize token; must be in format K10<CA-HASH>::<USERNAME>:<PASSWORD> or <PASSWORD>")
    if not text:
        raise Fatal("failed to normalize token; it is empty")
    return Token(text)


def check_pin(token: Token, certificate: bytes) -> None:
    """Raise ``FatalError`` if a CA certificate does not match the token's hash."""
    if token.ca_hash and token.ca_hash != ca_hash(certificate):
        raise Fatal(f"token CA hash does not match the Cluster CA certificate hash: {token.ca_hash}")
