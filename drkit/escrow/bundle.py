"""The contents and file format of an escrow bundle: tar, gzip, then age (age-encryption.org/v1).

A bundle has everything that a new machine needs to restore the backups::

    READ-ME-FIRST.txt    instructions for the user
    drkit.yaml           the configuration, with its secrets pointing into keys/
    keys/NAME            one secret or key file each, such as keys/vaults.cluster.passphrase
    manifest.json        the index, a ``BundleManifest``

age calls the public keys to which a file is encrypted its *recipients*, and a private key an *identity*.
``age -d -i IDENTITY BUNDLE | tar -xz`` opens a bundle without drkit.

A public key is enough to create a bundle, so its contents are untrusted. Unpacking limits their names and sizes.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import re
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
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
_SAFE_FILE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,199}")
_GZIP_WBITS = 31
"""Makes zlib expect gzip's header and trailer."""
_SCRYPT_COST = {"n": 2**14, "r": 8, "p": 1}
"""About 30 ms for each hash, because a fingerprint must not be a quick way to try passphrases (RFC 7914)."""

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
        essential: whether every restore needs the item, so that even a printed bundle must include it.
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
    """The id of its newest recovery point, if it has one. A vault that later has only older points was rolled back."""


@dataclass(frozen=True)
class KeyMaterial:
    """Everything that goes into a bundle."""

    cluster: str
    vaults: tuple[EscrowedVault, ...]
    public_keys: tuple[str, ...]
    """The keys that are trusted to sign recovery points."""
    items: tuple[EscrowItem, ...]
    missing: tuple[MissingItem, ...]

    def essentials(self) -> KeyMaterial:
        """Return the material with only its essential items. The others are listed as missing."""
        essential = []
        omitted = []
        for item in self.items:
            if item.essential:
                essential.append(item)
            else:
                omitted.append(MissingItem(name=item.name, reason="not essential: omitted from the printout"))

        return replace(self, items=tuple(essential), missing=(*self.missing, *omitted))


def fingerprint_items(cluster: str, items: Iterable[EscrowItem]) -> dict[str, str]:
    """Return, by item name, a hash that detects changes without revealing the secret.

    Items whose changes are harmless are left out.
    """
    return {item.name: _fingerprint(cluster, item) for item in items if item.fingerprint_input}


def _fingerprint(cluster: str, item: EscrowItem) -> str:
    salt = f"drkit escrow\0{cluster}\0{item.name}".encode()
    return hashlib.scrypt(item.fingerprint_input, salt=salt, dklen=16, **_SCRYPT_COST).hex()


class ListedItem(Value):
    """An ``EscrowItem`` without its content."""

    name: str
    description: str
    file: str


class _FingerprintedItem(ListedItem):
    fingerprint: str
    """Empty if changes of the item are harmless."""


class BundleManifest(Value):
    """The machine-readable index of a bundle."""

    format: int = FORMAT
    cluster: str
    created: Timestamp
    drkit: str = __version__
    """The version that exported the bundle."""
    recipients: tuple[str, ...] = ()
    vaults: tuple[EscrowedVault, ...] = ()
    public_keys: tuple[str, ...] = ()
    items: tuple[_FingerprintedItem, ...] = ()
    missing: tuple[MissingItem, ...] = ()

    @property
    def fingerprints(self) -> dict[str, str]:
        """What ``fingerprint_items`` returned at the time of the export."""
        return {item.name: item.fingerprint for item in self.items if item.fingerprint}


def build_manifest(material: KeyMaterial, created: datetime, recipients: Sequence[str]) -> BundleManifest:
    """Return the index for a new bundle."""
    fingerprints = fingerprint_items(material.cluster, material.items)

    listed_items = []
    for item in material.items:
        fingerprint = fingerprints.get(item.name, "")
        listed_items.append(
            _FingerprintedItem(name=item.name, description=item.description, file=item.file, fingerprint=fingerprint)
        )

    return BundleManifest(
        cluster=material.cluster,
        created=created,
        recipients=tuple(recipients),
        vaults=material.vaults,
        public_keys=material.public_keys,
        items=tuple(listed_items),
        missing=material.missing,
    )


def pack_bundle(material: KeyMaterial, manifest: BundleManifest, readme: str) -> bytes:
    """Return the unencrypted bundle. The same arguments always give the same bytes."""
    manifest_json = json.dumps(to_document(manifest), indent=2, sort_keys=True, ensure_ascii=False)
    files = {item.file: item.content for item in material.items}
    files[MANIFEST] = f"{manifest_json}\n".encode()

    tar = io.BytesIO()
    writer = TarWriter(tar.write)
    writer.add(TarEntry(README), readme.encode())
    for name in sorted(files):
        writer.add(TarEntry(name), files[name])
    writer.close()

    return gzip.compress(tar.getvalue(), compresslevel=9, mtime=0)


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
        content = self.files.get(f"{KEYS}/signing_key.pub", b"")
        return frozenset(content.decode(errors="replace").split())

    @property
    def newest_points(self) -> dict[str, str]:
        """The id of each vault's newest recovery point at the time of the export; empty if it had none."""
        return {vault.name: vault.newest_point for vault in self.manifest.vaults}

    @property
    def borg_keys(self) -> dict[str, str]:
        """The exported Borg keys by vault name."""
        prefix = f"{KEYS}/vaults."
        suffix = ".borg-key"

        keys = {}
        for path, content in self.files.items():
            if path.startswith(prefix) and path.endswith(suffix):
                vault = path.removeprefix(prefix).removesuffix(suffix)
                keys[vault] = content.decode(errors="replace")
        return keys


def unpack_bundle(packed: bytes) -> Bundle:
    """Parse a decrypted bundle.

    Raises:
        VerificationFailed: the data is not a bundle in a supported format.
    """
    files = _read_files(_decompress(packed))

    try:
        document = json.loads(files.get(MANIFEST, b""))
    except ValueError:
        document = None
    if not isinstance(document, dict) or CONFIG not in files:
        raise VerificationFailed("the decrypted data is not an escrow bundle", "create one: drkit keys export")

    # The format is checked first, because the manifest of another format need not fit the model.
    bundle_format = document.get("format")
    if bundle_format != FORMAT:
        raise VerificationFailed(
            f"the bundle has format {bundle_format!r:.20}; this drkit reads {FORMAT}", "install a newer drkit"
        )

    try:
        return Bundle(BundleManifest.model_validate(document), files)
    except ValueError as error:
        raise VerificationFailed(
            f"the bundle's {MANIFEST} is malformed", "use the bundle from another place"
        ) from error


def _decompress(packed: bytes) -> bytes:
    decompressor = zlib.decompressobj(wbits=_GZIP_WBITS)
    try:
        tar = decompressor.decompress(packed, _MAX_UNPACKED_BYTES)
    except zlib.error as error:
        raise VerificationFailed(f"the decrypted data is not an escrow bundle: {error}") from error

    if not decompressor.eof:
        raise VerificationFailed(f"the bundle is truncated or larger than {_MAX_UNPACKED_BYTES} bytes")
    return tar


def _read_files(tar: bytes) -> dict[str, bytes]:
    """Return the files by path. No accepted path can leave the directory into which the bundle is extracted."""
    files = {}
    for entry, content in read_tar(io.BytesIO(tar)):
        directory, _, name = entry.name.rpartition("/")
        has_expected_path = directory in {"", KEYS} and _SAFE_FILE_NAME.fullmatch(name) is not None
        if entry.kind is not EntryType.FILE or not has_expected_path:
            raise VerificationFailed(f"unexpected entry {entry.name!r} in the bundle")

        files[entry.name] = content.read_all(MAX_ITEM_BYTES)

    return files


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
    """Parse the setting ``escrow.recipients``, whose entries look like ``age1…`` or ``ssh-ed25519 AAAA…``.

    Raises:
        ConfigurationError: an entry is invalid.
    """
    return [_parse_recipient(index, text) for index, text in enumerate(recipients)]


def _parse_recipient(index: int, text: str) -> pyrage.x25519.Recipient | pyrage.ssh.Recipient:
    recipient_class = pyrage.ssh.Recipient if text.startswith("ssh-") else pyrage.x25519.Recipient
    try:
        return recipient_class.from_str(text)
    except pyrage.RecipientError as error:
        raise ConfigurationError(
            f"escrow.recipients[{index}]: {text:.40} is not a valid recipient: {error}",
            "expected age1…, or an SSH public key: ssh-ed25519 AAAA…",
        ) from None


def is_encrypted(text: bytes) -> bool:
    """Return whether the text starts with an age header, binary or armored."""
    return text.lstrip().startswith((_AGE_MAGIC, ARMOR_BEGIN.encode()))


@dataclass(frozen=True, kw_only=True)
class Identity:
    """A private key. It is read only once, because its file may be a pipe."""

    name: str
    """What messages call the key, such as its path as the user typed it."""
    text: bytes = field(repr=False)


def read_identity(file: Path) -> Identity:
    """Read the file of a private key. Only ``decrypt`` finds out whether the key is usable.

    Raises:
        ConfigurationError: the file cannot be read, or is itself encrypted with age.
    """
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
            f"the bundle is damaged or truncated: {error}", "use the bundle from another place"
        ) from error


def _parse_keys(identity: Identity) -> list[pyrage.x25519.Identity | pyrage.ssh.Identity]:
    if b"PRIVATE KEY-----" in identity.text:
        return [_parse_ssh_key(identity)]
    return [*_parse_age_keys(identity)]


def _parse_ssh_key(identity: Identity) -> pyrage.ssh.Identity:
    try:
        return pyrage.ssh.Identity.from_buffer(identity.text)
    except pyrage.IdentityError as error:
        hint = "if the key has a passphrase, copy the key to memory and remove it there: ssh-keygen -p -f /dev/shm/KEY"
        raise ConfigurationError(f"{identity.name}: {error}", hint) from None


def _parse_age_keys(identity: Identity) -> list[pyrage.x25519.Identity]:
    lines = [line.strip() for line in identity.text.decode(errors="replace").splitlines()]
    key_lines = [line for line in lines if line.startswith(IDENTITY_PREFIX)]
    if not key_lines:
        raise ConfigurationError(
            f"{identity.name}: no key found", "expected a line AGE-SECRET-KEY-1…, or an SSH private key"
        )

    try:
        return [pyrage.x25519.Identity.from_str(register_secret(line)) for line in key_lines]
    except pyrage.IdentityError as error:
        raise ConfigurationError(f"{identity.name}: {error}") from None
