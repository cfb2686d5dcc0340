"""pg_dump's archive format: read and write the table of contents (TOC), and count the rows that follow it.

A backup reads pg_dump's output with ``DumpReader`` to count its rows. A restore controls what pg_restore runs by giving
it a changed TOC, followed by the original data. The functions at the end of this file rewrite the SQL of entries that
the target's PostgreSQL server would refuse. "Archive" is pg_dump's word for a dump here, not a Borg archive.

A dump in the custom format has three parts.

1. The *header*: ``PGDMP``, three bytes of version, one byte each for the size of an integer, the size of an offset and
   the format. Then follow the compression, the time, the database's name, and the versions of the server and pg_dump.
2. The *TOC*: the number of entries, and the entries. Each describes one object, with the SQL that creates it.
3. A *data block* for each entry that has data: one byte for its type, the entry's id, and *chunks*. A chunk is a length
   and that many bytes, and the length 0 ends the chunks. A block of large objects has an OID and chunks for each
   object, and ends with the OID 0.

An integer is a sign byte followed by four bytes, the least significant first. A string is its length as an integer,
followed by its bytes. The length -1 stands for null.

The layout is that of ``ReadHead`` and ``ReadToc`` in PostgreSQL's ``pg_backup_archiver.c``, and of
``pg_backup_custom.c``. ``pg_restore --list`` is no substitute: it omits the statements, and its names are ambiguous.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from drkit.cluster.sql.session import RowTotals

# The sections of a dump.
_NO_SECTION = 1
PRE_DATA = 2
DATA = 3
POST_DATA = 4

# Kinds of entries.
TABLE_DATA = "TABLE DATA"
SEQUENCE_SET = "SEQUENCE SET"
_SETUP_KINDS = ("ENCODING", "STDSTRINGS", "SEARCHPATH")

# The fixed start of the header, and the positions in it.
_FIXED_HEADER_BYTES = 11
_VERSION_AT = slice(5, 7)
OFFSET_SIZE_AT = 9
FORMAT_AT = 10

_OLDEST_VERSION = (1, 14)
_NEWEST_VERSION = (1, 16)
_COMPRESSION_BYTE_SINCE = (1, 15)
_RELATION_KIND_SINCE = (1, 16)

CUSTOM_FORMAT = 1
TABLE_BLOCK = 1
LARGE_OBJECTS_BLOCK = 3
OFFSET_UNKNOWN = b"\1"
"""The first byte of an entry's location if pg_restore must search the stream for the entry's data block."""
_INT_BYTES = 5
_TIME_BYTES = 7 * _INT_BYTES
_END_OF_ROWS = b"\\.\n\n\n"

_MAX_TOC_BYTES = 512 * 1024**2
_STRING_OVERHEAD_BYTES = 24
"""Counted for each string, so that the limit applies to memory even if a TOC consists of empty entries."""
_MAX_ID_DIGITS = 9

# Most versions write each row as one chunk: a sign byte, four bytes of length, and the line. Matching many short rows
# at once is several times faster than a loop, so _RUNS has a pattern each for 64 rows, 8 rows and 1 row.
_RUNS = {rows: re.compile(rb"\0..\0\0[^\n]*+\n" * rows + rb"(?=\0)", re.DOTALL) for rows in (64, 8, 1)}
_ROW = re.compile(rb"\0..\0\0([^\n]*+\n)", re.DOTALL)
_SHORT_ROW_BYTES = 1024

# The patterns below read SQL as pg_dump prints it: keywords in upper case, and names in lower case or in quotes.
# Those that search a statement also match quoted text, only in order to skip it.
_TOKEN = re.compile(r"""(?:"[^"]*")+|(?:'[^']*')+|[()\[\],]|[^"'()\[\],]+""")
"""A quoted name, a string, a bracket, a comma, or the text between those."""

_COLUMN_VERSION = re.compile(
    rb"""(?P<quoted>'[^']*'|"[^"]*")"""
    rb"""|\nALTER (?:"[^"]*"|[^"';])+ SET \(pg_attver=\d+\);"""  # as the only option
    rb"|, pg_attver=\d+|pg_attver=\d+, "  # beside other options
)
"""The minor releases of November 2026 mark each column with this option, and their pg_dump leaves it out. An older
pg_dump writes it, and an older server refuses it."""

_TABLE_OPTION = re.compile(
    r"""'[^']*'|"[^"]*"|\nWITH (?P<parameters>\((?:'[^']*'|[^"'()])*\))"""
    r"""|\n(?P<statement>ALTER TABLE ONLY (?:"[^"]*"|[^"' ])+ ALTER COLUMN (?P<column>(?:"[^"]*"|[^"' ])+)"""
    r" SET (?:COMPRESSION \w+|\([\w=.,+ -]*\));)"
)
"""A table's ``WITH (fillfactor='70')``, or a statement that sets the compression or the options of a column."""

_NEWLY_RESERVED = re.compile(rb"""'[^']*'|"[^"]*"|\b(?P<name>system_user)\b""")
"""Reserved since version 16. pg_dump prints keywords in upper case, so this is a name."""

_GRANTED_LARGE_OBJECT = re.compile(rb'(?P<role>"[^"]*")|LARGE OBJECT \d+')
_CREATE_TABLE = re.compile(r'CREATE (?:UNLOGGED )?TABLE (?P<name>(?:"[^"]*"|[^" ])+) \(')
_CREATE_DOMAIN = re.compile(r'CREATE DOMAIN (?P<name>(?:"[^"]*"|[^" ])+) AS ')

_NAME_AND_TYPE = r'(?P<name>(?>"[^"]*")++|[^\sA-Z"]+) (?P<type>(?:"[^"]*"|\([^)]*\)|[^A-Z"(])+)'
"""A column up to its first keyword, such as ``price numeric(10,2)``."""
_GENERATED_COLUMN = re.compile(rf"{_NAME_AND_TYPE} GENERATED ALWAYS AS \(")
_COLUMN_DEFAULT = re.compile(
    rf"{_NAME_AND_TYPE} DEFAULT (?P<default>.*?)"
    r'(?P<options>(?:(?: CONSTRAINT (?:"[^"]*"|[^\s"])+)? NOT NULL(?: NO INHERIT)?)?(?: COLLATE [^\s)]+)?)',
    re.DOTALL,
)
"""A column such as ``price numeric(10,2) DEFAULT 0 NOT NULL``."""


class InvalidDump(Exception):
    """The bytes are not an archive that drkit can read."""


class UnsupportedDump(InvalidDump):
    """The archive comes from a pg_dump that is older than version 12, or newer than drkit, or has a huge TOC."""


@dataclass(frozen=True, kw_only=True, slots=True)
class TocEntry:
    """One object of a dump. Texts are in the dump's encoding."""

    id: int
    has_data: int
    """1 if the entry has a data block or file, otherwise 0."""
    catalog: bytes
    """The OID of the system catalog that lists the object, in decimal digits."""
    oid: bytes
    """The object's OID in the original database, in decimal digits."""
    tag: bytes
    """The object's name, without its schema."""
    kind: str
    """Such as ``TABLE``, ``TABLE DATA`` or ``ACL``."""
    section: int
    """``PRE_DATA``, ``DATA`` or ``POST_DATA``. Comments and privileges have the section of their object."""
    definition: bytes
    """The statements that create the object."""
    drop: bytes
    copy: bytes
    """The COPY statement that loads the entry's data."""
    schema: bytes | None
    tablespace: bytes | None
    storage: bytes
    """The encoded access method and relation kind."""
    owner: bytes | None
    dependencies: tuple[int, ...]
    """The ids of the entries that this one needs."""
    location: bytes
    """The encoded offset of the data."""


@dataclass(frozen=True, kw_only=True)
class Toc:
    """The header and the entries of a dump."""

    header: bytes
    client_version: str
    """The version of pg_dump, such as ``17.2``."""
    codec: str
    """Python's name for the dump's encoding."""
    setup: tuple[TocEntry, ...]
    """The entries that configure pg_restore's sessions."""
    entries: tuple[TocEntry, ...]

    def text(self, value: bytes | None) -> str:
        """Decode a field of an entry. None becomes an empty string, and invalid bytes are replaced."""
        return (value or b"").decode(self.codec, errors="replace")

    def encode(self, text: str) -> bytes:
        """Return the text in the dump's encoding, with ``?`` for each character that it does not have."""
        return text.encode(self.codec, errors="replace")

    def standard_strings(self, statement: str) -> str:
        """Return a statement for a session with ``standard_conforming_strings``, which the dump may have turned off."""
        is_turned_off = any(entry.kind == "STDSTRINGS" and b"'off'" in entry.definition for entry in self.setup)
        if not is_turned_off:
            return statement

        def undouble_backslashes(match: re.Match[str]) -> str:
            text = match.group()
            is_string = text.startswith("'")
            return text.replace("\\\\", "\\") if is_string else text

        return _TOKEN.sub(undouble_backslashes, statement)

    def name(self, entry: TocEntry) -> tuple[str, ...]:
        """Return the entry's schema and name, unquoted."""
        return self.text(entry.schema), self.text(entry.tag)

    def serialize(self, entries: Iterable[TocEntry], *, session_setup: str) -> bytes:
        """Return a TOC with only these entries, for which pg_restore runs ``session_setup`` in each session."""
        setup = []
        for entry in self.setup:
            if entry.kind == "SEARCHPATH":
                setup.append(replace(entry, definition=entry.definition + self.encode(session_setup)))
            else:
                setup.append(entry)

        encoded = [_encode_entry(entry) for entry in (*setup, *entries)]
        return b"".join([self.header, encode_integer(len(encoded)), *encoded])


class DumpReader:
    """Reads an uncompressed archive from a stream of blocks. Its methods raise ``InvalidDump``.

    Call ``read_toc`` first, and then at most one of ``count_rows``, ``table_data`` and ``remainder``.
    """

    def __init__(self, blocks: Iterable[bytes]) -> None:
        self._blocks = iter(blocks)
        self._buffer = b""
        self._position = 0
        """How much of the buffer has been consumed."""
        self._received_bytes = 0
        self._overhead_bytes = 0
        """An estimate of the memory that the TOC needs beyond its size in the archive."""

    @property
    def offset(self) -> int:
        """The number of bytes that were consumed."""
        return self._received_bytes - len(self._buffer) + self._position

    def remainder(self) -> Iterator[bytes]:
        """Yield the bytes that were not consumed."""
        yield self._take(len(self._buffer) - self._position)
        yield from self._blocks

    def read_toc(self) -> Toc:
        """Read the header and the TOC.

        Raises:
            UnsupportedDump: the format's version is unknown, or the TOC needs too much memory.
        """
        header = self._take(_FIXED_HEADER_BYTES)
        if not header.startswith(b"PGDMP") or header[FORMAT_AT] != CUSTOM_FORMAT:
            raise InvalidDump("the input does not appear to be a valid archive")

        major, minor = header[_VERSION_AT]
        version = (major, minor)
        if not _OLDEST_VERSION <= version <= _NEWEST_VERSION:
            raise UnsupportedDump(f"drkit does not know version {major}.{minor} of pg_dump's format")

        compression_bytes = 1 if version >= _COMPRESSION_BYTE_SINCE else _INT_BYTES
        header += self._take(compression_bytes + _TIME_BYTES)

        database = self._read_text()
        server_version = self._read_text()
        client_version = self._read_text()
        header += b"".join(map(encode_string, (database, server_version, client_version)))
        client_release, _, _ = client_version.decode(errors="replace").partition(" ")

        entries = self._read_entries(version, header[OFFSET_SIZE_AT])
        setup = tuple(entry for entry in entries if entry.kind in _SETUP_KINDS)

        return Toc(
            header=header,
            client_version=client_release,
            codec=_find_codec(setup),
            setup=setup,
            entries=tuple(entry for entry in entries if entry.kind not in _SETUP_KINDS),
        )

    def _read_entries(self, version: tuple[int, int], offset_bytes: int) -> list[TocEntry]:
        entries = []
        section = PRE_DATA
        for _ in range(self._read_integer()):
            entry = self._read_entry(version, offset_bytes, previous_section=section)
            entries.append(entry)
            section = entry.section

        return list(self._name_granted_large_objects(entries))

    def _read_entry(self, version: tuple[int, int], offset_bytes: int, previous_section: int) -> TocEntry:
        relation_kind_bytes = _INT_BYTES if version >= _RELATION_KIND_SINCE else 0

        # The arguments must stay in this order, which is that of the fields in the archive.
        return TocEntry(
            id=self._read_integer(),
            has_data=self._read_integer(),
            catalog=self._read_text(),
            oid=self._read_text(),
            tag=self._read_text(),
            kind=self._read_text().decode(errors="replace"),
            section=self._read_section(default=previous_section),
            definition=self._read_text(),
            drop=self._read_text(),
            copy=self._read_text(),
            schema=self._read_string(),
            tablespace=self._read_string(),
            storage=encode_string(self._read_string()) + self._take(relation_kind_bytes),
            owner=self._read_string(),
            dependencies=self._read_dependencies(),
            location=self._read_location(offset_bytes),
        )

    def _read_location(self, offset_bytes: int) -> bytes:
        return self._take(1 + offset_bytes)  # the first byte says whether the offset is known

    def _read_section(self, default: int) -> int:
        section = self._read_integer()
        return default if section == _NO_SECTION else section

    def _read_dependencies(self) -> tuple[int, ...]:
        """Read strings up to a null, and return the ids among them. The first is the obsolete field "with OIDs"."""
        strings = iter(self._read_string, None)
        return tuple(int(text) for text in strings if text.isdigit() and len(text) <= _MAX_ID_DIGITS)

    def _name_granted_large_objects(self, entries: Sequence[TocEntry]) -> Iterator[TocEntry]:
        """Turn the privileges of each group of large objects into statements that need no other entry.

        Since version 17, they name only the first object. pg_restore repeats them for the objects of another entry
        (``IssueACLPerBlob``), and fails if that one is not in the same TOC.
        """
        groups = {entry.id: entry for entry in entries if entry.kind == "BLOB METADATA"}

        for entry in entries:
            is_grouped = entry.kind == "ACL" and entry.tag.startswith(b"LARGE OBJECTS ")
            group = groups.get(entry.dependencies[0]) if is_grouped and entry.dependencies else None
            if group is None:
                yield entry
                continue

            oids = b", ".join(group.definition.split())
            self._overhead_bytes += len(oids) * entry.definition.count(b"LARGE OBJECT")
            self._require_memory_for(0)
            yield _with_large_objects(entry, oids)

    def _require_memory_for(self, size: int) -> None:
        if self.offset + self._overhead_bytes + size > _MAX_TOC_BYTES:
            raise UnsupportedDump(f"the table of contents needs more than {_MAX_TOC_BYTES} bytes of memory")

    def count_rows(self, totals: Mapping[int, RowTotals]) -> set[int]:
        """Read the data after the TOC into the totals, by entry id. Return the ids that have data."""
        entry_ids = set()
        for block_type, entry_id in self._data_blocks():
            entry_ids.add(entry_id)

            if block_type == LARGE_OBJECTS_BLOCK:
                self._skip_large_objects()
            elif entry_id in totals:
                table_totals = totals[entry_id]
                _add_rows(self._row_chunks(table_totals), table_totals)
            else:
                self._skip_chunks()

        return entry_ids

    def table_data(self, entry_ids: Collection[int]) -> Iterator[tuple[int, bytes]]:
        """Read the data after the TOC, and yield that of these tables in pieces, each after its entry's id."""
        for block_type, entry_id in self._data_blocks():
            if block_type == LARGE_OBJECTS_BLOCK:
                self._skip_large_objects()
            elif entry_id in entry_ids:
                for piece in self._chunks():
                    yield entry_id, piece
            else:
                self._skip_chunks()

    def _data_blocks(self) -> Iterator[tuple[int, int]]:
        """Yield the type and the entry id of each data block. The caller must consume the block's chunks."""
        while self._position < len(self._buffer) or self._refill():
            (block_type,) = self._take(1)
            entry_id = self._read_integer()
            yield block_type, entry_id

    def _chunks(self) -> Iterator[bytes]:
        while size := self._read_integer():
            yield from self._pieces(size)

    def _skip_chunks(self) -> None:
        for _ in self._chunks():
            pass

    def _skip_large_objects(self) -> None:
        while self._read_integer():  # the OID of the next object
            self._skip_chunks()

    def _row_chunks(self, totals: RowTotals) -> Iterator[bytes]:
        """Yield a table's data, except for runs of short rows, which are added to the totals directly."""
        while size := self._read_integer():
            if size > _SHORT_ROW_BYTES:
                yield from self._pieces(size)
                continue

            chunk = self._take(size)
            yield chunk

            # After such a chunk a new row starts, and the end marker is still to come.
            is_one_line = size > 1 and chunk.find(b"\n") == size - 1
            if is_one_line:
                self._add_runs(totals)

    def _add_runs(self, totals: RowTotals) -> None:
        """Consume the following chunks in the buffer for as long as each is exactly one row."""
        end = self._position
        rows = 0
        for run_length, pattern in _RUNS.items():
            while run := pattern.match(self._buffer, end):
                end = run.end()
                rows += run_length

        if totals.checksum is None:
            totals.rows += rows
        else:
            totals.add(_ROW.findall(self._buffer, self._position, end))

        self._position = end

    def _refill(self) -> bool:
        """Replace the buffer with the next block of the input, and return whether there was one."""
        self._buffer = next(self._blocks, b"")
        self._position = 0
        self._received_bytes += len(self._buffer)
        return bool(self._buffer)

    def _pieces(self, size: int) -> Iterator[bytes]:
        """Yield the next ``size`` bytes, without holding all of them in memory."""
        while size > 0:
            if self._position == len(self._buffer) and not self._refill():
                raise InvalidDump("the archive is truncated")

            piece = self._buffer[self._position : self._position + size]
            self._position += len(piece)
            size -= len(piece)
            yield piece

    def _take(self, size: int) -> bytes:
        start = self._position
        end = self._position + size
        if start <= end <= len(self._buffer):
            self._position = end
            return self._buffer[start:end]

        return b"".join(self._pieces(size))

    def _read_integer(self) -> int:
        encoded = self._take(_INT_BYTES)
        value = int.from_bytes(encoded[1:], "little")
        return -value if encoded[0] else value

    def _read_string(self) -> bytes | None:
        size = self._read_integer()
        self._overhead_bytes += _STRING_OVERHEAD_BYTES
        self._require_memory_for(max(size, 0))
        return None if size < 0 else self._take(size)

    def _read_text(self) -> bytes:
        """Read a string for which null means the same as empty."""
        return self._read_string() or b""


def _add_rows(blocks: Iterable[bytes], totals: RowTotals) -> None:
    """Add one table's data as pg_dump writes it, with its end marker, to the totals.

    Raises:
        InvalidDump: the end marker is missing.
    """
    marker_size = len(_END_OF_ROWS)
    tail = b""
    for block in blocks:
        totals.feed(block)
        tail = tail[-marker_size:] + block[-marker_size:]

    if not tail.endswith(_END_OF_ROWS):
        raise InvalidDump("the rows of a table are truncated")

    # The lines of the end marker were counted as rows, so take them out again.
    totals.add(_END_OF_ROWS.splitlines(keepends=True), sign=-1)


def _with_large_objects(privileges: TocEntry, oids: bytes) -> TocEntry:
    """Return an entry of privileges whose statements name all these comma-separated OIDs."""

    def name_all(match: re.Match[bytes]) -> bytes:
        if match["role"]:
            return match.group()
        return b"LARGE OBJECT " + oids

    definition = _GRANTED_LARGE_OBJECT.sub(name_all, privileges.definition)

    # pg_restore recognizes a group by the plural, and must no longer treat this entry as one.
    tag = privileges.tag.replace(b"OBJECTS", b"OBJECT")
    return replace(privileges, tag=tag, definition=definition)


def _find_codec(setup: Iterable[TocEntry]) -> str:
    """Return the codec that an entry such as ``SET client_encoding = 'UTF8';`` names."""
    statement = next((entry.definition for entry in setup if entry.kind == "ENCODING"), b"")
    _, _, after_quote = statement.decode(errors="replace").partition("'")
    encoding, _, _ = after_quote.partition("'")
    return python_codec(encoding)


def python_codec(encoding: str) -> str:
    """Return Python's name for one of PostgreSQL's encodings, or UTF-8 if it has none."""
    try:
        return codecs.lookup(encoding.replace("WIN", "cp").replace("KOI8", "koi8_")).name
    except LookupError:  # such as SQL_ASCII
        return "utf-8"


def statement_entry(toc: Toc, number: int, statement: str) -> TocEntry:
    """Return a new entry that runs a statement. ``number`` counts the new entries, from 1."""
    highest = max(entry.id for entry in (*toc.setup, *toc.entries))
    return replace(toc.setup[0], id=highest + number, kind="STATEMENT", definition=toc.encode(statement))


def barrier_entry(toc: Toc, number: int) -> tuple[TocEntry, bytes]:
    """Return a new entry and its empty data block. pg_restore waits at the entry until it has read that block.

    The caller puts the entry before its COMMIT, and sends the block after the rest of the dump. So pg_restore cannot
    commit before the entire dump has been read and has matched its checksum.
    """
    entry = statement_entry(toc, number, "")
    location = OFFSET_UNKNOWN + entry.location[1:]
    barrier = replace(entry, kind=TABLE_DATA, section=DATA, has_data=1, copy=b"select;", location=location)

    return barrier, _encode_data_block(barrier.id, chunks=[])


def copy_archive(toc: Toc, entry: TocEntry, copies: Sequence[bytes]) -> bytes:
    """Return a custom-format archive that runs the COPY of a table once for each piece of data.

    Each COPY fails on its own, which lets a restore find the rows that PostgreSQL refuses.
    """
    location = OFFSET_UNKNOWN + bytes(toc.header[OFFSET_SIZE_AT])

    entries = []
    blocks = []
    first_id = max(item.id for item in toc.setup) + 1
    for entry_id, data in enumerate(copies, first_id):
        entries.append(replace(entry, id=entry_id, dependencies=(), location=location))
        blocks.append(_encode_data_block(entry_id, chunks=[data]))

    return toc.serialize(entries, session_setup="") + b"".join(blocks)


def _encode_entry(entry: TocEntry) -> bytes:
    with_oids = b"false"
    dependencies = [b"%d" % entry_id for entry_id in entry.dependencies]

    parts = (
        encode_integer(entry.id),
        encode_integer(entry.has_data),
        *map(encode_string, (entry.catalog, entry.oid, entry.tag, entry.kind.encode())),
        encode_integer(entry.section),
        *map(encode_string, (entry.definition, entry.drop, entry.copy, entry.schema, entry.tablespace)),
        entry.storage,
        *map(encode_string, (entry.owner, with_oids, *dependencies)),
        encode_string(None),  # the end of the dependencies
        entry.location,
    )
    return b"".join(parts)


def _encode_data_block(entry_id: int, chunks: Sequence[bytes]) -> bytes:
    start = bytes([TABLE_BLOCK]) + encode_integer(entry_id)
    return b"".join([start, *map(encode_string, chunks), encode_integer(0)])


def encode_integer(value: int) -> bytes:
    """Return the five bytes that stand for an integer in an archive."""
    sign = b"\1" if value < 0 else b"\0"
    return sign + abs(value).to_bytes(4, "little")


def encode_string(value: bytes | None) -> bytes:
    """Return a string of an archive, or a chunk of its data."""
    if value is None:
        return encode_integer(-1)
    return encode_integer(len(value)) + value


def for_other_releases(entry: TocEntry) -> TocEntry:
    """Return the entry in a spelling that older and newer servers accept too, with the same meaning."""
    definition = entry.definition
    if entry.kind in ("TABLE", "FOREIGN TABLE", "MATERIALIZED VIEW", "VIEW") and b"pg_attver=" in definition:
        definition = _COLUMN_VERSION.sub(lambda match: match["quoted"] or b"", definition)

    # UNLOGGED never had an effect on a partitioned table, and version 18 refuses it.
    if entry.kind == "TABLE" and b"\nPARTITION BY " in definition:
        definition = definition.replace(b"CREATE UNLOGGED TABLE ", b"CREATE TABLE ", 1)

    is_routine = entry.kind in ("FUNCTION", "PROCEDURE")
    if not is_routine and b"system_user" in definition + entry.copy:
        return replace(entry, definition=_quote_newly_reserved(definition), copy=_quote_newly_reserved(entry.copy))

    if definition is entry.definition:
        return entry
    return replace(entry, definition=definition)


def _quote_newly_reserved(statement: bytes) -> bytes:
    def quote(match: re.Match[bytes]) -> bytes:
        if match["name"]:
            return b'"%s"' % match["name"]
        return match.group()

    return _NEWLY_RESERVED.sub(quote, statement)


def list_items(statement: str) -> Iterator[str]:
    """Yield the comma-separated items inside the first pair of parentheses, with the whitespace around them."""
    depth = 0
    item = ""

    for token in _TOKEN.findall(statement):
        if depth == 1 and token in (",", ")"):
            yield item
            if token == ")":  # noqa: S105 - not a secret
                return
            item = ""
            continue

        if depth != 0:
            item += token

        if token in ("(", "["):
            depth += 1
        elif token in (")", "]"):
            depth -= 1


class DetachedPart(NamedTuple):
    """A part that was taken out of the definition of a table or domain, and the statement that adds it again."""

    description: str
    statement: str
    is_generated_column: bool = False


def split_expressions(definition: str, *, generated: bool) -> tuple[str, list[DetachedPart]]:
    """Return a table or domain without defaults, checks and options, and the parts that were taken out.

    For example, ``CREATE TABLE t (n integer DEFAULT 0);`` gives ``CREATE TABLE t (n integer);`` and
    a part with ``ALTER TABLE t ALTER n SET DEFAULT 0;``. Other kinds of objects are returned unchanged.

    A restore retries a refused table in this form, so that a broken default or check does not cost the table's rows.

    Args:
        generated: also turn generated columns into ordinary ones.
    """
    head = _CREATE_TABLE.match(definition)
    if head is None:
        return _split_domain(definition)

    table = head["name"]
    items = list(list_items(definition))
    columns, parts = _split_columns(table, items, generated=generated)

    items_end = head.end() + len(",".join(items))
    rest, option_parts = _split_options(table, definition[items_end:])

    return head.group() + ", ".join(columns) + rest, parts + option_parts


def _split_columns(table: str, items: Iterable[str], *, generated: bool) -> tuple[list[str], list[DetachedPart]]:
    """Return a table's plain columns, and the statements that add its checks, defaults and generated columns."""
    columns = []
    parts: list[DetachedPart] = []

    for item in map(str.strip, items):
        if item.startswith("CONSTRAINT "):
            name, _, _ = item.removeprefix("CONSTRAINT ").partition(" CHECK ")
            parts.append(DetachedPart(f"constraint {name} of {table}", f"ALTER TABLE {table} ADD {item};"))
        elif generated and (column := _GENERATED_COLUMN.match(item)):
            name = column["name"]
            columns.append(f"{name} {column['type']}")
            add = f"ALTER TABLE {table} DROP {name}, ADD {item};"
            parts.append(DetachedPart(f"values of generated column {table}.{name}", add, is_generated_column=True))
        elif column := _COLUMN_DEFAULT.fullmatch(item):
            name = column["name"]
            default = column["default"]
            columns.append(f"{name} {column['type']}{column['options']}")
            parts.append(
                DetachedPart(f"default of {table}.{name}", f"ALTER TABLE {table} ALTER {name} SET DEFAULT {default};")
            )
        else:
            columns.append(item)

    return columns, parts


def _split_options(table: str, rest: str) -> tuple[str, list[DetachedPart]]:
    """Take the options that another release or build may not know out of what follows a table's columns."""
    parts: list[DetachedPart] = []

    def take_out(match: re.Match[str]) -> str:
        if parameters := match["parameters"]:
            parts.append(DetachedPart(f"storage parameters of {table}", f"ALTER TABLE {table} SET {parameters};"))
            return ""

        if statement := match["statement"]:
            what = "options" if statement.endswith(");") else "compression"
            parts.append(DetachedPart(f"{what} of {table}.{match['column']}", statement))
            return ""

        return match.group()  # quoted text

    without_options = _TABLE_OPTION.sub(take_out, rest)
    return without_options, parts


def _split_domain(definition: str) -> tuple[str, list[DetachedPart]]:
    create = _CREATE_DOMAIN.match(definition)
    if create is None:
        return definition, []

    domain = create["name"]
    head, *constraints = definition.strip().removesuffix(";").split("\n\tCONSTRAINT ")
    head, _, default = head.partition(" DEFAULT ")

    parts: list[DetachedPart] = []
    if default:
        parts.append(DetachedPart(f"default of {domain}", f"ALTER DOMAIN {domain} SET DEFAULT {default};"))

    for constraint in constraints:
        name, _, _ = constraint.partition(" CHECK ")
        parts.append(
            DetachedPart(f"constraint {name} of {domain}", f"ALTER DOMAIN {domain} ADD CONSTRAINT {constraint};")
        )

    return f"{head};\n", parts
