"""The format of a copy. Each file is split into pieces, and each piece is one object: gzip, then age.

    CLUSTER/POINT/VAULT/SOURCE.000000.gz.age        a dump or another source, and the point's descriptor
    CLUSTER/POINT/VAULT/SOURCE/PATH.000000.gz.age   a file of a volume's Borg repository
    CLUSTER/wal/ARCHIVE.000000.gz.age               WAL or a base backup
    CLUSTER/escrow/TIME.escrow.age                  the escrow bundle, as it was exported
    CLUSTER/index/TIME.gz.age                       a signed ``CopyIndex``, stored after all that it names

An index names each piece by its version id, so later versions and delete markers change nothing.
"""

from __future__ import annotations

import gzip
import zlib
from collections.abc import Iterator, Sequence
from typing import Annotated

import pyrage
from pydantic import Field

from drkit.common.errors import VerificationFailed, WrongKey
from drkit.common.values import Timestamp, Value
from drkit.vault.copies.bucket import ObjectVersion

PIECE_BYTES = 16 * 1024**2
"""An interrupted upload repeats only its unfinished pieces: age's output differs each time, so none can continue."""
SUFFIX = ".gz.age"
INDEX = "index"
PASSPHRASE_FILE = "passphrase"  # noqa: S105 - a name
"""Among the files of a linked repository, the one that opens it."""

_Hash = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
"""It becomes the name of a file, and a thief of the signing key can choose it."""
AgeRecipient = pyrage.x25519.Recipient | pyrage.ssh.Recipient


class Piece(Value):
    """A version in the bucket, its size there in bytes, and the SHA-256 (hex) of the content."""

    key: str
    version: str
    size: int
    sha256: _Hash

    @property
    def location(self) -> ObjectVersion:
        return ObjectVersion(self.key, self.version, self.size)


Pieces = tuple[Piece, ...]


class CopiedArchive(Value):
    """An archive of a vault, with those of its files that were copied, by path."""

    vault: str
    name: str
    archive_id: _Hash
    comment: str = ""
    files: dict[str, Pieces] = {}


class RepositoryFiles(Value):
    """The files of a Borg repository that has one linked archive, by path."""

    files: dict[str, Pieces]


class CopyIndex(Value):
    """What was copied together, under one lock: a recovery point, some WAL, or the escrow bundle."""

    key: str
    created: Timestamp
    locked_until: Timestamp
    point: str = ""
    sources: tuple[str, ...] = ()
    """The names of the point's sources that were copied."""
    archives: tuple[CopiedArchive, ...] = ()
    linked: dict[str, Pieces] = {}
    """The JSON of ``RepositoryFiles``, by the id of the linked archive. It is too large for each listing to read."""
    escrow: Piece | None = None

    def pieces(self) -> Iterator[Piece]:
        """Yield the pieces of the archives' files."""
        for archive in self.archives:
            for pieces in archive.files.values():
                yield from pieces


def encode_piece(content: bytes, recipients: Sequence[AgeRecipient], *, compress: bool = True) -> bytes:
    """Return a piece as it is stored."""
    return pyrage.encrypt(gzip.compress(content, int(compress), mtime=0), recipients)


def decode_piece(stored: bytes, identities: Sequence[pyrage.x25519.Identity], label: str) -> bytes:
    """Return a piece's content. A public key is enough to create a piece, so its size is limited.

    Raises:
        WrongKey: no identity is among its recipients.
        VerificationFailed: it is damaged.
    """
    unpacker = zlib.decompressobj(wbits=31)  # gzip's frame
    try:
        content = unpacker.decompress(pyrage.decrypt(stored, identities), 2 * PIECE_BYTES)
    except (pyrage.DecryptError, zlib.error, OSError) as error:
        if "No matching keys" in str(error):
            raise WrongKey(f"{label} does not open with age_key", "get the key from the escrow bundle") from error
        raise VerificationFailed(f"{label} is damaged: {error}") from error
    if not unpacker.eof:
        raise VerificationFailed(f"{label} is truncated or too large")
    return content
