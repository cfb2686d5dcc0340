"""The readers that check each format of dump and count its records. Dumps are untrusted input."""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import gettempdir
from typing import Any

from drkit.common.errors import VerificationFailed
from drkit.common.sqlite_sandbox import count_sqlite_rows
from drkit.common.tar import TarInput

DumpFormat = Callable[[io.BufferedReader], dict[str, int]]
"""Returns the records by table, or raises ``VerificationFailed``."""

OPLOG = ".oplog"
"""The collection of a MongoDB archive that holds the writes from the time of the dump."""
END_OF_BLOCK = b"\xff\xff\xff\xff"
_BLOCK = 1024 * 1024
_MAX_TABLES = 20_000
_MAX_NAME = 255
_MAX_DOCUMENT_BYTES = 17 * 1024 * 1024
_IDENTIFIER = rb"`(?>[^`]|``)++`"
_INSERT = re.compile(rb"INSERT INTO %b (?:\((?>%b|, )++\) )?VALUES" % (_IDENTIFIER, _IDENTIFIER))
_COPY = re.compile(rb'COPY ((?>"[^"]*+"|[^" ])++) ')
NAMESPACE = re.compile(rb"\x02db\0.{4}([^\0]*)\0\x02collection\0.{4}([^\0]*)\0\x08EOF\0(.)", re.DOTALL)
_DROP = re.compile(
    rb"\x02op\0.{4}c\0\x02ns\0.{4}([^\0.]+\.)\$cmd\0\x05ui\0.{21}\x03o\0.{4}\x02drop\0.{4}([^\0]+)", re.DOTALL
)


class _RawReader(io.RawIOBase):
    def __init__(self, source: TarInput) -> None:
        self._source = source

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        block = self._source.read(len(buffer))
        buffer[: len(block)] = block
        return len(block)


class RewrittenDump:
    """A reader for the parts that ``rewrite`` yields for a dump."""

    def __init__(self, source: TarInput, rewrite: Callable[[io.BufferedReader], Iterator[bytes]]) -> None:
        self._source = source
        self._pending = bytearray()
        self._parts = rewrite(io.BufferedReader(_RawReader(source), _BLOCK))

    def read(self, size: int) -> bytes:
        try:
            while len(self._pending) < size and (part := next(self._parts, b"")):
                self._pending += part
        except VerificationFailed:
            while self._source.read(_BLOCK):  # see count_records
                pass
            raise
        block = bytes(self._pending[:size])
        del self._pending[:size]
        return block


def count_records(read: DumpFormat, source: TarInput) -> dict[str, int]:
    """Read a dump to its end and return the records by table. Redis and custom dumps have no tables.

    Raises:
        VerificationFailed: the dump is empty, truncated or damaged.
    """
    dump: io.BufferedReader = io.BufferedReader(_RawReader(source), _BLOCK)
    try:
        if not dump.peek(1):
            raise VerificationFailed("the dump is empty")
        return read(dump)
    finally:
        while dump.read(_BLOCK):  # the producer reports its exit status only after its output
            pass


def _add_table(counts: dict[str, int], name: bytes) -> str:
    if len(counts) > _MAX_TABLES:
        raise VerificationFailed(f"the dump has more than {_MAX_TABLES} tables", "use commands instead of a preset")
    table = name[:_MAX_NAME].decode(errors="replace")
    counts.setdefault(table, 0)
    return table


def read_mysql(dump: io.BufferedReader) -> dict[str, int]:
    """Count the rows of the INSERT statements."""
    counts: dict[str, int] = {}
    database = b""
    table = ""
    last = b""
    while line := dump.readline(_BLOCK):
        last = line
        if table and (insert := _INSERT.match(line)):
            counts[table] += _count_rows(line[insert.end() :], dump)
        elif match := re.fullmatch(rb"USE `(.+)`;\n", line):
            database = match[1]
        elif match := re.fullmatch(rb"LOCK TABLES `(.+)` WRITE;\n", line):
            table = _add_table(counts, database + b"." + match[1])
        elif line == b"UNLOCK TABLES;\n":
            table = ""
    if last != b"-- end of dump\n":
        raise VerificationFailed("the SQL dump is truncated")
    return counts


def _count_rows(text: bytes, dump: io.BufferedReader) -> int:
    """Count the opening parentheses outside of strings, up to the end of an INSERT statement."""
    rows = 0
    in_string = 0
    escape = b""
    while text:
        plain = (escape + text).replace(b"\\\\", b"").replace(b"\\'", b"")
        parts = plain.split(b"'")
        outside = b"".join(parts[in_string::2])
        rows += outside.count(b"(")
        if b";" in outside:
            break
        in_string = (in_string + len(parts) - 1) % 2
        escape = b"\\" if plain.endswith(b"\\") else b""
        text = dump.readline(_BLOCK)
    return rows


def read_postgres(dump: io.BufferedReader) -> dict[str, int]:
    """Count the rows of the COPY statements in the sections that ``postgres.sh`` writes."""
    counts: dict[str, int] = {}
    mark = dump.readline(_MAX_NAME).removesuffix(b"roles\n")
    database = b""
    table = ""
    last = b"\n"
    has_heading = False
    while line := dump.readline(_BLOCK):
        is_continued = not last.endswith(b"\n")
        last = line
        if is_continued:
            continue
        if line.startswith(mark):
            name = re.search(rb" database ((?:[0-9a-f]{2})+) ", line)
            database = bytes.fromhex(name[1].decode()) if name else b""
            table = ""
        elif line == b"\\.\n":
            table = ""
            has_heading = False
        elif table:
            counts[table] += 1
        elif line.startswith(b"-- Data for Name: "):
            has_heading = True
        elif has_heading and (copy := _COPY.match(line)):
            table = _add_table(counts, database + b"." + copy[1])
    if last != mark + b"complete\n":
        raise VerificationFailed("the SQL dump is truncated")
    return counts


def read_mongodb(dump: io.BufferedReader) -> dict[str, int]:
    """Read a prelude, then blocks of documents (github.com/mongodb/mongo-tools, common/archive/spec.md)."""
    if dump.read(4) != b"\x6d\xe2\x99\x81":
        raise VerificationFailed("not a mongodump archive")
    while next_document(dump):
        pass
    counts: dict[str, int] = {}
    finished = set()
    dropped = set()
    while dump.peek(1):
        header = NAMESPACE.match(next_document(dump))
        if header is None:
            raise VerificationFailed("the mongodump archive has an invalid block")
        collection = _add_table(counts, header[1] + b"." + header[2])
        if header[3] == b"\1":
            finished.add(collection)
        while document := next_document(dump):
            counts[collection] += 1
            if collection == OPLOG and (drop := _DROP.match(document)):  # a restore drops it too
                dropped |= {(drop[1] + drop[2]).decode(errors="replace")} & counts.keys()
    if not counts or finished != counts.keys():
        raise VerificationFailed("the mongodump archive is truncated")
    return {
        name: count
        for name, count in counts.items()
        if name not in dropped and not name.startswith(("admin.system.", "config."))
    }


def next_document(dump: io.BufferedReader) -> bytes:
    """Return a BSON document without its length, or no bytes at the end of a block."""
    prefix = dump.read(4)
    if prefix == END_OF_BLOCK:
        return b""
    size = int.from_bytes(prefix, "little") - 4
    if not 0 < size <= _MAX_DOCUMENT_BYTES or len(document := dump.read(size)) != size:
        raise VerificationFailed("the mongodump archive is truncated")
    return document


def read_redis(dump: io.BufferedReader) -> dict[str, int]:
    """Check the first and the last bytes of an RDB snapshot, which a line of ACL users may follow."""
    magic = dump.read(6)
    tail = b""
    while block := dump.read(_BLOCK):
        tail = (tail + block)[-_BLOCK:]
    if tail.endswith(b"end of ACL users\n"):
        tail = tail[:-1].rpartition(b"\n")[0]
    tail = tail[-9:]  # the end marker and a checksum
    if not (magic.startswith((b"REDIS", b"VALKEY")) and tail.startswith(b"\xff")):
        raise VerificationFailed("not an RDB snapshot, or a truncated one")
    return {}


def count_redis_keys(keyspace: bytes) -> dict[str, int]:
    """Return the number of keys that never expire in each database, from ``INFO keyspace``."""
    rows = re.findall(rb"^(db\d{1,9}):keys=(\d{1,18}),expires=(\d{1,18})", keyspace, re.MULTILINE)
    return {name.decode(): int(keys) - int(expiring) for name, keys, expiring in rows if keys != expiring}


def read_sqlite(dump: io.BufferedReader) -> dict[str, int]:
    """Open the database in a sandbox, and count its rows."""
    counts: dict[str, int] = {}
    for name, rows in count_sqlite_rows(dump, Path(gettempdir())).items():
        counts[_add_table(counts, name.encode(errors="replace"))] += rows
    return counts
