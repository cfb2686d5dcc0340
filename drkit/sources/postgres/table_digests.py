"""Per-table digests of a data script, for comparing a dump with the database that was restored from it.

A *data script* is a dump as plain SQL, with a COPY statement and the rows for each table. ``drkit verify --deep``
compares two: that of ``pg_restore --data-only`` on the archive, and that of ``pg_dump --data-only`` on the disposable
PostgreSQL server into which it has restored the archive.

Digests do not depend on the order of rows or columns, or on the partition that holds a row. Sequences are left to
the fingerprint, which allows them to be ahead: refreshing a materialized view may advance one.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from drkit.cluster.sql.session import RowTotals, order_by_name, split_identifiers
from drkit.sources.postgres.details import TableFingerprint

_COPY = re.compile(rb'^COPY (?P<table>(?:"[^"]*"|[^" ])+) +(?:\((?P<columns>.*)\) )?FROM stdin;$', re.DOTALL)
"""A statement such as ``COPY public.orders (id, total) FROM stdin;``. The rows follow, up to ``_END_OF_ROWS``."""
_END_OF_ROWS = b"\\.\n"
_LARGE_OBJECT_CALL = re.compile(rb"^SELECT pg_catalog\.(?:lo_open|lowrite|lo_create|lo_close)\(")
_STATEMENTS_WITH_NAMES = (b"COPY ", b"SELECT pg_catalog.setval(")


@dataclass(frozen=True)
class TableDigest:
    """The line count and checksum of one table's data."""

    lines: int
    checksum: str


class _Remainder(NamedTuple):
    """What remains of the input after one step of the parser."""

    data: bytes
    needs_more: bool
    """Whether the parser must wait for the next block, because the data has no complete line."""


class ScriptDigester:
    """Digests a streamed script. Memory use is bounded by one block plus the longest statement.

    Args:
        tables: the tables of the dump's fingerprint. Their ``unchecked`` columns are left out of the digests,
            because a correct restore can change their text.
    """

    def __init__(self, tables: Mapping[str, TableFingerprint] | None = None) -> None:
        # A script may load the rows of a partition through a table above it.
        self._unchecked_columns: dict[tuple[str, ...], tuple[str, ...]] = {}
        for table_name, table in (tables or {}).items():
            if table.unchecked:
                for name in (table_name, *table.partition_of):
                    self._unchecked_columns[split_identifiers(name)] = table.unchecked

        self._tables: dict[str, RowTotals] = {}
        self._large_objects = hashlib.sha256()
        self._large_object_lines = 0

        self._partial_line = b""
        self._partial_statement = b""
        self._current_table: str | None = None
        """The table whose rows are being read. None between tables."""

    def feed(self, block: bytes) -> None:
        """Add the next part of the script, which may end anywhere."""
        data = self._partial_line + block
        needs_more = False

        while data and not needs_more:
            if self._current_table is None:
                data, needs_more = self._consume_line(data)
            else:
                data, needs_more = self._consume_rows(self._tables[self._current_table], data)

        self._partial_line = data

    def result(self) -> dict[str, TableDigest]:
        """Return the digests of all tables and of the large objects.

        Raises:
            ValueError: the script ended inside a table's data.
        """
        if self._current_table is not None:
            raise ValueError(f"the data of {self._current_table} is truncated")

        digests = {name: TableDigest(totals.rows, str(totals.checksum)) for name, totals in self._tables.items()}
        digests["(large objects)"] = TableDigest(self._large_object_lines, self._large_objects.hexdigest())
        return digests

    def _consume_rows(self, totals: RowTotals, data: bytes) -> _Remainder:
        """Add the complete rows before the end marker. The data starts at the beginning of a line."""
        # The marker counts only at the start of a line. The added newline finds it in the first line too, and makes
        # the result the marker's position in ``data``.
        marker_start = (b"\n" + data).find(b"\n" + _END_OF_ROWS)
        if marker_start >= 0:
            totals.feed(data[:marker_start])
            self._current_table = None
            return _Remainder(data[marker_start + len(_END_OF_ROWS) :], needs_more=False)

        last_row_end = data.rfind(b"\n") + 1
        totals.feed(data[:last_row_end])
        return _Remainder(data[last_row_end:], needs_more=True)

    def _consume_line(self, data: bytes) -> _Remainder:
        """Read one line of SQL, and handle the statement that it completes."""
        line, newline, rest = data.partition(b"\n")
        if not newline:
            return _Remainder(data, needs_more=True)

        # Quoted names may contain newlines, so these statements continue until their quotes close.
        statement = self._partial_statement + line
        ends_inside_name = statement.startswith(_STATEMENTS_WITH_NAMES) and statement.count(b'"') % 2 == 1
        if ends_inside_name:
            self._partial_statement = statement + newline
        else:
            self._partial_statement = b""
            self._handle_statement(statement)

        return _Remainder(rest, needs_more=False)

    def _handle_statement(self, statement: bytes) -> None:
        if parts := _COPY.match(statement):
            table = parts["table"].decode(errors="backslashreplace")
            columns = (parts["columns"] or b"").decode(errors="backslashreplace")
            self._start_table(table, split_identifiers(columns))
        elif _LARGE_OBJECT_CALL.match(statement):
            self._large_objects.update(statement + b"\n")
            self._large_object_lines += 1

    def _start_table(self, table: str, columns: tuple[str, ...]) -> None:
        self._current_table = table
        unchecked = self._unchecked_columns.get(split_identifiers(table), ())

        # A partitioned table has one COPY for each partition, and all add to the same totals.
        totals = self._tables.setdefault(table, RowTotals(checksum=0))
        totals.order = order_by_name(columns, unchecked)


def diff_digests(archive: dict[str, TableDigest], server: dict[str, TableDigest]) -> list[str]:
    """Describe each mismatch between the archive and the restored database."""
    problems = []
    for name in sorted(archive.keys() | server.keys()):
        if name not in server:
            problems.append(f"{name} is in the archive and not in the restored database")
        elif name not in archive:
            if server[name].lines:  # the dump of a standby has no data for unlogged tables
                problems.append(f"{name} is in the restored database and not in the archive")
        elif archive[name] != server[name]:
            problems.append(
                f"{name}: the restored contents differ ({archive[name].lines} lines, {server[name].lines} restored)"
            )

    return problems
