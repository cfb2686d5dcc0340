"""Edit the segment files of a Borg repository, as anyone with access to its disk can: without the passphrase.

The format is described in Borg's "Data structures and file formats": a magic number, then entries of CRC32, size, tag,
id and encrypted data.
"""

from __future__ import annotations

import re
import struct
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

_MAGIC = b"BORG_SEG"
_PUT = 0
_HEADER = 41


@dataclass(frozen=True)
class Chunk:
    """One stored object; ``entry`` includes its header."""

    file: Path
    offset: int
    entry: bytes

    @property
    def id(self) -> str:
        """The id in hex."""
        return self.entry[9:_HEADER].hex()

    @property
    def nonce(self) -> int:
        """The first AES-CTR counter value, which follows the key type and the MAC."""
        return int.from_bytes(self.entry[_HEADER + 33 : _HEADER + 41])

    def flip_bit(self, *, fix_crc: bool = True) -> None:
        """Change the ciphertext. With a corrected CRC, ``borg check`` does not notice."""
        body = self.entry[4:-1] + bytes([self.entry[-1] ^ 1])
        crc = struct.pack("<I", zlib.crc32(body)) if fix_crc else self.entry[:4]
        with self.file.open("r+b") as file:
            file.seek(self.offset)
            file.write(crc + body)


def chunks(repository: Path) -> Iterator[Chunk]:
    """Yield all objects in the order in which they were written."""
    for file in sorted(repository.glob("data/*/*"), key=lambda path: int(path.name)):
        content = file.read_bytes()
        offset = len(_MAGIC)
        while offset < len(content):
            _, size, tag = struct.unpack_from("<IIB", content, offset)
            if tag == _PUT:
                yield Chunk(file, offset, content[offset : offset + size])
            offset += size


def header_of(repository: Path, archive_id: str) -> Chunk:
    """Return the object with an archive's name and comment."""
    return next(chunk for chunk in chunks(repository) if chunk.id == archive_id)


def content_of(repository: Path, archive_id: str) -> Chunk:
    """Return the first object that a small archive added: each ``borg create`` starts a new segment."""
    file = header_of(repository, archive_id).file
    return next(chunk for chunk in chunks(repository) if chunk.file == file)


def set_repository_id(repository: Path, repository_id: str) -> None:
    """Change the id in the repository's plain-text configuration."""
    config = repository / "config"
    config.write_text(re.sub(r"(?m)^id = .*", f"id = {repository_id}", config.read_text()))


def read_files(repository: Path) -> dict[Path, bytes]:
    """Return the content of every file, including locks."""
    return {path: path.read_bytes() for path in repository.rglob("*") if path.is_file()}
