"""Make the oplog of a MongoDB archive replayable.

The oplog has the writes that happened during the dump, and a restore replays them. A backup passes every archive
through this filter on its way to the vault.

The role ``root`` may not replay a change of ``system.views``, and mongorestore then stops before it builds any index.
Such entries become no-ops, so views are restored as they were when the dump started.

That changes one byte of an entry: its operation becomes ``n``. The oplog's last block header has a CRC-64 of all
entries, which must change too. A CRC is linear: the CRCs of two texts of equal length differ by the plain CRC of their
XOR. That value is the *correction*. It is zero up to the first changed entry, so most dumps need no computation.

``dump_readers.read_mongodb`` describes the archive.
"""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from functools import cache

from drkit.sources.commands.dump_readers import (
    BLOCK_HEADER,
    BSON_LENGTH_BYTES,
    BSON_TRUE,
    END_OF_BLOCK,
    MONGODB_MAGIC,
    next_document,
)

# Matches the BSON of both kinds of entry:
#   {op: "i", ns: "shop.system.views", ...}                        also with "u" or "d"
#   {op: "c", ns: "shop.$cmd", o: {create: "system.views"}, ...}   also with "drop"
_CHANGES_VIEWS = re.compile(
    rb"\x02op\0\x02\0\0\0(?P<operation>[iudc])\0\x02ns\0.{4}[^\0.]+\."
    rb"(?:system\.views\0|\$cmd\0(?:\x05ui\0.{21})?\x03o\0.{4}\x02(?:create|drop)\0.{4}system\.views\0)",
    re.DOTALL,
)
_NO_OPERATION = ord("n")
_CRC64_POLYNOMIAL = 0xC96C5795D7870F42
_CHECKSUM = slice(-9, -1)
"""The last field of a block's header: eight bytes, before the zero that ends the document."""


def skip_view_changes(dump: io.BufferedReader) -> Iterator[bytes]:
    """Yield the archive with the same length, and with the checksum of its oplog corrected."""
    yield dump.read(len(MONGODB_MAGIC))

    starts_block = False
    in_oplog = False
    correction = 0

    while dump.peek(1):
        document = bytearray(next_document(dump))
        if not document:
            starts_block = True
            yield END_OF_BLOCK
            continue

        header = BLOCK_HEADER.match(bytes(document)) if starts_block else None
        starts_block = False

        if header:
            in_oplog = not header["database"] and header["collection"] == b"oplog"
            if in_oplog and header["is_last"] == BSON_TRUE:
                _correct_checksum(document, correction)
        elif in_oplog:
            correction = _skip_if_view_change(document, correction)

        length = BSON_LENGTH_BYTES + len(document)
        yield length.to_bytes(BSON_LENGTH_BYTES, "little") + document


def _correct_checksum(header: bytearray, correction: int) -> None:
    checksum = int.from_bytes(header[_CHECKSUM], "little") ^ correction
    header[_CHECKSUM] = checksum.to_bytes(8, "little")


def _skip_if_view_change(entry: bytearray, correction: int) -> int:
    """Make an entry that changes a view a no-op, in place. Return the correction up to the end of the entry."""
    view_change = _CHANGES_VIEWS.match(entry)
    if not view_change and not correction:
        return 0

    changed_bits = bytearray(BSON_LENGTH_BYTES + len(entry))
    if view_change:
        position = view_change.start("operation")
        changed_bits[BSON_LENGTH_BYTES + position] = entry[position] ^ _NO_OPERATION
        entry[position] = _NO_OPERATION

    table = _crc_table()
    for byte in changed_bits:
        correction = table[(correction ^ byte) & 0xFF] ^ (correction >> 8)
    return correction


@cache
def _crc_table() -> list[int]:
    """Return the CRC-64 of each byte value."""
    table = []
    for byte in range(256):
        crc = byte
        for _ in range(8):
            lowest_bit = crc & 1
            crc >>= 1
            if lowest_bit:
                crc ^= _CRC64_POLYNOMIAL
        table.append(crc)

    return table
