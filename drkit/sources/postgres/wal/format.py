"""A reader for the few facts that drkit needs from PostgreSQL's WAL: times of commits, and changes of databases.

The WAL is one sequence of bytes, and a *position* is an offset in it. It is divided into files, the *segments*, and
these into *pages*. Each page starts with a header. *Records* fill the rest, and continue from one page to the next::

    | page header | record | record | start of a record | page header | its rest | record | zeros ... |

The layout is that of ``xlog_internal.h`` and ``xlogrecord.h`` on little-endian 64-bit machines, since PostgreSQL 13.
Comments give PostgreSQL's names for the constants. The input is untrusted: reading ends at the first byte that does
not fit.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Collection, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO, NamedTuple

from drkit.sources.postgres.wal.marks import WalMark

PARTIAL_SUFFIX = ".partial"
"""Ends the name of a segment that ``pg_receivewal`` has not completed."""

# The header of a page. The first page of a segment has a longer one.
PAGE_HEADER_BYTES = 24
SEGMENT_HEADER_BYTES = 40
_PAGE_HEADER = struct.Struct("<2xH4xQI")  # xlp_info, xlp_pageaddr, xlp_rem_len
_CONTINUES_RECORD = 1  # XLP_FIRST_IS_CONTRECORD
_LONG_HEADER = 2  # XLP_LONG_HEADER
_MAX_PAGE_BYTES = 2**16

# The header of a record.
_RECORD_HEADER_BYTES = 24
_RECORD_ALIGNMENT = 8
_LENGTH_BYTES = 4  # xl_tot_len, the first field
_XID = slice(4, 8)  # xl_xid
_INFO = 16  # xl_info
_RESOURCE_MANAGER = 17  # xl_rmid
_CRC = slice(20, 24)  # xl_crc
_OPERATION_MASK = 0xF0  # XLR_RMGR_INFO_MASK

# Further headers stand between that one and the record's main data. Each starts with a byte that identifies it.
_OPTIONAL_HEADER_BYTES = {
    252: 5,  # XLR_BLOCK_ID_TOPLEVEL_XID
    253: 3,  # XLR_BLOCK_ID_ORIGIN
}
_SHORT_DATA = 255  # XLR_BLOCK_ID_DATA_SHORT
_SHORT_DATA_HEADER_BYTES = 2
_LONG_DATA_HEADER_BYTES = 5

# The main data.
_OID_BYTES = 4
_TIME_BYTES = 8
_CHECKPOINT_TIME_OFFSET = 64
_POSTGRES_EPOCH = datetime(2000, 1, 1, tzinfo=UTC)

# Pairs of a resource manager and its operation.
_SHUTDOWN = (0, 0x00)  # XLOG_CHECKPOINT_SHUTDOWN
_SWITCH = (0, 0x40)  # XLOG_SWITCH, which leaves the rest of its segment unused
_PROMOTION = (0, 0x90)  # XLOG_END_OF_RECOVERY
_CREATE_TABLESPACE = (5, 0x00)  # XLOG_TBLSPC_CREATE
_COMMITS = frozenset({(1, 0x00), (1, 0x80), (1, 0x30), (1, 0xB0)})
"""XLOG_XACT_COMMIT and XLOG_XACT_COMMIT_PREPARED, each without and with XLOG_XACT_HAS_INFO."""
_DATABASE_CHANGES = frozenset({(4, 0x00), (4, 0x10), (4, 0x20)})
"""The operations that create or drop a database. Which number means which depends on PostgreSQL's version."""

_MAX_KEPT_BYTES = 1024**2
"""Of a longer record, only the start is kept in memory."""


class WalRecord(NamedTuple):
    """A record of PostgreSQL's WAL."""

    end: int
    """The position at which the next record follows."""
    operation: tuple[int, int]
    """The resource manager and its operation."""
    data: bytes
    """The record with its header, and without the page headers that interrupt it."""
    spans: list[tuple[int, int]]
    """The position and length of the part of ``data`` on each page."""

    @property
    def xid(self) -> int:
        """The transaction that wrote the record, or 0."""
        return int.from_bytes(self.data[_XID], "little")

    @property
    def is_commit(self) -> bool:
        return self.operation in _COMMITS

    @property
    def time(self) -> datetime | None:
        """When a transaction committed, or the server shut down or was promoted. Other records have no time."""
        with suppress(OverflowError, ValueError, OSError):  # the bytes are not a valid time
            if self.is_commit or self.operation == _PROMOTION:
                microseconds = self._read_number(0, _TIME_BYTES)
                return _POSTGRES_EPOCH + timedelta(microseconds=microseconds)

            if self.operation == _SHUTDOWN:
                unix_seconds = self._read_number(_CHECKPOINT_TIME_OFFSET, _TIME_BYTES)
                return datetime.fromtimestamp(unix_seconds, UTC)

        return None

    @property
    def database(self) -> int | None:
        """The OID of the database that the record creates or drops, if it does."""
        return self._read_number(0, _OID_BYTES) if self.operation in _DATABASE_CHANGES else None

    @property
    def is_intact(self) -> bool:
        """Whether the checksum matches. The last record that drkit has received may be incomplete."""
        is_too_long_to_check = len(self.data) >= _MAX_KEPT_BYTES
        return is_too_long_to_check or _checksum(self.data) == self.data[_CRC]

    @property
    def main_data_offset(self) -> int:
        """Where the main data starts, in a record that refers to no block of a table or index."""
        offset = _RECORD_HEADER_BYTES
        while True:
            header_id = int.from_bytes(self.data[offset : offset + 1])  # 0 beyond the end of a malformed record
            if header_id not in _OPTIONAL_HEADER_BYTES:
                break
            offset += _OPTIONAL_HEADER_BYTES[header_id]

        if header_id == _SHORT_DATA:
            return offset + _SHORT_DATA_HEADER_BYTES
        return offset + _LONG_DATA_HEADER_BYTES

    def _read_number(self, offset_in_main_data: int, size: int) -> int:
        start = self.main_data_offset + offset_in_main_data
        return int.from_bytes(self.data[start : start + size], "little")


class _Page(NamedTuple):
    content: bytes
    header_bytes: int
    continued_bytes: int
    """What remains of a record that started on an earlier page. It can be more than this page holds."""


class WalReader:
    """The WAL in a directory of segments.

    Args:
        names: the segments that may be read. The WAL ends at the first one that is not among them.
        layout: a mark that gives the timelines to follow, and the sizes of segments and pages.
    """

    def __init__(self, directory: Path, names: Collection[str], layout: WalMark) -> None:
        self._directory = directory
        self._names = names
        self._layout = layout
        self._page = lru_cache(maxsize=2)(self._read_page)

    def records(self, position: int) -> Iterator[WalRecord]:
        """Yield the records from the start of a record or page to the end of the WAL, without testing checksums."""
        page_bytes = self._layout.page_bytes

        while page := self._page(position // page_bytes):
            offset = position % page_bytes
            if offset == 0:
                first_record = page.header_bytes + _align(page.continued_bytes, _RECORD_ALIGNMENT)
                position += min(page_bytes, first_record)
                continue

            length = int.from_bytes(page.content[offset : offset + _LENGTH_BYTES], "little")
            if length < _RECORD_HEADER_BYTES:
                return

            position, record = self._read_record(position, length)
            if record:
                yield record

    def relocate_tablespaces(self, position: int) -> None:
        """Empty the location of each tablespace that is created from a position on. This changes the segments.

        PostgreSQL then creates the tablespace inside the data directory.
        """
        for record in self.records(position):
            if record.operation != _CREATE_TABLESPACE:
                continue

            # The main data is an OID, and then a path that ends with a zero.
            path_offset = record.main_data_offset + _OID_BYTES
            if path_offset < len(record.data) and record.is_intact:
                data = bytearray(record.data)
                data[path_offset] = 0
                data[_CRC] = _checksum(bytes(data))
                self._overwrite(record, data)

    def _read_record(self, position: int, length: int) -> tuple[int, WalRecord | None]:
        """Return the position at which reading continues, and the record unless its rest is missing."""
        page_bytes = self._layout.page_bytes
        remaining = length
        data = b""
        spans: list[tuple[int, int]] = []

        while remaining:
            page = self._page(position // page_bytes)
            if page is None:
                return position, None

            if spans:  # the record started on an earlier page
                if not page.continued_bytes:  # after a crash, PostgreSQL writes new records in place of the rest
                    return position, None
                position += page.header_bytes

            offset = position % page_bytes
            count = min(remaining, page_bytes - offset)
            if len(data) < _MAX_KEPT_BYTES:
                data += page.content[offset : offset + count]
                spans.append((position, count))

            position += count
            remaining -= count

        operation = (data[_RESOURCE_MANAGER], data[_INFO] & _OPERATION_MASK)
        boundary = self._layout.segment_bytes if operation == _SWITCH else _RECORD_ALIGNMENT
        end = _align(position, boundary)
        return end, WalRecord(end, operation, data, spans)

    def _read_page(self, number: int) -> _Page | None:
        """Return None for a page whose segment is missing, or that has not been written."""
        page_bytes = self._layout.page_bytes
        position = number * page_bytes
        segment, offset = divmod(position, self._layout.segment_bytes)
        name = self._layout.segment_name(segment)
        if name not in self._names:
            return None

        with open_segment(self._directory, name) as file:
            content = os.pread(file.fileno(), page_bytes, offset).ljust(page_bytes, b"\0")

        flags, position_in_header, remaining = _PAGE_HEADER.unpack_from(content)
        if position_in_header != position:
            return None

        header_bytes = SEGMENT_HEADER_BYTES if flags & _LONG_HEADER else PAGE_HEADER_BYTES
        continued_bytes = remaining if flags & _CONTINUES_RECORD else 0
        return _Page(content, header_bytes, continued_bytes)

    def _overwrite(self, record: WalRecord, data: bytearray) -> None:
        written = 0
        for position, count in record.spans:
            segment, offset = divmod(position, self._layout.segment_bytes)
            path = self._directory / self._layout.segment_name(segment)

            with path.open("r+b") as file:
                os.pwrite(file.fileno(), data[written : written + count], offset)
            written += count


def open_segment(directory: Path, name: str) -> BinaryIO:
    """Open a segment that ``pg_receivewal`` may complete, and so rename, at any moment."""
    try:
        return (directory / (name + PARTIAL_SUFFIX)).open("rb")
    except FileNotFoundError:
        return (directory / name).open("rb")


def written_bytes(file: BinaryIO) -> int:
    """Return the size of a segment without the zeros at its end. ``pg_receivewal`` creates it full of zeros."""
    # Whatever the size of a page, one starts at each of these steps. If it is in use, it starts with a magic number.
    offset = 0
    while any(os.pread(file.fileno(), 2, offset + _MAX_PAGE_BYTES)):
        offset += _MAX_PAGE_BYTES

    last_pages = os.pread(file.fileno(), _MAX_PAGE_BYTES, offset)
    return offset + len(last_pages.rstrip(b"\0"))


def _align(position: int, boundary: int) -> int:
    """Round up to a multiple of ``boundary``."""
    padding = -position % boundary
    return position + padding


def _checksum(record: bytes) -> bytes:
    """Return a record's CRC-32C. It covers what follows the header, and then the header up to the checksum.

    Source: PostgreSQL, ``ValidXLogRecord`` in xlogreader.c.
    """
    import google_crc32c  # noqa: PLC0415 - loads a library that few commands need

    value: int = google_crc32c.value(record[_RECORD_HEADER_BYTES:] + record[: _CRC.start])
    return value.to_bytes(4, "little")
