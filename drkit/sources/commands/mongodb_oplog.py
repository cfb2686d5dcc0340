"""Make the oplog of a MongoDB archive replayable.

The role ``root`` may not replay a change of ``system.views``, and mongorestore then stops before it builds any index.
Such entries become no-ops, so views are restored as they were when the dump started.
"""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from functools import cache

from drkit.sources.commands.dump_readers import END_OF_BLOCK, NAMESPACE, next_document

_CHANGES_VIEWS = re.compile(
    rb"\x02op\0\x02\0\0\0(?P<operation>[iudc])\0\x02ns\0.{4}[^\0.]+\."
    rb"(?:system\.views\0|\$cmd\0(?:\x05ui\0.{21})?\x03o\0.{4}\x02(?:create|drop)\0.{4}system\.views\0)",
    re.DOTALL,
)
_CRC64_POLYNOMIAL = 0xC96C5795D7870F42
_CHECKSUM = slice(-9, -1)
"""The last field of a block's header."""


def skip_view_changes(dump: io.BufferedReader) -> Iterator[bytes]:
    """Yield the archive with the same length, and with the checksum of its oplog corrected."""
    yield dump.read(4)
    is_header = False
    in_oplog = False
    correction = 0
    while dump.peek(1):
        document = bytearray(next_document(dump))
        if is_header and (header := NAMESPACE.match(bytes(document))):
            in_oplog = (header[1], header[2]) == (b"", b"oplog")
            if in_oplog and header[3] == b"\1":
                checksum = int.from_bytes(document[_CHECKSUM], "little") ^ correction
                document[_CHECKSUM] = checksum.to_bytes(8, "little")
        elif in_oplog and document:
            correction = _skip_entry(document, correction)
        is_header = not document
        yield (len(document) + 4).to_bytes(4, "little") + document if document else END_OF_BLOCK


def _skip_entry(entry: bytearray, correction: int) -> int:
    """Change an entry if needed, and continue the CRC of the changed bits, by which the oplog's CRC differs."""
    match = _CHANGES_VIEWS.match(entry)
    if not (match or correction):
        return 0
    changed = bytearray(4 + len(entry))
    table = _crc_table()
    if match:
        position = match.start("operation")
        changed[4 + position] = entry[position] ^ ord("n")
        entry[position] = ord("n")
    for byte in changed:
        correction = table[(correction ^ byte) & 0xFF] ^ (correction >> 8)
    return correction


@cache
def _crc_table() -> list[int]:
    table = list(range(256))
    for _ in range(8):
        table = [(value >> 1) ^ (_CRC64_POLYNOMIAL if value & 1 else 0) for value in table]
    return table
