"""Streaming tar: write reproducible archives and read untrusted ones.

The reader accepts the output of GNU tar, BusyBox and this module, and keeps only entry names in memory. It rejects
absolute names, ".." and duplicates.

An archive consists of blocks of 512 bytes. Each entry has one block as its header, followed by its content, which is
padded to whole blocks. What does not fit into a header, such as a long name, comes in an *extended header* before it.
Blocks of zeros end the archive.
"""

from __future__ import annotations

import tarfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Protocol

from drkit.common.errors import VerificationFailed

_BLOCK = tarfile.BLOCKSIZE
_CHUNK_SIZE = 1024 * 1024
_MAX_HEADER_BYTES = 64 * 1024
"""The limit for long names and extended headers. A Linux path has at most 4096 bytes."""
_END = bytes(_BLOCK)
_MODE_BITS = 0o7777


class TarInput(Protocol):
    """A readable byte stream."""

    def read(self, size: int) -> bytes:
        """Return up to ``size`` bytes, or none at the end of the stream."""
        ...


class EntryType(Enum):
    """The type of an entry. ``OTHER`` covers hard links, devices and pipes."""

    FILE = "file"
    DIRECTORY = "directory"
    SYMLINK = "symbolic link"
    OTHER = "other"


_ENTRY_TYPES = {
    tarfile.REGTYPE: EntryType.FILE,
    tarfile.AREGTYPE: EntryType.FILE,
    tarfile.DIRTYPE: EntryType.DIRECTORY,
    tarfile.SYMTYPE: EntryType.SYMLINK,
}
_HEADER_TYPES = {
    EntryType.FILE: tarfile.REGTYPE,
    EntryType.DIRECTORY: tarfile.DIRTYPE,
    EntryType.SYMLINK: tarfile.SYMTYPE,
}


@dataclass(frozen=True)
class TarEntry:
    """The metadata of an archive member.

    Attributes:
        name: a relative path without "." or "..". Invalid UTF-8 becomes surrogates, as in ``os.fsdecode``.
        size: in bytes; 0 unless the entry is a file.
        mode: permission bits only.
        target: the target of a symbolic link.
        owner: a user id.
        group: a group id.
    """

    name: str
    kind: EntryType = EntryType.FILE
    size: int = 0
    mode: int = 0o600
    target: str = ""
    owner: int = 0
    group: int = 0


class EntryReader:
    """The content of the current entry. Unread bytes are skipped."""

    def __init__(self, source: TarInput, size: int) -> None:
        self._source = source
        self._remaining = size
        self._padding = _padding_after(size)

    def read(self, size: int) -> bytes:
        """Return up to ``size`` bytes, or none at the end of the entry.

        Raises:
            VerificationFailed: the archive is truncated.
        """
        size = min(size, self._remaining, _CHUNK_SIZE)
        if not size:
            return b""

        block = _read_some(self._source, size)
        self._remaining -= len(block)
        return block

    def read_all(self, limit: int) -> bytes:
        """Return the rest of the entry.

        Raises:
            VerificationFailed: more than ``limit`` bytes remain, or the archive is truncated.
        """
        if self._remaining > limit:
            raise VerificationFailed(f"an entry of {self._remaining} bytes; at most {limit} were expected")

        chunks = []
        while chunk := self.read(_CHUNK_SIZE):
            chunks.append(chunk)
        return b"".join(chunks)

    def skip(self) -> None:
        """Skip the rest of the entry and its padding."""
        while self.read(_CHUNK_SIZE):
            pass
        _read_exactly(self._source, self._padding)


def read_tar(source: TarInput) -> Iterator[tuple[TarEntry, EntryReader]]:
    """Yield each entry with a reader that is valid until the next entry. Reads ``source`` to its end.

    Raises:
        VerificationFailed: the archive is malformed or truncated, or has an unsafe or duplicate name.
    """
    return _TarParser(source).entries()


class _TarParser:
    def __init__(self, source: TarInput) -> None:
        self._source = source
        self._names: set[str] = set()

    def entries(self) -> Iterator[tuple[TarEntry, EntryReader]]:
        while (entry := self._next_entry()) is not None:
            content = EntryReader(self._source, entry.size)

            # Only "./" has an empty name. tar writes that entry for the directory that it was started in.
            if entry.name:
                self._require_new_name(entry.name)
                yield entry, content
            content.skip()

        # Drain the zeros that pad the last record.
        while self._source.read(_CHUNK_SIZE):
            pass

    def _require_new_name(self, name: str) -> None:
        if name in self._names:
            raise VerificationFailed(f"the archive contains {name!r} twice")
        self._names.add(name)

    def _next_entry(self) -> TarEntry | None:
        """Return the next entry with its extended headers applied, or None at the end of the archive."""
        extended: dict[str, str] = {}
        while True:
            header = self._read_header()
            if header is None:
                return None

            match header.type:
                case tarfile.GNUTYPE_LONGNAME:
                    extended["path"] = self._read_text(header.size)
                case tarfile.GNUTYPE_LONGLINK:
                    extended["linkpath"] = self._read_text(header.size)
                case tarfile.XHDTYPE:
                    extended |= _parse_pax_records(self._read_extension(header.size))
                case tarfile.XGLTYPE:  # a global pax header, which is ignored
                    self._read_extension(header.size)
                case _:
                    return _build_entry(header, extended)

    def _read_header(self) -> tarfile.TarInfo | None:
        block = _read_exactly(self._source, _BLOCK)
        if block == _END:
            return None

        try:
            return tarfile.TarInfo.frombuf(block, "utf-8", "surrogateescape")
        except tarfile.HeaderError as error:
            raise VerificationFailed(f"not a tar archive, or a damaged one: {error}") from error

    def _read_extension(self, size: int) -> bytes:
        if not 0 <= size <= _MAX_HEADER_BYTES:
            raise VerificationFailed(f"the archive has a header of {size} bytes")

        content = EntryReader(self._source, size)
        text = content.read_all(size)
        content.skip()
        return text

    def _read_text(self, size: int) -> str:
        return _decode(self._read_extension(size).rstrip(b"\0"))


def _decode(text: bytes) -> str:
    return text.decode("utf-8", "surrogateescape")


def _padding_after(size: int) -> int:
    """Return the number of bytes that fill the last block of an entry of ``size`` bytes."""
    return -size % _BLOCK


def _read_some(source: TarInput, size: int) -> bytes:
    if block := source.read(size):
        return block
    raise VerificationFailed("the archive is truncated")


def _read_exactly(source: TarInput, size: int) -> bytes:
    block = b""
    while len(block) < size:
        block += _read_some(source, size - len(block))
    return block


def _parse_pax_records(text: bytes) -> dict[str, str]:
    """Parse "LENGTH KEY=VALUE" lines (pax(1), "pax Extended Header").

    The length counts the bytes of the entire line, including its own digits and the newline.
    """
    records = {}
    while text:
        digits, _, _ = text.partition(b" ")
        length = int(digits) if digits.isdigit() else 0

        key_start = len(digits) + 1
        value_end = length - 1
        key, separator, value = text[key_start:value_end].partition(b"=")
        if not separator or text[value_end:length] != b"\n":
            raise VerificationFailed("the archive has a malformed extended header")

        records[_decode(key)] = _decode(value)
        text = text[length:]

    return records


def _build_entry(header: tarfile.TarInfo, extended: dict[str, str]) -> TarEntry:
    size = extended.get("size", str(header.size))
    is_sparse = any(key.startswith("GNU.sparse") for key in extended)
    if not size.isdecimal() or is_sparse:
        raise VerificationFailed("the archive has an entry in an unsupported format")

    kind = _ENTRY_TYPES.get(header.type, EntryType.OTHER)
    name = extended.get("path", header.name)
    return TarEntry(
        name=validate_entry_name(name, directory=kind is EntryType.DIRECTORY),
        kind=kind,
        size=int(size) if kind is EntryType.FILE else 0,
        mode=header.mode & _MODE_BITS,
        target=extended.get("linkpath", header.linkname) if kind is EntryType.SYMLINK else "",
        owner=header.uid,
        group=header.gid,
    )


def validate_entry_name(name: str, *, directory: bool = False) -> str:
    """Return a safe entry name without a leading "./". The directory "." becomes an empty string.

    Raises:
        VerificationFailed: the name is absolute, empty, contains NUL, or has a "." or ".." component.
    """
    plain = name.removeprefix("./")
    if directory:
        plain = plain.removesuffix("/")
        is_top_directory = plain in {"", "."} and not name.startswith("/")
        if is_top_directory:
            return ""

    # The first component of an absolute name is empty.
    has_unsafe_component = any(component in {"", ".", ".."} for component in plain.split("/"))
    if has_unsafe_component or "\0" in plain:
        raise VerificationFailed(f"the archive has an entry with the name {name!r}, which is unsafe")
    return plain


class TarWriter:
    """Writes entries in the given order, without times or user names, so that equal contents give equal bytes."""

    def __init__(self, write: Callable[[bytes], object]) -> None:
        self.write = write
        """Writes an entry's content between ``begin`` and ``end``."""

    def add(self, entry: TarEntry, content: bytes = b"") -> None:
        """Write an entry whose content is in memory; ``entry.size`` is ignored."""
        self.begin(entry, len(content))
        self.write(content)
        self.end(len(content))

    def begin(self, entry: TarEntry, size: int) -> None:
        """Write an entry's header. The caller must then write exactly ``size`` bytes and call ``end``."""
        header = tarfile.TarInfo(entry.name)
        header.type = _HEADER_TYPES[entry.kind]
        header.size = size
        header.mode = entry.mode
        header.linkname = entry.target
        header.uid = entry.owner
        header.gid = entry.group
        header.mtime = 0

        self.write(header.tobuf(tarfile.GNU_FORMAT, "utf-8", "surrogateescape"))

    def end(self, size: int) -> None:
        """Write the padding after an entry of ``size`` bytes."""
        self.write(bytes(_padding_after(size)))

    def close(self) -> None:
        """Write the end-of-archive marker. The underlying stream stays open."""
        self.write(_END + _END)
