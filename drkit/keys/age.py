"""Encryption to recipients of age (age-encryption.org/v1), by pyrage, the binding of rage."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pyrage

from drkit.errors import ConfigurationError, VerificationFailed, WrongKey
from drkit.masking import register

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

BEGIN = "-----BEGIN AGE ENCRYPTED FILE-----"
END = "-----END AGE ENCRYPTED FILE-----"
_BINARY = b"age-encryption.org/"
_SECRET = "AGE-SECRET-KEY-"  # noqa: S105 - only a prefix
_LARGEST_IDENTITY_BYTES = 64 * 1024
_NO_RECIPIENTS = (
    "drkit.yaml has no escrow.recipients to encrypt the bundle to",
    'add an SSH or age public key whose private key is kept elsewhere: escrow: {recipients: ["ssh-ed25519 AAAA…"]}',
)


def encrypt(plain: bytes, recipients: Sequence[str]) -> str:
    """Encrypt to all recipients and return the result in age's ASCII armor.

    Raises:
        ConfigurationError: there are no recipients, or one is invalid.
    """
    if not recipients:
        raise ConfigurationError(*_NO_RECIPIENTS)
    parsed = [_recipient(index, text) for index, text in enumerate(recipients)]
    return pyrage.encrypt(plain, parsed, armored=True).decode()


def _recipient(number: int, text: str) -> pyrage.x25519.Recipient | pyrage.ssh.Recipient:
    kind = pyrage.ssh.Recipient if text.startswith("ssh-") else pyrage.x25519.Recipient
    try:
        return kind.from_str(text)
    except pyrage.RecipientError as error:
        raise ConfigurationError(
            f"escrow.recipients[{number}]: {text:.40} is not a valid recipient: {error}",
            "expected age1…, or an SSH public key: ssh-ed25519 AAAA…",
        ) from None


def is_encrypted(text: bytes) -> bool:
    """Return whether the text starts with an age header."""
    return text.lstrip().startswith((_BINARY, BEGIN.encode()))


def decrypt(encrypted: bytes, identity: Path) -> bytes:
    """Decrypt with an identity file from ``age-keygen`` or an SSH private key.

    Raises:
        ConfigurationError: the file contains no usable key.
        WrongKey: the key matches no recipient.
        VerificationFailed: the ciphertext is damaged.
    """
    try:
        return pyrage.decrypt(encrypted, _identities(identity))
    except pyrage.DecryptError as error:
        if "No matching keys" in str(error):
            raise WrongKey(
                f"{identity} does not open the bundle: the key matches no recipient",
                "use a private key whose public key is in escrow.recipients",
            ) from error
        raise VerificationFailed(
            f"the bundle is damaged or truncated: {error}", "use another copy of the bundle"
        ) from error


def _identities(file: Path) -> list[pyrage.x25519.Identity | pyrage.ssh.Identity]:
    try:
        with file.open("rb") as stream:
            text = stream.read(_LARGEST_IDENTITY_BYTES)
    except OSError as error:
        raise ConfigurationError(f"--identity {file}: cannot be read: {error.strerror}") from None
    if is_encrypted(text):
        raise ConfigurationError(
            f"--identity {file} is encrypted itself", f"age -d {file} | drkit keys … --identity /dev/stdin"
        )
    try:
        if b"PRIVATE KEY-----" in text:
            return [pyrage.ssh.Identity.from_buffer(text)]
        lines = [line.strip() for line in text.decode(errors="replace").splitlines()]
        identities = [pyrage.x25519.Identity.from_str(register(line)) for line in lines if line.startswith(_SECRET)]
    except pyrage.IdentityError as error:
        hint = "if the key has a passphrase, remove it from a copy in memory: ssh-keygen -p -f /dev/shm/COPY"
        raise ConfigurationError(f"--identity {file}: {error}", hint if b"PRIVATE KEY-----" in text else "") from None
    if not identities:
        raise ConfigurationError(
            f"--identity {file}: no key found", "expected a line AGE-SECRET-KEY-1…, or an SSH private key"
        )
    return [*identities]
