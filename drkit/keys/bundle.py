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
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any

from drkit.archive import Entry, Kind, Writer, entries
from drkit.errors import VerificationFailed

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

FORMAT = 1
CONFIG = "drkit.yaml"
MANIFEST = "manifest.json"
README = "READ-ME-FIRST.txt"
KEYS = "keys"
LARGEST_FILE_BYTES = 1024 * 1024
_LARGEST_BYTES = 16 * 1024 * 1024
"""A public key is enough to create a bundle, so its contents are untrusted."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,199}")
_SCRYPT = {"n": 2**14, "r": 8, "p": 1}
"""About 30 ms: a fingerprint must not be a quick way to try passphrases (RFC 7914)."""


@dataclass(frozen=True)
class Item:
    """One file in a bundle.

    Attributes:
        name: the key in ``drkit.yaml`` if there is one, such as ``vaults.cluster.passphrase``.
        file: the path in the bundle.
        essential: whether every restore needs the item, so that the paper copy must include it.
        fingerprint_input: the bytes whose change makes the escrow outdated; empty if changes are harmless.
    """

    name: str
    what: str
    file: str
    content: bytes = field(repr=False)
    essential: bool = True
    judged: bytes = field(default=b"", repr=False)


@dataclass(frozen=True)
class Missing:
    """An item that could not be included, with the reason."""

    name: str
    why: str


@dataclass(frozen=True)
class VaultFacts:
    """A vault at export time. ``repository_id`` and ``encryption`` are empty if it has no repository yet."""

    name: str
    url: str
    repository_id: str = ""
    encryption: str = ""
    newest_point: str = ""
    """At the time of the export. A vault with only older points was rolled back."""


@dataclass(frozen=True)
class Material:
    """Everything that goes into a bundle."""

    cluster: str
    vaults: tuple[VaultFacts, ...]
    public_keys: tuple[str, ...]
    items: tuple[Item, ...]
    missing: tuple[Missing, ...]

    def essentials(self) -> Material:
        """Return a copy with only the essential items."""
        essential = tuple(item for item in self.items if item.essential)
        omitted = tuple(Missing(item.name, "not essential: omitted from the paper copy") for item in self.items if item not in essential)
        return Material(self.cluster, self.vaults, self.public_keys, essential, (*self.missing, *omitted))


def fingerprints(cluster: str, items: Iterable[Item]) -> dict[str, str]:
    """Return, by item name, a hash that detects changes without revealing the secret."""
    return {item.name: _fingerprint(cluster, item) for item in items if item.judged}


def _fingerprint(cluster: str, item: Item) -> str:
    salt = f"drkit escrow\0{cluster}\0{item.name}".encode()
    return hashlib.scrypt(item.judged, salt=salt, dklen=16, **_SCRYPT).hex()


def manifest(material: Material, made: str, version: str, recipients: Sequence[str]) -> dict[str, Any]:
    """Return the machine-readable index of a bundle. ``created`` is in UTC; ``version`` is drkit's."""
    hashes = fingerprints(material.cluster, material.items)
    return {
        "format": FORMAT,
        "cluster": material.cluster,
        "made": made,
        "drkit": version,
        "recipients": list(recipients),
        "vaults": [asdict(vault) for vault in material.vaults],
        "public_keys": list(material.public_keys),
        "items": [
            {"name": item.name, "what": item.what, "file": item.file, "fingerprint": hashes.get(item.name, "")}
            for item in material.items
        ],
        "missing": [asdict(item) for item in material.missing],
    }


def pack(material: Material, manifest: Mapping[str, Any], readme: str) -> bytes:
    """Return the unencrypted bundle."""
    files = {item.file: item.content for item in material.items}
    files[MANIFEST] = (json.dumps(manifest, indent=2, sort_keys=True, ensure_ascii=False) + "\n").encode()
    files[README] = readme.encode()
    packed = io.BytesIO()
    writer = Writer(packed.write)
    for name in (README, *sorted(files.keys() - {README})):
        writer.add(Entry(name), files[name])
    writer.close()
    return gzip.compress(packed.getvalue(), 9, mtime=0)


@dataclass(frozen=True)
class Bundle:
    """A decrypted bundle: the manifest, and the files by path."""

    manifest: Mapping[str, Any]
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
        vaults = self.manifest.get("vaults")
        listed = [vault for vault in vaults if isinstance(vault, dict)] if isinstance(vaults, list) else []
        return {str(vault.get("name")): str(vault.get("newest_point", "")) for vault in listed}

    @property
    def borg_keys(self) -> dict[str, str]:
        """The exported Borg keys by vault name."""
        prefix, suffix = f"{KEYS}/vaults.", ".borg-key"
        return {
            name.removeprefix(prefix).removesuffix(suffix): content.decode(errors="replace")
            for name, content in self.files.items()
            if name.startswith(prefix) and name.endswith(suffix)
        }


def unpack(packed: bytes) -> Bundle:
    """Parse a decrypted bundle.

    Raises:
        VerificationFailed: the data is not a bundle in a supported format.
    """
    files = {}
    for entry, content in entries(io.BytesIO(_decompressed(packed))):
        directory, _, name = entry.name.rpartition("/")
        if entry.kind is not Kind.FILE or directory not in {"", KEYS} or not _NAME.fullmatch(name):
            raise VerificationFailed(f"unexpected entry {entry.name!r} in the bundle")
        files[entry.name] = content.whole(LARGEST_FILE_BYTES)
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
    return Bundle(document, files)


def _decompressed(packed: bytes) -> bytes:
    decompressor = zlib.decompressobj(wbits=31)  # gzip's frame
    try:
        plain = decompressor.decompress(packed, _LARGEST_BYTES)
    except zlib.error as error:
        raise VerificationFailed(f"the decrypted data is not an escrow bundle: {error}") from error
    if not decompressor.eof:
        raise VerificationFailed(f"the bundle is truncated or larger than {_LARGEST_BYTES} bytes")
    return plain
