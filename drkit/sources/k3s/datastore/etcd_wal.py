"""Check etcd's write-ahead log by its records and checksums, as etcd does when it starts.

The log is a series of files. Each *frame* in them has a length, a record, and padding to a multiple of eight bytes. A
length of zero ends a file, which etcd fills with zeros in advance. The checksum of each record continues that of the
one before it, also across files (etcd: server/storage/wal/decoder.go).

A loss of power can leave the last record *torn*, which means incomplete. etcd cuts it off, so that is no damage.
"""

from __future__ import annotations

import itertools
from typing import NamedTuple

from drkit.sources.k3s.datastore.bbolt import CorruptDatabase, DatabaseInput

_LENGTH_BYTES = 8
_SECTOR_BYTES = 512
_MAX_RECORD_BYTES = 64 * 1024 * 1024
"""The size of a file. etcd refuses requests above 1.5 MiB."""

# The protobuf tags of walpb.Record, which etcd writes in this order.
_TYPE_TAG = b"\x08"
_CHECKSUM_TAG = b"\x10"
_DATA_TAG = b"\x1a"

_METADATA = 1
_PREVIOUS_CHECKSUM = 4
"""The type of a file's first record, which repeats the last checksum of the file before."""

_VARINT_CONTINUES = 0x80
_VARINT_BITS = 7
_MAX_VARINT_BYTES = 10


class _Record(NamedTuple):
    type: int
    checksum: int
    data: bytes


def check_wal_file(source: DatabaseInput, checksum: int, *, is_last: bool) -> int:
    """Return the checksum at the end of one file. Zeros at its end are left unread.

    Args:
        checksum: that at the end of the previous file, or 0 for the first one.

    Raises:
        CorruptDatabase: etcd would not start with this file.
    """
    offset = 0
    has_metadata = False

    while any(length := _read(source, _LENGTH_BYTES)):
        # The last byte has a flag in its highest bit, and the size of the padding in its lowest three.
        size = int.from_bytes(length[:-1], "little")
        padding = length[-1] % _LENGTH_BYTES
        if size > _MAX_RECORD_BYTES:
            raise CorruptDatabase(f"the record at byte {offset} has an invalid length")

        frame = _read(source, size + padding)
        is_complete = len(length) == _LENGTH_BYTES and len(frame) == size + padding
        record = _parse_record(frame[:size]) if is_complete else None

        if record is None or not _follows(record, checksum):
            is_torn = not is_complete or _has_empty_sector(frame, offset + _LENGTH_BYTES)
            if is_torn and is_last:
                break
            raise CorruptDatabase(f"the record at byte {offset} is invalid")

        checksum = record.checksum
        has_metadata |= record.type == _METADATA
        offset += _LENGTH_BYTES + len(frame)

    if not has_metadata:
        raise CorruptDatabase("the file has no records")
    return checksum


def _read(source: DatabaseInput, size: int) -> bytes:
    """Return fewer bytes only at the end."""
    content = bytearray()
    while len(content) < size and (block := source.read(size - len(content))):
        content += block

    return bytes(content)


def _follows(record: _Record, checksum: int) -> bool:
    import google_crc32c  # noqa: PLC0415 - loads a library that few commands need

    if record.type == _PREVIOUS_CHECKSUM:
        return checksum in {0, record.checksum}  # etcd deletes old files, so the first may start with any checksum

    return bool(record.checksum == google_crc32c.extend(checksum, record.data))


def _has_empty_sector(frame: bytes, offset: int) -> bool:
    """Return whether one of the disk's sectors under the frame was never written."""
    first_boundary = _SECTOR_BYTES - offset % _SECTOR_BYTES
    boundaries = [0, *range(first_boundary, len(frame), _SECTOR_BYTES), len(frame)]

    return any(not any(frame[start:end]) for start, end in itertools.pairwise(boundaries))


def _parse_record(content: bytes) -> _Record | None:
    try:
        record_type, position = _parse_number(content, 0, _TYPE_TAG)
        checksum, position = _parse_number(content, position, _CHECKSUM_TAG)
        if position == len(content):
            return _Record(record_type, checksum, data=b"")

        size, position = _parse_number(content, position, _DATA_TAG)
    except ValueError:
        return None

    data = content[position:]
    return _Record(record_type, checksum, data) if len(data) == size else None


def _parse_number(content: bytes, position: int, tag: bytes) -> tuple[int, int]:
    """Return the varint after a tag, and the position behind it. It has seven bits in each byte, the lowest first."""
    if not content.startswith(tag, position):
        raise ValueError("an unexpected field")

    start = position + len(tag)
    number = 0
    for index, byte in enumerate(content[start : start + _MAX_VARINT_BYTES]):
        number |= (byte & ~_VARINT_CONTINUES) << (_VARINT_BITS * index)
        if not byte & _VARINT_CONTINUES:
            return number, start + index + 1

    raise ValueError("an incomplete number")
