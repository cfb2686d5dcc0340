"""Per-table digests of a data script, for comparing a dump with its restored copy.

The scripts come from ``pg_restore --data-only`` on the archive and ``pg_dump --data-only`` on the scratch server.
Digests do not depend on the order of rows or columns, or on the partition that holds a row. Sequences are left to
the fingerprint, which allows them to be ahead: refreshing a materialized view may advance one.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass

from drkit.cluster.sql.session import RowTotals, order_by_name, split_identifiers
from drkit.sources.postgres.details import TableFingerprint

_COPY = re.compile(rb'^COPY ((?:"[^"]*"|[^" ])+) +(?:\((.*)\) )?FROM stdin;$', re.DOTALL)
_END = b"\\.\n"
_LARGE_OBJECTS = re.compile(rb"^SELECT pg_catalog\.(lo_open|lowrite|lo_create|lo_close)\(")


@dataclass(frozen=True)
class TableDigest:
    """The line count and checksum of one table's data."""

    lines: int
    checksum: str


class ScriptDigester:
    """Digests a streamed script. Memory use is bounded by one block plus the longest statement.

    Args:
        tables: the tables of the dump's fingerprint, which names the columns to leave out.
    """

    def __init__(self, tables: Mapping[str, TableFingerprint] | None = None) -> None:
        self._unchecked = {
            split_identifiers(name): table.unchecked
            for own_name, table in (tables or {}).items()
            if table.unchecked
            for name in (own_name, *table.partition_of)
        }
        self._tables: dict[str, RowTotals] = {}
        self._large_objects = hashlib.sha256()
        self._large_object_lines = 0
        self._pending = b""
        self._table: str | None = None
        self._statement = b""

    def feed(self, block: bytes) -> None:
        data = self._pending + block
        while data:
            data, more = (
                self._consume_rows(self._table, data) if self._table is not None else self._consume_statement(data)
            )
            if not more:
                break
        self._pending = data

    def result(self) -> dict[str, TableDigest]:
        """Return the digests of all tables and of the large objects.

        Raises:
            ValueError: the script ended inside a table's data.
        """
        if self._table is not None:
            raise ValueError(f"the data of {self._table} is truncated")
        digests = {name: TableDigest(totals.rows, str(totals.checksum)) for name, totals in self._tables.items()}
        digests["(large objects)"] = TableDigest(self._large_object_lines, self._large_objects.hexdigest())
        return digests

    def _consume_rows(self, table: str, data: bytes) -> tuple[bytes, bool]:
        """Add the complete rows before the end marker. The data starts at the beginning of a line."""
        end = (b"\n" + data).find(b"\n" + _END)
        if end >= 0:
            self._tables[table].feed(data[:end])
            self._table = None
            return data[end + len(_END) :], True
        end = data.rfind(b"\n") + 1
        self._tables[table].feed(data[:end])
        return data[end:], False

    def _consume_statement(self, data: bytes) -> tuple[bytes, bool]:
        end = data.find(b"\n")
        if end < 0:
            return data, False
        line = data[: end + 1]
        rest = data[end + 1 :]
        # Quoted names may contain newlines, so these statements continue until their quotes close.
        self._statement += line
        if self._statement.startswith((b"COPY ", b"SELECT pg_catalog.setval(")) and self._statement.count(b'"') % 2:
            return rest, True
        statement = self._statement.rstrip(b"\n")
        self._statement = b""
        self._handle_statement(statement)
        return rest, True

    def _handle_statement(self, statement: bytes) -> None:
        copy = _COPY.match(statement)
        if copy:
            self._table = copy[1].decode(errors="backslashreplace")
            totals = self._tables.setdefault(self._table, RowTotals(checksum=0))
            columns = split_identifiers((copy[2] or b"").decode(errors="backslashreplace"))
            totals.order = order_by_name(columns, self._unchecked.get(split_identifiers(self._table), ()))
        elif _LARGE_OBJECTS.match(statement):
            self._large_objects.update(statement + b"\n")
            self._large_object_lines += 1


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
