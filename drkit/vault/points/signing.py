"""Ed25519 signatures: signing of descriptors and records, and verification against trusted public keys.

The signing key can certify a delegated key, which is valid only for the recovery points and the WAL of databases.
Its public form is ``ISSUER KEY KINDS CERTIFICATE``, so verifiers need no new trusted key.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from drkit.common import state
from drkit.common.errors import ConfigurationError, VerificationFailed, WrongKey
from drkit.config import secrets
from drkit.config.model import Config

_PREFIX = "ed25519:"
_DELEGATION = "Delegation: "
"""Starts the line before the PEM block of a delegated key."""
_CERTIFICATE_PREFIX = b"drkit key for databases only: "


RecordKind = Literal["verified", "accepted", "rollback", "wal", "image", "copy"]


class Signer:
    """A private key."""

    def __init__(self, key: Ed25519PrivateKey, delegation: str = "") -> None:
        self._key = key
        self.public = delegation or _encode_public_key(key.public_key())
        self.issuer = self.public.partition(" ")[0]
        """The public key that verifiers must trust."""

    def sign(self, message: bytes) -> str:
        """Return the signature in URL-safe base64, which contains no dots or braces."""
        return base64.urlsafe_b64encode(self._key.sign(message)).decode()

    def delegate(self, kinds: Iterable[str]) -> str:
        """Return a new private key, in its file format, that can sign only backups of these kinds of source."""
        if self.public != self.issuer:
            raise WrongKey("cannot delegate: signing_key is a delegated key", "run this where the main signing key is")
        key = Ed25519PrivateKey.generate()
        grant = f"{_encode_public_key(key.public_key())} {','.join(kinds)}"
        return f"{_DELEGATION}{self.public} {grant} {self.sign(_CERTIFICATE_PREFIX + grant.encode())}\n{_pem(key)}"


@dataclass(frozen=True)
class Verifier:
    """The trusted public keys."""

    keys: frozenset[str]

    def check(self, message: bytes, key: object, signature: object, *, database_kinds: set[str] | None = None) -> None:
        """Verify that ``key`` is trusted and has signed ``message``.

        A delegated key is accepted only for a backup of databases, and if it is certified for all ``database_kinds``.

        Raises:
            WrongKey: the key is not trusted.
            VerificationFailed: the signature is invalid.
        """
        if isinstance(key, str) and key.isascii() and key.count(" ") == 3:  # noqa: PLR2004 - the four parts below
            issuer, key, kinds, certificate = key.split(" ")
            self.check(_CERTIFICATE_PREFIX + f"{key} {kinds}".encode(), issuer, certificate)
            if database_kinds is None or not database_kinds <= set(kinds.split(",")):
                raise WrongKey(
                    f"signed with {key}, which may sign backups of databases only",
                    "give other jobs the main signing key; if none of your jobs signed this, the key was stolen",
                )
        elif not isinstance(key, str) or key not in self.keys:
            trusted = ", ".join(sorted(self.keys)) or "none"
            raise WrongKey(
                f"signed with {key!s:.60}, which is not trusted (trusted: {trusted})",
                "restore the signing key or its .pub file, or, if you know this key, add it to trusted_keys",
            )
        try:
            public = Ed25519PublicKey.from_public_bytes(base64.b64decode(key.removeprefix(_PREFIX)))
            public.verify(base64.urlsafe_b64decode(str(signature)), message)
        except (InvalidSignature, ValueError) as error:
            raise VerificationFailed("a signature does not match the signed data") from error


def _encode_public_key(key: Ed25519PublicKey) -> str:
    raw = key.public_bytes(serialization.Encoding.Raw, serialization.PublicFormat.Raw)
    return _PREFIX + base64.b64encode(raw).decode()


def load_verifier(config: Config) -> Verifier:
    """Return a verifier for ``trusted_keys`` and this machine's own public key."""
    keys = set(config.trusted_keys)
    public_path = None if config.signing_key.file is None else public_key_path(config.signing_key.file)
    if public_path is not None and public_path.exists():
        keys |= _read_public(public_path)
    elif config.signing_key.file is None or config.signing_key.file.exists():
        keys.add(_load_signer(config).issuer)
    return Verifier(frozenset(keys))


def public_key_path(key: Path) -> Path:
    """Return the path of the public key that belongs to a private key file."""
    return key.with_name(key.name + ".pub")


def _read_public(file: Path) -> set[str]:
    return {line for line in file.read_text(encoding="utf-8").split() if line.startswith(_PREFIX)}


def load_or_create_signer(config: Config, *, may_create: bool) -> Signer:
    """Load the signing key, creating its file on first use.

    Pass ``may_create=False`` if recovery points exist, so that a lost key is not silently replaced.

    Raises:
        WrongKey: the key is missing and may not be created.
        ConfigurationError: the key cannot be read or written.
    """
    file = config.signing_key.file
    if file is None or file.exists():
        return _load_signer(config)
    if not may_create:
        raise WrongKey(
            f"{file} is missing, but the vault holds recovery points that it signed",
            "restore the key; or, to continue with a new one, add the old public key to trusted_keys",
        )
    try:
        state.write_durably(file, generate_signing_key())
        created = _load_signer(config)
        state.write_durably(public_key_path(file), f"{created.public}\n")
    except OSError as error:
        raise ConfigurationError(
            f"signing_key: {file} cannot be written: {error.strerror}",
            "choose a writable path: signing_key: {file: PATH}",
        ) from error
    return created


def generate_signing_key() -> str:
    """Return a new private key in PEM format."""
    return _pem(Ed25519PrivateKey.generate())


def _pem(key: Ed25519PrivateKey) -> str:
    form = serialization.PrivateFormat.PKCS8
    return key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption()).decode()


def existing_signer(config: Config) -> Signer | None:
    """Return the signing key, or None if this machine does not have it."""
    file = config.signing_key.file
    return None if file is not None and not file.exists() else _load_signer(config)


def _load_signer(config: Config) -> Signer:
    text = secrets.fetch(config.signing_key, "signing_key")
    try:
        key = serialization.load_pem_private_key(text.encode(), password=None)
    except (ValueError, TypeError):
        raise ConfigurationError("signing_key: not an unencrypted private key; expected Ed25519 in PEM form") from None
    if not isinstance(key, Ed25519PrivateKey):
        raise ConfigurationError("signing_key: wrong key type; expected Ed25519 in PEM form")
    first_line = text.partition("\n")[0].strip()
    return Signer(key, first_line.removeprefix(_DELEGATION) if first_line.startswith(_DELEGATION) else "")


def encode_record(kind: RecordKind, record: Mapping[str, Any], signer: Signer) -> str:
    """Return the record as a signed archive comment: ``drkit1-KIND.BODY.SIGNATURE``.

    The body is JSON in URL-safe base64. It repeats the kind, so that the signature covers the kind too.
    """
    document = {"kind": kind, "key": signer.public, "record": record}
    body = json.dumps(document, sort_keys=True, separators=(",", ":")).encode()
    return f"drkit1-{kind}.{base64.urlsafe_b64encode(body).decode()}.{signer.sign(body)}"


def decode_record(kind: RecordKind, comment: str, verifier: Verifier) -> dict[str, Any]:
    """Return the record in a comment.

    Raises:
        VerificationFailed: the comment is malformed, is of another kind or has a bad signature.
        WrongKey: the signing key is not trusted, or is a delegated one and the record is not about WAL.
    """
    try:
        marker, packed, signature = comment.split(".")
        body = base64.urlsafe_b64decode(packed)
        document = json.loads(body)
        key = document["key"]
        signed_kind = document["kind"]
        record = dict(document["record"])
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise VerificationFailed("the signed record is malformed") from error
    verifier.check(body, key, signature, database_kinds=set() if kind == "wal" else None)
    if (marker, signed_kind) != (f"drkit1-{kind}", kind):
        raise VerificationFailed(f"the signed record is not of the kind {kind}")
    return record
