"""pg_dump's archive format: read and write the table of contents (TOC), and count the rows that follow it.

The layout is that of ``ReadHead`` and ``ReadToc`` in PostgreSQL's ``pg_backup_archiver.c``, and of
``pg_backup_custom.c``. ``pg_restore --list`` is no substitute: it omits the statements, and its names are ambiguous.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from drkit.cluster.sql.session import RowTotals

PRE_DATA = 2
DATA = 3
POST_DATA = 4
TABLE_DATA = "TABLE DATA"
SEQUENCE_SET = "SEQUENCE SET"
GENERATED_VALUES = "values of generated column"
_NO_SECTION = 1
_SETUP_KINDS = ("ENCODING", "STDSTRINGS", "SEARCHPATH")
_CUSTOM = 1
_LARGE_OBJECTS_BLOCK = 3
_INT_BYTES = 5
_MAX_TOC_BYTES = 512 * 1024**2
_STRING_OVERHEAD_BYTES = 24
"""Counted for each string, so that the limit applies to memory even if a TOC consists of empty entries."""
_MAX_ID_DIGITS = 9
_FILE_BLOCK = 256 * 1024
_END_OF_ROWS = b"\\.\n\n\n"

# Most versions write each row as one chunk: a sign byte, four bytes of length, and the line. Matching many short rows
# at once is several times faster than a loop.
_RUNS = {rows: re.compile(rb"\0..\0\0[^\n]*+\n" * rows + rb"(?=\0)", re.DOTALL) for rows in (64, 8, 1)}
_ROW = re.compile(rb"\0..\0\0([^\n]*+\n)", re.DOTALL)
_SHORT_ROW_BYTES = 1024
_TOKEN = re.compile(r"""(?:"[^"]*")+|(?:'[^']*')+|[()\[\],]|[^"'()\[\],]+""")
_COLUMN_VERSION = re.compile(
    rb"""('[^']*'|"[^"]*")|\nALTER (?:"[^"]*"|[^"';])+ SET \(pg_attver=\d+\);|, pg_attver=\d+|pg_attver=\d+, """
)
"""The minor releases of November 2026 mark each column with this option, and their pg_dump leaves it out. An older
pg_dump writes it, and an older server refuses it."""
_TABLE_OPTION = re.compile(
    r"""'[^']*'|"[^"]*"|\nWITH (?P<table>\((?:'[^']*'|[^"'()])*\))"""
    r"""|\n(?P<statement>ALTER TABLE ONLY (?:"[^"]*"|[^"' ])+ ALTER COLUMN (?P<column>(?:"[^"]*"|[^"' ])+)"""
    r" SET (?:COMPRESSION \w+|\([\w=.,+ -]*\));)"
)
_NEWLY_RESERVED = re.compile(rb"""'[^']*'|"[^"]*"|\b(system_user)\b""")
"""Reserved since version 16. pg_dump prints keywords in upper case, so this is a name."""
_GRANTED_LARGE_OBJECT = re.compile(rb'(?P<role>"[^"]*")|LARGE OBJECT \d+')
_CREATE_TABLE = re.compile(r'CREATE (?:UNLOGGED )?TABLE ((?:"[^"]*"|[^" ])+) \(')
_CREATE_DOMAIN = re.compile(r'CREATE DOMAIN ((?:"[^"]*"|[^" ])+) AS ')
_NAME_AND_TYPE = r'((?>"[^"]*")++|[^\sA-Z"]+) ((?:"[^"]*"|\([^)]*\)|[^A-Z"(])+)'
_GENERATED_COLUMN = re.compile(rf"{_NAME_AND_TYPE} GENERATED ALWAYS AS \(")
_COLUMN_DEFAULT = re.compile(
    rf"{_NAME_AND_TYPE} DEFAULT (.*?)"
    r'((?:(?: CONSTRAINT (?:"[^"]*"|[^\s"])+)? NOT NULL(?: NO INHERIT)?)?(?: COLLATE [^\s)]+)?)',
    re.DOTALL,
)


class InvalidDump(Exception):
    """The bytes are not an archive that drkit can read."""


class UnsupportedDump(InvalidDump):
    """The archive comes from a pg_dump that is older than version 12, or newer than drkit, or has a huge TOC."""


@dataclass(frozen=True, kw_only=True, slots=True)
class TocEntry:
    """One object of a dump. Texts are in the dump's encoding."""

    id: int
    has_data: int
    catalog: bytes
    oid: bytes
    tag: bytes
    kind: str
    section: int
    """Comments and privileges have the section of their object."""
    definition: bytes
    drop: bytes
    copy: bytes
    schema: bytes | None
    tablespace: bytes | None
    storage: bytes
    """The encoded access method and relation kind."""
    owner: bytes | None
    dependencies: tuple[int, ...]
    location: bytes
    """The encoded offset or file name of the data."""

    @property
    def file_name(self) -> str:
        """The file with the data, in a directory dump."""
        return self.location[_INT_BYTES:].decode()


@dataclass(frozen=True, kw_only=True)
class Toc:
    """The header and the entries of a dump."""

    header: bytes
    client_version: str
    codec: str
    setup: tuple[TocEntry, ...]
    """The entries that configure pg_restore's sessions."""
    entries: tuple[TocEntry, ...]

    def text(self, value: bytes | None) -> str:
        return (value or b"").decode(self.codec, errors="replace")

    def encode(self, text: str) -> bytes:
        return text.encode(self.codec, errors="replace")

    def standard_strings(self, statement: str) -> str:
        """Return a statement for a session with ``standard_conforming_strings``, which the dump may have turned off."""
        if not any(entry.kind == "STDSTRINGS" and b"'off'" in entry.definition for entry in self.setup):
            return statement
        return _TOKEN.sub(lambda token: token[0].replace("\\\\", "\\") if token[0][0] == "'" else token[0], statement)

    def name(self, entry: TocEntry) -> tuple[str, ...]:
        """Return the entry's schema and name, unquoted."""
        return self.text(entry.schema), self.text(entry.tag)

    def serialize(self, entries: Iterable[TocEntry], *, session_setup: str) -> bytes:
        """Return a TOC with only these entries, for which pg_restore runs ``session_setup`` in each session."""
        setup = [
            replace(entry, definition=entry.definition + self.encode(session_setup))
            if entry.kind == "SEARCHPATH"
            else entry
            for entry in self.setup
        ]
        encoded = [_encode_entry(entry) for entry in (*setup, *entries)]
        return b"".join([self.header, _integer(len(encoded)), *encoded])


def statement_entry(toc: Toc, number: int, statement: str) -> TocEntry:
    """Return a new entry that runs a statement. ``number`` counts the new entries, from 1."""
    highest = max(entry.id for entry in (*toc.setup, *toc.entries))
    return replace(toc.setup[0], id=highest + number, kind="STATEMENT", definition=toc.encode(statement))


def barrier_entry(toc: Toc, number: int) -> tuple[TocEntry, bytes]:
    """Return a new entry and its empty data block. pg_restore waits at the entry until it has read that block."""
    entry = statement_entry(toc, number, "")
    unknown_offset = b"\1" + entry.location[1:]
    entry = replace(entry, kind=TABLE_DATA, section=DATA, has_data=1, copy=b"select;", location=unknown_offset)
    return entry, b"\1" + _integer(entry.id) + _integer(0)


def copy_archive(toc: Toc, entry: TocEntry, copies: Sequence[bytes]) -> bytes:
    """Return a custom-format archive that runs the COPY of a table once for each piece of data."""
    location = b"\1" + bytes(toc.header[9])  # an unknown offset
    setup = tuple(replace(item, location=location) for item in toc.setup)
    custom = replace(toc, header=toc.header[:10] + bytes([_CUSTOM]) + toc.header[11:], setup=setup)
    first = max(item.id for item in setup) + 1
    entries = (replace(entry, id=first + index, dependencies=(), location=location) for index in range(len(copies)))
    blocks = (b"\1" + _integer(number) + _string(data) + _integer(0) for number, data in enumerate(copies, first))
    return custom.serialize(entries, session_setup="") + b"".join(blocks)


def for_other_releases(entry: TocEntry) -> TocEntry:
    """Return the entry in a spelling that older and newer servers accept too, with the same meaning."""
    definition = entry.definition
    if entry.kind in ("TABLE", "FOREIGN TABLE", "MATERIALIZED VIEW", "VIEW") and b"pg_attver=" in definition:
        definition = _COLUMN_VERSION.sub(lambda match: match[1] or b"", definition)
    if entry.kind == "TABLE" and b"\nPARTITION BY " in definition:  # it had no effect, and version 18 refuses it
        definition = definition.replace(b"CREATE UNLOGGED TABLE ", b"CREATE TABLE ", 1)
    if entry.kind in ("FUNCTION", "PROCEDURE") or b"system_user" not in definition + entry.copy:
        return entry if definition is entry.definition else replace(entry, definition=definition)

    def quote(text: bytes) -> bytes:
        return _NEWLY_RESERVED.sub(lambda match: b'"%s"' % match[1] if match[1] else match[0], text)

    return replace(entry, definition=quote(definition), copy=quote(entry.copy))


def list_items(statement: str) -> Iterator[str]:
    """Yield the comma-separated items inside the first pair of parentheses."""
    depth = 0
    item = ""
    for token in _TOKEN.findall(statement):
        if depth == 1 and token in (",", ")"):
            yield item
            if token == ")":  # noqa: S105 - not a secret
                return
            item = ""
            continue
        item += token if depth else ""
        depth += {"(": 1, ")": -1, "[": 1, "]": -1}.get(token, 0)


def split_expressions(definition: str, *, generated: bool) -> tuple[str, dict[str, str]]:
    """Return a table or domain without defaults, checks and options, and the statements that add them, by description.

    Args:
        generated: also turn generated columns into ordinary ones.
    """
    table = _CREATE_TABLE.match(definition)
    if table is None:
        return _split_domain(definition)
    items = list(list_items(definition))
    columns = []
    statements = {}
    for item in map(str.strip, items):
        if item.startswith("CONSTRAINT "):
            name = item.removeprefix("CONSTRAINT ").partition(" CHECK ")[0]
            statements[f"constraint {name} of {table[1]}"] = f"ALTER TABLE {table[1]} ADD {item};"
        elif generated and (column := _GENERATED_COLUMN.match(item)):
            columns.append(f"{column[1]} {column[2]}")
            statement = f"ALTER TABLE {table[1]} DROP {column[1]}, ADD {item};"
            statements[f"{GENERATED_VALUES} {table[1]}.{column[1]}"] = statement
        elif column := _COLUMN_DEFAULT.fullmatch(item):
            name, kind, default, options = column.groups()
            columns.append(f"{name} {kind}{options}")
            statements[f"default of {table[1]}.{name}"] = f"ALTER TABLE {table[1]} ALTER {name} SET DEFAULT {default};"
        else:
            columns.append(item)
    rest, options = _split_options(table[1], definition[table.end() + len(",".join(items)) :])
    return table[0] + ", ".join(columns) + rest, statements | options


def _split_options(table: str, rest: str) -> tuple[str, dict[str, str]]:
    """Take the options that another release or build may not know out of what follows a table's columns."""
    statements = {}

    def take(match: re.Match[str]) -> str:
        if match["table"]:
            statements[f"storage parameters of {table}"] = f"ALTER TABLE {table} SET {match['table']};"
        elif match["statement"]:
            what = "options" if match[0].endswith(");") else "compression"
            statements[f"{what} of {table}.{match['column']}"] = match["statement"]
        return "" if match.lastgroup else match[0]

    return _TABLE_OPTION.sub(take, rest), statements


def _split_domain(definition: str) -> tuple[str, dict[str, str]]:
    domain = _CREATE_DOMAIN.match(definition)
    if domain is None:
        return definition, {}
    head, *constraints = definition.strip().removesuffix(";").split("\n\tCONSTRAINT ")
    head, _, default = head.partition(" DEFAULT ")
    alter = f"ALTER DOMAIN {domain[1]}"
    statements = {f"default of {domain[1]}": f"{alter} SET DEFAULT {default};"} if default else {}
    for constraint in constraints:
        name = constraint.partition(" CHECK ")[0]
        statements[f"constraint {name} of {domain[1]}"] = f"{alter} ADD CONSTRAINT {constraint};"
    return f"{head};\n", statements


def _with_large_objects(privileges: TocEntry, oids: bytes) -> TocEntry:
    definition = _GRANTED_LARGE_OBJECT.sub(
        lambda match: match["role"] or b"LARGE OBJECT " + oids, privileges.definition
    )
    # pg_restore recognizes a group by the plural.
    return replace(privileges, tag=privileges.tag.replace(b"OBJECTS", b"OBJECT"), definition=definition)


def _integer(value: int) -> bytes:
    return bytes([value < 0]) + abs(value).to_bytes(4, "little")


def _string(value: bytes | None) -> bytes:
    return _integer(-1) if value is None else _integer(len(value)) + value


def _encode_entry(entry: TocEntry) -> bytes:
    dependencies = [b"%d" % number for number in entry.dependencies]
    parts = (
        _integer(entry.id),
        _integer(entry.has_data),
        *map(_string, (entry.catalog, entry.oid, entry.tag, entry.kind.encode())),
        _integer(entry.section),
        *map(_string, (entry.definition, entry.drop, entry.copy, entry.schema, entry.tablespace)),
        entry.storage,
        *map(_string, (entry.owner, b"false", *dependencies, None)),
        entry.location,
    )
    return b"".join(parts)


def _find_codec(setup: Iterable[TocEntry]) -> str:
    statement = next((entry.definition for entry in setup if entry.kind == "ENCODING"), b"")
    encoding = statement.decode(errors="replace").partition("'")[2].partition("'")[0]
    return python_codec(encoding)


def python_codec(encoding: str) -> str:
    """Return Python's name for one of PostgreSQL's encodings, or UTF-8 if it has none."""
    try:
        return codecs.lookup(encoding.replace("WIN", "cp").replace("KOI8", "koi8_")).name
    except LookupError:  # such as SQL_ASCII
        return "utf-8"


def file_blocks(path: Path) -> Generator[bytes]:
    """Yield the content of a file in a directory dump."""
    with path.open("rb") as file:
        while block := file.read(_FILE_BLOCK):
            yield block


class DumpReader:
    """Reads an uncompressed archive from a stream of blocks. Its methods raise ``InvalidDump``."""

    def __init__(self, blocks: Iterable[bytes]) -> None:
        self._blocks = iter(blocks)
        self._buffer = b""
        self._position = 0
        self._received = 0
        self._overhead = 0

    @property
    def offset(self) -> int:
        """The number of bytes that were consumed."""
        return self._received - len(self._buffer) + self._position

    def remainder(self) -> Iterator[bytes]:
        """Yield the bytes that were not consumed."""
        yield self._take(len(self._buffer) - self._position)
        yield from self._blocks

    def read_toc(self) -> Toc:
        header = self._take(11)
        if not header.startswith(b"PGDMP"):
            raise InvalidDump("the input does not appear to be a valid archive")
        version = tuple(header[5:7])
        offset_bytes = header[9] if header[10] == _CUSTOM else None
        if not (1, 14) <= version <= (1, 16):
            raise UnsupportedDump(f"drkit does not know version {version[0]}.{version[1]} of pg_dump's format")
        header += self._take((1 if version >= (1, 15) else _INT_BYTES) + 7 * _INT_BYTES)  # compression and time
        database = self._text()
        server = self._text()
        client = self._text()
        entries: list[TocEntry] = []
        for _ in range(self._integer()):
            entries.append(self._entry(version, offset_bytes, entries[-1].section if entries else PRE_DATA))

        entries = list(self._name_granted_large_objects(entries))
        setup = tuple(entry for entry in entries if entry.kind in _SETUP_KINDS)
        return Toc(
            header=header + b"".join(map(_string, (database, server, client))),
            client_version=client.decode(errors="replace").partition(" ")[0],
            codec=_find_codec(setup),
            setup=setup,
            entries=tuple(entry for entry in entries if entry.kind not in _SETUP_KINDS),
        )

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
            self._overhead += len(oids) * entry.definition.count(b"LARGE OBJECT")
            self._require_memory_for(0)
            yield _with_large_objects(entry, oids)

    def _require_memory_for(self, size: int) -> None:
        if self.offset + self._overhead + size > _MAX_TOC_BYTES:
            raise UnsupportedDump(f"the table of contents needs more than {_MAX_TOC_BYTES} bytes of memory")

    def _entry(self, version: tuple[int, ...], offset_bytes: int | None, current_section: int) -> TocEntry:
        return TocEntry(
            id=self._integer(),
            has_data=self._integer(),
            catalog=self._text(),
            oid=self._text(),
            tag=self._text(),
            kind=self._text().decode(errors="replace"),
            section=current_section if (section := self._integer()) == _NO_SECTION else section,
            definition=self._text(),
            drop=self._text(),
            copy=self._text(),
            schema=self._string(),
            tablespace=self._string(),
            storage=_string(self._string()) + self._take(_INT_BYTES if version >= (1, 16) else 0),
            owner=self._string(),
            # The first string is the obsolete "with OIDs".
            dependencies=tuple(
                int(text) for text in iter(self._string, None) if text.isdigit() and len(text) <= _MAX_ID_DIGITS
            ),
            location=_string(self._string()) if offset_bytes is None else self._take(1 + offset_bytes),
        )

    def count_rows(self, totals: Mapping[int, RowTotals]) -> set[int]:
        """Read the data after the TOC into the totals, by entry id. Return the ids that have data."""
        entry_ids = set()
        while self._position < len(self._buffer) or self._next_block():
            kind = self._take(1)[0]
            number = self._integer()
            entry_ids.add(number)
            if kind == _LARGE_OBJECTS_BLOCK:
                while self._integer():
                    self._skip_chunks()
            elif number in totals:
                add_rows(self._row_chunks(totals[number]), totals[number])
            else:
                self._skip_chunks()
        return entry_ids

    def table_data(self, entry_ids: Collection[int]) -> Iterator[tuple[int, bytes]]:
        """Read the data after the TOC, and yield the blocks of these tables, each with its entry id."""
        while self._position < len(self._buffer) or self._next_block():
            kind = self._take(1)[0]
            number = self._integer()
            if kind == _LARGE_OBJECTS_BLOCK:
                while self._integer():
                    self._skip_chunks()
            elif number in entry_ids:
                for block in self._chunks():
                    yield number, block
            else:
                self._skip_chunks()

    def _chunks(self) -> Iterator[bytes]:
        while size := self._integer():
            yield from self._pieces(size)

    def _skip_chunks(self) -> None:
        for _ in self._chunks():
            pass

    def _row_chunks(self, totals: RowTotals) -> Iterator[bytes]:
        """Yield a table's data, except for runs of short rows, which are added to the totals directly."""
        while size := self._integer():
            if size > _SHORT_ROW_BYTES:
                yield from self._pieces(size)
                continue
            chunk = self._take(size)
            yield chunk
            if chunk.find(b"\n") == size - 1 > 0:  # a row ends here, and the end marker is still to come
                self._add_runs(totals)

    def _add_runs(self, totals: RowTotals) -> None:
        end = self._position
        count = 0
        for rows, pattern in _RUNS.items():
            while run := pattern.match(self._buffer, end):
                end = run.end()
                count = count + rows
        if totals.checksum is None:
            totals.rows += count
        else:
            totals.add(_ROW.findall(self._buffer, self._position, end))
        self._position = end

    def _next_block(self) -> bool:
        self._buffer = next(self._blocks, b"")
        self._position = 0
        self._received += len(self._buffer)
        return bool(self._buffer)

    def _pieces(self, size: int) -> Iterator[bytes]:
        while size > 0:
            if self._position == len(self._buffer) and not self._next_block():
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

    def _integer(self) -> int:
        encoded = self._take(_INT_BYTES)
        value = int.from_bytes(encoded[1:], "little")
        return -value if encoded[0] else value

    def _string(self) -> bytes | None:
        size = self._integer()
        self._overhead += _STRING_OVERHEAD_BYTES
        self._require_memory_for(max(size, 0))
        return None if size < 0 else self._take(size)

    def _text(self) -> bytes:
        return self._string() or b""


def add_rows(blocks: Iterable[bytes], totals: RowTotals) -> None:
    """Add one table's data as pg_dump writes it, with its end marker, to the totals.

    Raises:
        InvalidDump: the end marker is missing.
    """
    end = b""
    for block in blocks:
        totals.feed(block)
        end = end[-len(_END_OF_ROWS) :] + block[-len(_END_OF_ROWS) :]
    if not end.endswith(_END_OF_ROWS):
        raise InvalidDump("the rows of a table are truncated")
    totals.add(_END_OF_ROWS.splitlines(keepends=True), sign=-1)
