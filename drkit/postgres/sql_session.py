"""SQL sessions: the protocols, quoting, and an implementation over psql."""

from __future__ import annotations

import hashlib
import json
import math
import os
import secrets
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from drkit.common.errors import SourceFailed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from drkit.cluster.kube.api import PodProcess


Row = tuple[Any, ...]

LOCK_NOT_AVAILABLE = "55P03"
UNDEFINED_TABLE = "42P01"
OBJECT_IN_USE = "55006"
DUPLICATE_DATABASE = "42P04"
DUPLICATE_OBJECT = "42710"
WRONG_OBJECT_TYPE = "42809"
INVALID_PARAMETER_VALUE = "22023"
UNTRANSLATABLE_CHARACTER = "22P05"
"""https://www.postgresql.org/docs/17/errcodes-appendix.html"""

PSQL_ARGUMENTS = ("--no-psqlrc", "--quiet", "--no-align", "--tuples-only", "--no-password")
_BLOCK = 64 * 1024
MAX_OUTPUT_BYTES = 128 * 1024 * 1024
"""Limits a result in memory, because a namespace's administrator controls the programs in its pods."""
_QUERY_KEYWORDS = ("select", "with", "values", "table")


class StatementFailed(Exception):
    """The server rejected a statement, or the connection was lost.

    Args:
        sqlstate: empty if the server reported no error.
        lost: whether the connection or the host failed, which may be transient.
    """

    def __init__(self, message: str, sqlstate: str = "", *, lost: bool = False) -> None:
        super().__init__(message)
        self.sqlstate = sqlstate
        self.lost = lost


class QueryResult(Protocol):
    """The rows that a statement returned."""

    def fetchone(self) -> Row | None: ...

    def fetchall(self) -> Sequence[Row]: ...

    def __iter__(self) -> Iterator[Row]: ...


class SqlSession(Protocol):
    """A connection that runs one statement at a time. A psycopg connection satisfies this protocol."""

    def execute(self, query: str, /) -> QueryResult:
        """Run a statement. Numbers, strings, booleans, nulls, arrays and JSON become Python values."""
        ...


@dataclass(kw_only=True)
class TableScan:
    """One COPY statement, and the totals of the rows that it has returned."""

    statement: str
    rows: int = 0
    checksum: int | None = None
    """The sum of the first 64 bits of each row's MD5, because rows have no order. ``None`` disables it."""

    def add(self, lines: Sequence[bytes | memoryview]) -> None:
        """Add rows in COPY's text format, each with its newline."""
        self.rows += len(lines)
        if self.checksum is not None:
            self.checksum += sum(
                int.from_bytes(hashlib.md5(line, usedforsecurity=False).digest()[:8]) for line in lines
            )


class ManagedSession(SqlSession, Protocol):
    """A session that drkit opens and closes. Failures raise ``StatementFailed``."""

    def scan(self, scans: Sequence[TableScan]) -> None:
        """Run COPY TO statements and record their totals."""
        ...

    def cancel(self) -> None:
        """Cancel the running statement. Thread-safe."""
        ...

    def close(self) -> None: ...


def quote_identifier(name: str) -> str:
    """Quote an SQL identifier (https://www.postgresql.org/docs/17/sql-syntax-lexical.html).

    Raises:
        ValueError: the name contains a NUL.
    """
    return '"' + _reject_nul(name).replace('"', '""') + '"'


def quote_literal(value: str | int) -> str:
    """Return an SQL literal that is independent of ``standard_conforming_strings``.

    Raises:
        ValueError: the string contains a NUL.
    """
    if isinstance(value, int):
        return str(value)
    quoted = "'" + _reject_nul(value).replace("'", "''") + "'"
    return " E" + quoted.replace("\\", "\\\\") if "\\" in quoted else quoted


def _reject_nul(text: str) -> str:
    if "\0" in text:
        raise ValueError("PostgreSQL names and strings cannot contain a NUL")
    return text


class BufferedRows:
    """The rows of one statement, in memory."""

    def __init__(self, rows: Sequence[Row]) -> None:
        self._rows = deque(rows)

    def fetchone(self) -> Row | None:
        return self._rows.popleft() if self._rows else None

    def fetchall(self) -> list[Row]:
        return list(self)

    def __iter__(self) -> Iterator[Row]:
        while self._rows:
            yield self._rows.popleft()


class _Pairs(list[tuple[str, Any]]):
    """A JSON object as a list of pairs, because a row may have duplicate column names."""


def psql_script(query: str, marker: str) -> str:
    """Return psql input that prints the query's rows as JSON, then its status between two markers."""
    if query.split(maxsplit=1)[0].lower() in _QUERY_KEYWORDS:
        query = f"select pg_catalog.row_to_json(drkit_row) from ({query}\n) as drkit_row"  # noqa: S608 - the query is trusted
    trailer = f"\\echo {marker} :ERROR :SQLSTATE\n\\echo :LAST_ERROR_MESSAGE\n\\echo {marker}\n"
    return f"{query}\n;\n{trailer}"


def parse_row(line: str) -> Row:
    """Parse one line of ``row_to_json`` output."""
    return tuple(_convert_value(value) for _, value in json.loads(line, object_pairs_hook=_Pairs))


def _convert_value(value: Any) -> Any:
    if isinstance(value, _Pairs):
        return {name: _convert_value(item) for name, item in value}
    return [_convert_value(item) for item in value] if isinstance(value, list) else value


class PsqlSession:
    """A ``ManagedSession`` over psql, for servers that are reachable only inside their pod.

    psql prints rows as JSON, which keeps values typed and unambiguous. A random marker and the status follow each
    statement.

    Args:
        running: a psql started with ``PSQL_ARGUMENTS``.
        abort: drops the connection, from any thread.
        cleanup: terminates psql and releases its resources.
    """

    def __init__(self, running: PodProcess, abort: Callable[[], None], cleanup: Callable[[], None]) -> None:
        self._running, self._abort, self._cleanup = running, abort, cleanup
        self._lines: deque[bytes] = deque()
        self._rest: list[bytes] = []
        self._bytes_left = math.inf

    def execute(self, query: str, /) -> BufferedRows:
        marker = f"drkit-{secrets.token_hex(16)}"
        self._bytes_left = MAX_OUTPUT_BYTES
        self._send(psql_script(query, marker))
        rows = []
        while not (line := self._read_line()).startswith(marker):
            rows.append(parse_row(line))
        self._check_status(line, marker)
        return BufferedRows(rows)

    def scan(self, scans: Sequence[TableScan]) -> None:
        """Run COPY TO statements in one round trip and record their totals.

        Raises:
            StatementFailed: the server refused one, or psql has ended. The session is unusable afterwards.
        """
        marker = f"drkit-{secrets.token_hex(16)}"
        cleanup = marker.encode()
        self._send("".join(psql_script(scan.statement, marker) + "\\echo :ROW_COUNT\n" for scan in scans))
        for scan in scans:
            # Rows are printed only for a checksum. Tables have any size, and their rows are not kept.
            self._bytes_left = MAX_OUTPUT_BYTES if scan.checksum is None else math.inf
            while not (line := self._read_raw_line()).startswith(cleanup):
                scan.add([line + b"\n"])
            self._check_status(line.decode(), marker)
            # psql reports a count only for rows that it did not print.
            reported = int(self._read_line())
            scan.rows = scan.rows or reported

    def _send(self, text: str) -> None:
        try:
            self._running.write(text.encode())
        except SourceFailed as error:
            raise self._exit_error() from error

    def _check_status(self, status: str, marker: str) -> None:
        _, failed, state = status.split()
        message = list(iter(self._read_line, marker))
        if failed != "false":
            raise StatementFailed("\n".join(message), state)

    def cancel(self) -> None:
        """Terminate psql, which cancels the running statement."""
        self._abort()

    def close(self) -> None:
        self._cleanup()

    def _read_line(self) -> str:
        return self._read_raw_line().decode(errors="replace")

    def _read_raw_line(self) -> bytes:
        while not self._lines:
            block = os.read(self._running.fileno(), _BLOCK)
            if not block:
                raise self._exit_error()
            self._bytes_left -= len(block)
            if self._bytes_left < 0:
                raise StatementFailed(f"psql returned more than {MAX_OUTPUT_BYTES} bytes for one statement")
            self._rest.append(block)
            if b"\n" in block:
                *lines, rest = b"".join(self._rest).split(b"\n")
                self._lines.extend(lines)
                self._rest = [rest]
        return self._lines.popleft()

    def _exit_error(self) -> StatementFailed:
        try:
            self._running.finish()
        except SourceFailed as error:
            return StatementFailed(error.message, lost=error.transient)
        # psql exits cleanly only at EOF, but the API server also reports success when the node loses power.
        return StatementFailed("psql exited before returning a result", lost=True)
