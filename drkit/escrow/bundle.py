"""The contents and file format of an escrow bundle: tar, gzip, then age (age-encryption.org/v1).

``age -d -i IDENTITY BUNDLE | tar -xz`` opens a bundle without drkit. Packing is deterministic before encryption.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import re
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from datetime import datetime
from pathlib import Path

import pyrage

from drkit import __version__
from drkit.common.errors import ConfigurationError, VerificationFailed, WrongKey
from drkit.common.redaction import register_secret
from drkit.common.tar import EntryType, TarEntry, TarWriter, read_tar
from drkit.common.values import Timestamp, Value, to_document

FORMAT = 1
CONFIG = "drkit.yaml"
MANIFEST = "manifest.json"
README = "READ-ME-FIRST.txt"
KEYS = "keys"
MAX_ITEM_BYTES = 1024 * 1024
_MAX_UNPACKED_BYTES = 16 * 1024 * 1024
"""A public key is enough to create a bundle, so its contents are untrusted."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,199}")
_SCRYPT = {"n": 2**14, "r": 8, "p": 1}
"""About 30 ms: a fingerprint must not be a quick way to try passphrases (RFC 7914)."""

ARMOR_BEGIN = "-----BEGIN AGE ENCRYPTED FILE-----"
ARMOR_END = "-----END AGE ENCRYPTED FILE-----"
_AGE_MAGIC = b"age-encryption.org/"
IDENTITY_PREFIX = "AGE-SECRET-KEY-"
_MAX_IDENTITY_BYTES = 64 * 1024


@dataclass(frozen=True)
class EscrowItem:
    """One file in a bundle.

    Attributes:
        name: the key in ``drkit.yaml`` if there is one, such as ``vaults.cluster.passphrase``.
        file: the path in the bundle.
        essential: whether every restore needs the item, so that the paper copy must include it.
        fingerprint_input: the bytes whose change makes the escrow outdated; empty if changes are harmless.
    """

    name: str
    description: str
    file: str
    content: bytes = field(repr=False)
    _: KW_ONLY
    essential: bool = True
    fingerprint_input: bytes = field(default=b"", repr=False)


class MissingItem(Value):
    """An item that could not be included, with the reason."""

    name: str
    reason: str


class EscrowedVault(Value):
    """A vault at export time. ``repository_id`` and ``encryption`` are empty if it has no repository yet."""

    name: str
    url: str
    repository_id: str = ""
    encryption: str = ""
    newest_point: str = ""
    """At the time of the export. A vault with only older points was rolled back."""


@dataclass(frozen=True)
class KeyMaterial:
    """Everything that goes into a bundle."""

    cluster: str
    vaults: tuple[EscrowedVault, ...]
    public_keys: tuple[str, ...]
    items: tuple[EscrowItem, ...]
    missing: tuple[MissingItem, ...]

    def essentials(self) -> KeyMaterial:
        """Return a copy with only the essential items."""
        essential = tuple(item for item in self.items if item.essential)
        omitted = tuple(
            MissingItem(name=item.name, reason="not essential: omitted from the paper copy")
            for item in self.items
            if item not in essential
        )
        return KeyMaterial(self.cluster, self.vaults, self.public_keys, essential, (*self.missing, *omitted))


def fingerprint_items(cluster: str, items: Iterable[EscrowItem]) -> dict[str, str]:
    """Return, by item name, a hash that detects changes without revealing the secret."""
    return {item.name: _fingerprint(cluster, item) for item in items if item.fingerprint_input}


def _fingerprint(cluster: str, item: EscrowItem) -> str:
    salt = f"drkit escrow\0{cluster}\0{item.name}".encode()
    return hashlib.scrypt(item.fingerprint_input, salt=salt, dklen=16, **_SCRYPT).hex()


class ListedItem(Value):
    """An ``EscrowItem`` without its content."""

    name: str
    description: str
    file: str


class _FingerprintedItem(ListedItem):
    fingerprint: str


class BundleManifest(Value):
    """The machine-readable index of a bundle."""

    format: int = FORMAT
    cluster: str
    created: Timestamp
    drkit: str = __version__
    recipients: tuple[str, ...] = ()
    vaults: tuple[EscrowedVault, ...] = ()
    public_keys: tuple[str, ...] = ()
    items: tuple[_FingerprintedItem, ...] = ()
    missing: tuple[MissingItem, ...] = ()

    @property
    def fingerprints(self) -> dict[str, str]:
        return {item.name: item.fingerprint for item in self.items if item.fingerprint}


def build_manifest(material: KeyMaterial, created: datetime, recipients: Sequence[str]) -> BundleManifest:
    """Return the index for a new bundle."""
    hashes = fingerprint_items(material.cluster, material.items)
    return BundleManifest(
        cluster=material.cluster,
        created=created,
        recipients=tuple(recipients),
        vaults=material.vaults,
        public_keys=material.public_keys,
        items=tuple(
            _FingerprintedItem(
                name=item.name, description=item.description, file=item.file, fingerprint=hashes.get(item.name, "")
            )
            for item in material.items
        ),
        missing=material.missing,
    )


def pack_bundle(material: KeyMaterial, manifest: BundleManifest, readme: str) -> bytes:
    """Return the unencrypted bundle."""
    files = {item.file: item.content for item in material.items}
    files[MANIFEST] = (json.dumps(to_document(manifest), indent=2, sort_keys=True, ensure_ascii=False) + "\n").encode()
    files[README] = readme.encode()
    packed = io.BytesIO()
    writer = TarWriter(packed.write)
    for name in (README, *sorted(files.keys() - {README})):
        writer.add(TarEntry(name), files[name])
    writer.close()
    return gzip.compress(packed.getvalue(), 9, mtime=0)


@dataclass(frozen=True)
class Bundle:
    """A decrypted bundle: the manifest, and the files by path."""

    manifest: BundleManifest
    files: Mapping[str, bytes] = field(repr=False)

    @property
    def config(self) -> str:
        """The text of its ``drkit.yaml``."""
        return self.files[CONFIG].decode(errors="replace")

    @property
    def public_keys(self) -> frozenset[str]:
        """The public keys that are trusted to sign recovery points."""
        return frozenset(self.files.get(f"{KEYS}/signing_key.pub", b"").decode(errors="replace").split())

    @property
    def newest_points(self) -> dict[str, str]:
        """The id of each vault's newest recovery point at the time of the export."""
        return {vault.name: vault.newest_point for vault in self.manifest.vaults}

    @property
    def borg_keys(self) -> dict[str, str]:
        """The exported Borg keys by vault name."""
        prefix = f"{KEYS}/vaults."
        suffix = ".borg-key"
        return {
            name.removeprefix(prefix).removesuffix(suffix): content.decode(errors="replace")
            for name, content in self.files.items()
            if name.startswith(prefix) and name.endswith(suffix)
        }


def unpack_bundle(packed: bytes) -> Bundle:
    """Parse a decrypted bundle.

    Raises:
        VerificationFailed: the data is not a bundle in a supported format.
    """
    files = {}
    for entry, content in read_tar(io.BytesIO(_decompress(packed))):
        directory, _, name = entry.name.rpartition("/")
        if entry.kind is not EntryType.FILE or directory not in {"", KEYS} or not _NAME.fullmatch(name):
            raise VerificationFailed(f"unexpected entry {entry.name!r} in the bundle")
        files[entry.name] = content.read_all(MAX_ITEM_BYTES)
    try:
        document = json.loads(files.get(MANIFEST, b""))
    except ValueError:
        document = None
    if not isinstance(document, dict) or CONFIG not in files:
        raise VerificationFailed("the decrypted data is not an escrow bundle", "create one: drkit keys export")
    if document.get("format") != FORMAT:
        raise VerificationFailed(
            f"the bundle has format {document.get('format')!r:.20}; this drkit reads {FORMAT}", "install a newer drkit"
        )
    try:
        return Bundle(BundleManifest.model_validate(document), files)
    except ValueError as error:
        raise VerificationFailed(f"the bundle's {MANIFEST} is malformed", "use another copy of the bundle") from error


def _decompress(packed: bytes) -> bytes:
    decompressor = zlib.decompressobj(wbits=31)  # gzip's frame
    try:
        plain = decompressor.decompress(packed, _MAX_UNPACKED_BYTES)
    except zlib.error as error:
        raise VerificationFailed(f"the decrypted data is not an escrow bundle: {error}") from error
    if not decompressor.eof:
        raise VerificationFailed(f"the bundle is truncated or larger than {_MAX_UNPACKED_BYTES} bytes")
    return plain


def encrypt(plaintext: bytes, recipients: Sequence[str]) -> str:
    """Encrypt to all recipients and return the result in age's ASCII armor.

    Raises:
        ConfigurationError: there are no recipients, or one is invalid.
    """
    if not recipients:
        raise ConfigurationError(
            "drkit.yaml has no escrow.recipients to encrypt the bundle to",
            "create a key pair: ssh-keygen -q -t ed25519 -N '' -f escrow-key\n"
            "then add or replace this section in drkit.yaml, with the line of escrow-key.pub:\n"
            '  escrow: {recipients: ["ssh-ed25519 AAAA…"]}',
        )
    return pyrage.encrypt(plaintext, parse_recipients(recipients), armored=True).decode()


def parse_recipients(recipients: Sequence[str]) -> list[pyrage.x25519.Recipient | pyrage.ssh.Recipient]:
    """Parse ``escrow.recipients``, or raise ``ConfigurationError``."""
    return [_parse_recipient(index, text) for index, text in enumerate(recipients)]


def _parse_recipient(index: int, text: str) -> pyrage.x25519.Recipient | pyrage.ssh.Recipient:
    kind = pyrage.ssh.Recipient if text.startswith("ssh-") else pyrage.x25519.Recipient
    try:
        return kind.from_str(text)
    except pyrage.RecipientError as error:
        raise ConfigurationError(
            f"escrow.recipients[{index}]: {text:.40} is not a valid recipient: {error}",
            "expected age1…, or an SSH public key: ssh-ed25519 AAAA…",
        ) from None


def is_encrypted(text: bytes) -> bool:
    """Return whether the text starts with an age header."""
    return text.lstrip().startswith((_AGE_MAGIC, ARMOR_BEGIN.encode()))


@dataclass(frozen=True, kw_only=True)
class Identity:
    """A private key, read once because its file may be a pipe. Messages use ``name``, such as the path as typed."""

    name: str
    text: bytes = field(repr=False)


def decrypt(encrypted: bytes, identity: Identity) -> bytes:
    """Decrypt with an identity file from ``age-keygen`` or an SSH private key.

    Raises:
        ConfigurationError: the file contains no usable key.
        WrongKey: the key matches no recipient.
        VerificationFailed: the ciphertext is damaged.
    """
    try:
        return pyrage.decrypt(encrypted, _parse_keys(identity))
    except pyrage.DecryptError as error:
        if "No matching keys" in str(error):
            raise WrongKey(
                f"{identity.name} does not open the bundle: the key matches no recipient",
                "use the file NAME.escrow-key that `drkit init` wrote, or another private key of escrow.recipients",
            ) from error
        raise VerificationFailed(
            f"the bundle is damaged or truncated: {error}", "use another copy of the bundle"
        ) from error


def read_identity(file: Path) -> Identity:
    """Return the private key in a file, or raise ``ConfigurationError``."""
    try:
        with file.open("rb") as stream:
            text = stream.read(_MAX_IDENTITY_BYTES)
    except OSError as error:
        raise ConfigurationError(f"--identity {file}: cannot be read: {error.strerror}") from None
    if is_encrypted(text):
        raise ConfigurationError(
            f"--identity {file} is encrypted itself",
            f"pipe `age -d {file}` into this command, with --identity /dev/stdin",
        )
    return Identity(name=str(file), text=text)


def _parse_keys(identity: Identity) -> list[pyrage.x25519.Identity | pyrage.ssh.Identity]:
    text = identity.text
    try:
        if b"PRIVATE KEY-----" in text:
            return [pyrage.ssh.Identity.from_buffer(text)]
        lines = [line.strip() for line in text.decode(errors="replace").splitlines()]
        identities = [
            pyrage.x25519.Identity.from_str(register_secret(line)) for line in lines if line.startswith(IDENTITY_PREFIX)
        ]
    except pyrage.IdentityError as error:
        hint = "if the key has a passphrase, remove it from a copy in memory: ssh-keygen -p -f /dev/shm/COPY"
        raise ConfigurationError(f"{identity.name}: {error}", hint if b"PRIVATE KEY-----" in text else "") from None
    if not identities:
        raise ConfigurationError(
            f"{identity.name}: no key found", "expected a line AGE-SECRET-KEY-1…, or an SSH private key"
        )
    return [*identities]
