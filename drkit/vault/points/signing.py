"""Ed25519 signatures: signing of descriptors and records, and verification against trusted public keys.

A public key is written as ``ed25519:BASE64``. Each signed document names the public key that has signed it.
"""

from __future__ import annotations

import base64
import json
import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple, cast

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from drkit.common import formats, state
from drkit.common.errors import ConfigurationError, VerificationFailed, WrongKey
from drkit.common.values import Value
from drkit.config import secrets
from drkit.config.model import Config
from drkit.earlier_formats.delegated_keys import find_delegation

_log = logging.getLogger(__name__)

_MALFORMED = "the signed record is malformed"
_KEY_PREFIX = "ed25519:"

RecordKind = Literal["verified", "accepted", "rollback", "wal", "image", "copy", "configuration"]
"""What a record is about. ``accepted`` is shrinkage, ``image`` is drkit's image, and ``copy`` is a copy's index."""
_OWN_FORMATS = {"wal": formats.WAL, "copy": formats.COPY, "configuration": formats.CONFIGURATION}
"""The other kinds of record are stored beside recovery points, and have their version."""


class Signer:
    """A private key. ``public`` is the key as signed documents name it."""

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = key
        self.public = _encode_public_key(key.public_key())

    def sign(self, message: bytes) -> str:
        """Return the signature in URL-safe base64, which contains no dots or braces."""
        return base64.urlsafe_b64encode(self._key.sign(message)).decode()


@dataclass(frozen=True)
class Verifier:
    """The trusted public keys, each as ``ed25519:BASE64``."""

    keys: frozenset[str]

    def check(self, message: bytes, key: object, signature: object) -> None:
        """Verify that ``key`` is trusted and has signed ``message``.

        ``key`` and ``signature`` come from untrusted JSON, so they may have any type.

        Raises:
            WrongKey: the key is not trusted.
            VerificationFailed: the signature is invalid.
        """
        if delegation := find_delegation(key, message):
            self.check(delegation.statement, delegation.issuer, delegation.certificate)
            public_key = delegation.key
        else:
            public_key = self._require_trusted(key)

        try:
            raw_key = base64.b64decode(public_key.removeprefix(_KEY_PREFIX))
            raw_signature = base64.urlsafe_b64decode(str(signature))
            Ed25519PublicKey.from_public_bytes(raw_key).verify(raw_signature, message)
        except (InvalidSignature, ValueError) as error:
            raise VerificationFailed("a signature does not match the signed data") from error

    def _require_trusted(self, key: object) -> str:
        if not isinstance(key, str) or key not in self.keys:
            trusted = ", ".join(sorted(self.keys)) or "none"
            raise WrongKey(
                f"signed with {key!s:.60}, which is not trusted (trusted: {trusted})",
                "restore the signing key or its .pub file, or, if you know this key, add it to trusted_keys",
            )

        return key


def load_verifier(config: Config) -> Verifier:
    """Return a verifier for ``trusted_keys`` and this machine's own public keys.

    The own keys come from the ``.pub`` file beside the signing key, or else from the signing key. Both may be missing.

    Raises:
        ConfigurationError: the signing key is needed, and cannot be read.
    """
    keys = set(config.trusted_keys)

    key_file = config.signing_key.file
    if key_file is not None and public_key_path(key_file).exists():
        keys |= _read_public_keys(public_key_path(key_file))
    elif signer := existing_signer(config):
        keys.add(signer.public)

    return Verifier(frozenset(keys))


def public_key_path(key: Path) -> Path:
    """Return the path of the public key that belongs to a private key file, such as ``signing.key.pub``."""
    return key.with_name(key.name + ".pub")


def _read_public_keys(file: Path) -> set[str]:
    words = file.read_text(encoding="utf-8").split()
    return {word for word in words if word.startswith(_KEY_PREFIX)}


def existing_signer(config: Config) -> Signer | None:
    """Return the signing key, or None if its file is not on this machine.

    Raises:
        ConfigurationError: the key cannot be read, or is not an Ed25519 key.
    """
    file = config.signing_key.file
    if file is not None and not file.exists():
        return None

    return _load_signer(config)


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
            f"{file} is missing, but the vault holds backups that it signed",
            "restore the key; or, to continue with a new one, add the old public key to trusted_keys",
        )

    _log.info("creating a signing key: %s does not exist", file.name)
    try:
        state.write_durably(file, generate_signing_key())
        signer = _load_signer(config)
        state.write_durably(public_key_path(file), f"{signer.public}\n")
    except OSError as error:
        raise ConfigurationError(
            f"signing_key: {file} cannot be written: {error.strerror}",
            "choose a writable path: signing_key: {file: PATH}",
        ) from error

    return signer


def _load_signer(config: Config) -> Signer:
    text = secrets.fetch(config.signing_key, "signing_key")

    try:
        key = serialization.load_pem_private_key(text.encode(), password=None)
    except (ValueError, TypeError):
        raise ConfigurationError("signing_key: not an unencrypted private key; expected Ed25519 in PEM form") from None
    if not isinstance(key, Ed25519PrivateKey):
        raise ConfigurationError("signing_key: wrong key type; expected Ed25519 in PEM form")

    return Signer(key)


def generate_signing_key() -> str:
    """Return a new private key as unencrypted PKCS #8 in PEM form."""
    key = Ed25519PrivateKey.generate()
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return pem.decode()


def _encode_public_key(key: Ed25519PublicKey) -> str:
    raw = key.public_bytes(serialization.Encoding.Raw, serialization.PublicFormat.Raw)
    return _KEY_PREFIX + base64.b64encode(raw).decode()


class _RecordEnvelope(Value):
    """The signed body of a record. It is read before the signature is checked, so a field may have any type."""

    format: Any
    kind: Any
    key: Any
    record: Any


class _UnverifiedRecord(NamedTuple):
    marker: str
    body: bytes
    envelope: _RecordEnvelope
    signature: str


def encode_record(kind: RecordKind, record: Mapping[str, Any], signer: Signer) -> str:
    """Return the record as a signed archive comment: ``drkit1-KIND.BODY.SIGNATURE``.

    The body is JSON in URL-safe base64. It repeats the kind, so that the signature covers the kind too.
    """
    envelope = _RecordEnvelope(format=_format_of(kind).version, kind=kind, key=signer.public, record=record)
    body = json.dumps(dict(envelope), sort_keys=True, separators=(",", ":")).encode()

    packed = base64.urlsafe_b64encode(body).decode()
    return f"drkit1-{kind}.{packed}.{signer.sign(body)}"


def decode_record(kind: RecordKind, comment: str, verifier: Verifier) -> dict[str, Any]:
    """Verify a result of ``encode_record``, and return its record as JSON data. The caller validates the fields.

    Raises:
        VerificationFailed: the comment is malformed, is of another kind or has a bad signature.
        WrongKey: the signing key is not trusted.
        NewerFormat: a later drkit has written the record.
    """
    marker, body, envelope, signature = _unpack_record(comment)
    verifier.check(body, envelope.key, signature)

    if marker != f"drkit1-{kind}" or envelope.kind != kind:
        raise VerificationFailed(f"the signed record is not of the kind {kind}")

    try:
        _format_of(kind).require_known(envelope.format, f"a record of the kind {kind}")
        return dict(envelope.record)
    except (ValueError, TypeError) as error:
        raise VerificationFailed(_MALFORMED) from error


def require_known_record(comment: str, verifier: Verifier) -> None:
    """Raise ``NewerFormat`` if a comment is a genuine record of a later drkit. Anything else passes."""
    with suppress(VerificationFailed, WrongKey):
        envelope = _unpack_record(comment).envelope

        # This saves checking the signature of every other record twice.
        if isinstance(envelope.kind, str) and _format_of(envelope.kind).is_newer(envelope.format):
            decode_record(cast("RecordKind", envelope.kind), comment, verifier)


def _format_of(kind: str) -> formats.StoredFormat:
    return _OWN_FORMATS.get(kind, formats.POINT)


def _unpack_record(comment: str) -> _UnverifiedRecord:
    try:
        marker, packed, signature = comment.split(".")
        body = base64.urlsafe_b64decode(packed)
        envelope = _RecordEnvelope.model_validate(json.loads(body))
    except (ValueError, RecursionError) as error:
        raise VerificationFailed(_MALFORMED) from error

    return _UnverifiedRecord(marker, body, envelope, signature)
