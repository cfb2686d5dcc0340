"""A reader for the few facts that drkit needs from PostgreSQL's WAL: times of commits, and changes of databases.

The layout is that of ``xlog_internal.h`` and ``xlogrecord.h`` on little-endian 64-bit machines, since PostgreSQL 13.
The input is untrusted: reading ends at the first byte that does not fit.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Collection, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache
from pathlib import Path
from typing import BinaryIO, NamedTuple

from drkit.sources.postgres.wal.marks import WalMark

PARTIAL_SUFFIX = ".partial"
PAGE_HEADER_BYTES = 24
SEGMENT_HEADER_BYTES = 40

_PAGE = struct.Struct("<2xH4xQI")  # flags, address, bytes left of a record from the previous page
_CONTINUES = 1
_LONG_HEADER = 2
_HEADER_BYTES = 24
_CRC_OFFSET = 20
_MAX_KEPT_BYTES = 1024**2
_MAX_PAGE_BYTES = 2**16
_FRAGMENT_BYTES = {252: 5, 253: 3}  # a top-level transaction, a replication origin
_SHORT_DATA = 255
_EPOCH = datetime(2000, 1, 1, tzinfo=UTC)
# Pairs of a resource manager and its operation.
_SHUTDOWN = (0, 0x00)
_SWITCH = (0, 0x40)
_PROMOTION = (0, 0x90)
_CREATE_TABLESPACE = (5, 0x00)
_COMMITS = frozenset({(1, 0x00), (1, 0x80), (1, 0x30), (1, 0xB0)})
_DATABASE_CHANGES = frozenset({(4, 0x00), (4, 0x10), (4, 0x20)})


class WalRecord(NamedTuple):
    """What PostgreSQL calls a WAL record. The next one follows at ``end``."""

    end: int
    operation: tuple[int, int]
    data: bytes
    spans: list[tuple[int, int]]
    """The position and length of its part on each page."""

    @property
    def xid(self) -> int:
        return int.from_bytes(self.data[4:8], "little")

    @property
    def is_commit(self) -> bool:
        return self.operation in _COMMITS

    @property
    def time(self) -> datetime | None:
        """When a transaction committed, the server shut down or it was promoted."""
        with suppress(OverflowError, ValueError, OSError):
            if self.is_commit or self.operation == _PROMOTION:
                return _EPOCH + timedelta(microseconds=self._number(0, 8))
            if self.operation == _SHUTDOWN:
                return datetime.fromtimestamp(self._number(64, 8), UTC)
        return None

    @property
    def database(self) -> int | None:
        """The OID of the database that is created or dropped."""
        return self._number(0, 4) if self.operation in _DATABASE_CHANGES else None

    @property
    def is_intact(self) -> bool:
        """Whether the checksum matches. The last entry that drkit has received may be incomplete."""
        return len(self.data) >= _MAX_KEPT_BYTES or _checksum(self.data) == self.data[_CRC_OFFSET:_HEADER_BYTES]

    @property
    def payload_offset(self) -> int:
        """Where the main data starts, in an entry that refers to no block."""
        offset = _HEADER_BYTES
        while (fragment := int.from_bytes(self.data[offset : offset + 1])) in _FRAGMENT_BYTES:
            offset += _FRAGMENT_BYTES[fragment]
        return offset + (2 if fragment == _SHORT_DATA else 5)

    def _number(self, offset: int, size: int) -> int:
        start = self.payload_offset + offset
        return int.from_bytes(self.data[start : start + size], "little")


class _Page(NamedTuple):
    content: bytes
    header_bytes: int
    continued_bytes: int


class WalReader:
    """The segments in a directory, along the history of a mark."""

    def __init__(self, directory: Path, names: Collection[str], history: WalMark) -> None:
        self._directory = directory
        self._names = names
        self._history = history
        self._page = lru_cache(maxsize=2)(self._read_page)

    def entries(self, position: int) -> Iterator[WalRecord]:
        """Yield the entries from the start of an entry or of a page to the end of the WAL."""
        size = self._history.page_bytes
        while page := self._page(position // size):
            if position % size == 0:
                position += min(size, page.header_bytes + _align(page.continued_bytes, 8))
                continue
            length = int.from_bytes(page.content[position % size : position % size + 4], "little")
            if length < _HEADER_BYTES:
                return
            position, entry = self._read_entry(position, length)
            if entry:
                yield entry

    def _read_entry(self, position: int, length: int) -> tuple[int, WalRecord | None]:
        size = self._history.page_bytes
        data = b""
        spans = list[tuple[int, int]]()
        while length:
            page = self._page(position // size)
            if page is None or (spans and not page.continued_bytes):  # after a crash, new entries replace the rest
                return position, None
            position += page.header_bytes if spans else 0
            count = min(length, size - position % size)
            if len(data) < _MAX_KEPT_BYTES:
                data += page.content[position % size : position % size + count]
                spans.append((position, count))
            position = position + count
            length = length - count
        operation = data[17], data[16] & 0xF0
        end = _align(position, self._history.segment_bytes if operation == _SWITCH else 8)
        return end, WalRecord(end, operation, data, spans)

    def _read_page(self, number: int) -> _Page | None:
        size = self._history.page_bytes
        segment, offset = divmod(number * size, self._history.segment_bytes)
        if (name := self._history.segment_name(segment)) not in self._names:
            return None
        with open_segment(self._directory, name) as file:
            content = os.pread(file.fileno(), size, offset).ljust(size, b"\0")
        flags, address, remaining = _PAGE.unpack_from(content)
        header = SEGMENT_HEADER_BYTES if flags & _LONG_HEADER else PAGE_HEADER_BYTES
        return _Page(content, header, remaining if flags & _CONTINUES else 0) if address == number * size else None

    def relocate_tablespaces(self, position: int) -> None:
        """Empty the location of each new tablespace, so that PostgreSQL creates it inside the data directory."""
        for entry in self.entries(position):
            location = entry.payload_offset + 4 if entry.operation == _CREATE_TABLESPACE else len(entry.data)
            if location < len(entry.data) and entry.is_intact:
                data = bytearray(entry.data)
                data[location] = 0
                data[_CRC_OFFSET:_HEADER_BYTES] = _checksum(bytes(data))
                for start, count in entry.spans:
                    segment, offset = divmod(start, self._history.segment_bytes)
                    with (self._directory / self._history.segment_name(segment)).open("r+b") as file:
                        os.pwrite(file.fileno(), data[:count], offset)
                    del data[:count]


def open_segment(directory: Path, name: str) -> BinaryIO:
    """Open a segment that ``pg_receivewal`` may complete, and so rename, at any moment."""
    try:
        return (directory / (name + PARTIAL_SUFFIX)).open("rb")
    except FileNotFoundError:
        return (directory / name).open("rb")


def written_bytes(file: BinaryIO) -> int:
    """Return the size of a segment without the zeros at its end. Each page that is in use starts with a header."""
    size = 0
    while any(os.pread(file.fileno(), 2, size + _MAX_PAGE_BYTES)):
        size += _MAX_PAGE_BYTES
    return size + len(os.pread(file.fileno(), _MAX_PAGE_BYTES, size).rstrip(b"\0"))


def _align(position: int, boundary: int) -> int:
    return position + -position % boundary


def _checksum(entry: bytes) -> bytes:
    table = _crc32c_table()
    value = 0xFFFFFFFF
    for byte in entry[_HEADER_BYTES:] + entry[:_CRC_OFFSET]:
        value = table[(value ^ byte) & 0xFF] ^ (value >> 8)
    return (value ^ 0xFFFFFFFF).to_bytes(4, "little")


@cache
def _crc32c_table() -> list[int]:
    table = list(range(256))
    for _ in range(8):
        table = [value >> 1 ^ (0x82F63B78 if value & 1 else 0) for value in table]
    return table
