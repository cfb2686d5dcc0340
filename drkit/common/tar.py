"""Streaming tar: write reproducible archives and read untrusted ones.

The reader accepts the output of GNU tar, BusyBox and this module, and keeps only entry names in memory. It rejects
absolute names, ".." and duplicates.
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


@dataclass(frozen=True)
class TarEntry:
    """The metadata of an archive member.

    Attributes:
        name: a relative path without "." or "..". Invalid UTF-8 becomes surrogates, as in ``os.fsdecode``.
        size: 0 unless the entry is a file.
        mode: permission bits only.
        target: the target of a symbolic link.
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
        self._padding = -size % _BLOCK

    def read(self, size: int) -> bytes:
        """Return up to ``size`` bytes, or none at the end of the entry.

        Raises:
            VerificationFailed: the archive is truncated.
        """
        size = min(size, self._remaining, _CHUNK_SIZE)
        block = _read_some(self._source, size) if size else b""
        self._remaining -= len(block)
        return block

    def read_all(self, limit: int) -> bytes:
        """Return the rest of the entry.

        Raises:
            VerificationFailed: more than ``limit`` bytes remain, or the archive is truncated.
        """
        if self._remaining > limit:
            raise VerificationFailed(f"an entry of {self._remaining} bytes; at most {limit} were expected")
        return b"".join(iter(lambda: self.read(_CHUNK_SIZE), b""))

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
            if entry.name:  # "./", which tar writes for the directory that it was started in
                if entry.name in self._names:
                    raise VerificationFailed(f"the archive contains {entry.name!r} twice")
                self._names.add(entry.name)
                yield entry, content
            content.skip()
        # Drain the zeros that pad the last record.
        while self._source.read(_CHUNK_SIZE):
            pass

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
                case tarfile.XGLTYPE:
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
        return self._read_extension(size).rstrip(b"\0").decode("utf-8", "surrogateescape")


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
    """Parse "LENGTH KEY=VALUE" lines (pax(1), "pax Extended Header")."""
    records = {}
    while text:
        digits, _, _ = text.partition(b" ")
        length = int(digits) if digits.isdigit() else 0
        key, separator, value = text[len(digits) + 1 : length - 1].partition(b"=")
        if not separator or text[length - 1 : length] != b"\n":
            raise VerificationFailed("the archive has a malformed extended header")
        records[key.decode("utf-8", "surrogateescape")] = value.decode("utf-8", "surrogateescape")
        text = text[length:]
    return records


_ENTRY_TYPES = {
    tarfile.REGTYPE: EntryType.FILE,
    tarfile.AREGTYPE: EntryType.FILE,
    tarfile.DIRTYPE: EntryType.DIRECTORY,
    tarfile.SYMTYPE: EntryType.SYMLINK,
}


def _build_entry(header: tarfile.TarInfo, extended: dict[str, str]) -> TarEntry:
    kind = _ENTRY_TYPES.get(header.type, EntryType.OTHER)
    size = extended.get("size", str(header.size))
    if not size.isdecimal() or any(key.startswith("GNU.sparse") for key in extended):
        raise VerificationFailed("the archive has an entry in an unsupported format")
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
        if plain in {"", "."} and not name.startswith("/"):
            return ""
    parts = plain.split("/")
    if any(part in {"", ".", ".."} for part in parts) or "\0" in plain:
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
        types = {
            EntryType.FILE: tarfile.REGTYPE,
            EntryType.DIRECTORY: tarfile.DIRTYPE,
            EntryType.SYMLINK: tarfile.SYMTYPE,
        }
        header = tarfile.TarInfo(entry.name)
        header.type = types[entry.kind]
        header.size = size
        header.mode = entry.mode
        header.linkname = entry.target
        header.uid = entry.owner
        header.gid = entry.group
        header.mtime = 0
        self.write(header.tobuf(tarfile.GNU_FORMAT, "utf-8", "surrogateescape"))

    def end(self, size: int) -> None:
        """Write the padding after an entry of ``size`` bytes."""
        self.write(bytes(-size % _BLOCK))

    def close(self) -> None:
        """Write the end-of-archive marker. The underlying stream stays open."""
        self.write(_END + _END)
