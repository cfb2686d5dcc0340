"""SQL sessions: the protocols, quoting, and an implementation over psql."""

from __future__ import annotations

import hashlib
import json
import math
import os
import re
import secrets
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from drkit.cluster.kube.api import PodProcess
from drkit.cluster.sql.redaction import public_messages, public_reason
from drkit.common import watchdog
from drkit.common.errors import SourceFailed

Row = tuple[Any, ...]

LOCK_NOT_AVAILABLE = "55P03"
UNDEFINED_TABLE = "42P01"
UNDEFINED_SCHEMA = "3F000"
SERIALIZATION_FAILURE = "40001"
DEADLOCK = "40P01"
OBJECT_IN_USE = "55006"
DUPLICATE_DATABASE = "42P04"
INSUFFICIENT_PRIVILEGE = "42501"
WRONG_OBJECT_TYPE = "42809"
INVALID_PARAMETER_VALUE = "22023"
UNTRANSLATABLE_CHARACTER = "22P05"
"""https://www.postgresql.org/docs/17/errcodes-appendix.html"""

PSQL_ARGUMENTS = ("--no-psqlrc", "--quiet", "--no-align", "--tuples-only", "--no-password")
_BLOCK = 64 * 1024
_MAX_ROW_BYTES = 2**30
"""PostgreSQL cannot send a longer row."""
MAX_OUTPUT_BYTES = 128 * 1024 * 1024
"""Limits a result in memory, because a namespace's administrator controls the programs in its pods."""
_CONNECTION_FAILURES = "08"
_SERVER_FAILURES = ("25006", "40", "53", LOCK_NOT_AVAILABLE, "57", "58000", "58030", "XX001", "XX002")
"""Demotion, deadlocks, resources, locks, shutdowns, I/O and corruption. XX000 often means bad input."""
# Client errors, in the C locale, that indicate a server shutdown, restart or failover.
_SERVER_LOST = re.compile(
    r"terminating connection|server closed the connection|connection to server was lost|the connection was lost"
    r"|is shutting down|is starting up|in recovery mode|conflict with recovery|invalid snapshot identifier"
    r"|in a read-only transaction"  # the server was demoted, or its role is undecided
    r"|connection to server on socket \S+ failed: (No such file or directory|Connection refused)"
)
_QUOTED = re.compile(r"""\b[Ee]'(?>[^'\\]|\\.|'')*+'|(?<!\b[Ee])'[^']*'|"[^"]*+["]""", re.DOTALL)
_PSQL_HAZARD = re.compile(r"""[\\'"$;]|--|/\*|:(LAST_ERROR|DBNAME)""")
"""Outside quotes, these could make psql run a meta-command or wait for more input. pg_dump never prints them."""
_IDENTIFIER = re.compile(r'"((?:[^"]|"")*)"|([^\s.,"]+)')
_QUERY_KEYWORDS = ("select", "with", "values", "table")


class StatementFailed(Exception):
    """The server rejected a statement, or the connection was lost. The message keeps no values.

    Args:
        sqlstate: empty if the server reported no error.
        lost: whether the connection or the host failed, which may be transient.
    """

    def __init__(self, message: str, sqlstate: str = "", *, lost: bool = False) -> None:
        super().__init__(public_reason(message, sqlstate) if sqlstate else public_messages(message))
        self.sqlstate = sqlstate
        self.lost = lost

    @property
    def reason(self) -> str:
        """The first line of the message."""
        return str(self).partition("\n")[0]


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
class RowTotals:
    """The number and the checksum of rows in COPY's text format."""

    rows: int = 0
    checksum: int | None = None
    """The sum of the first 64 bits of each row's MD5, because rows have no order. ``None`` disables it."""
    order: Sequence[int | None] = ()
    """The positions of the columns in the order in which they are hashed, if that is not their own. None skips one."""
    _partial_row: bytearray = field(default_factory=bytearray)

    def add(self, lines: Sequence[bytes | memoryview], *, sign: int = 1) -> None:
        """Add rows, each with its newline. A negative sign takes them out again."""
        self.rows += sign * len(lines)
        if self.checksum is not None:
            hashed = map(self._reorder, lines) if self.order else lines
            self.checksum += sign * sum(
                int.from_bytes(hashlib.md5(line, usedforsecurity=False).digest()[:8]) for line in hashed
            )

    def feed(self, block: bytes) -> None:
        """Add data that may start and end inside a row."""
        if self.checksum is None:
            self.rows += len(block) - len(block.replace(b"\n", b""))  # several times faster than count()
            return
        self._partial_row += block
        if b"\n" in block:
            *lines, rest = bytes(self._partial_row).split(b"\n")
            self._partial_row = bytearray(rest)
            self.add([line + b"\n" for line in lines])

    def _reorder(self, line: bytes | memoryview) -> bytes | memoryview:
        values = bytes(line[:-1]).split(b"\t")
        if len(values) != len(self.order):
            return line
        return b"\t".join([values[position] for position in self.order if position is not None]) + b"\n"


def order_by_name(columns: Sequence[str], unchecked: Collection[str] = ()) -> Sequence[int | None]:
    """Return the ``RowTotals.order`` that makes a checksum independent of the order of the columns."""
    order = sorted(range(len(columns)), key=columns.__getitem__)
    if unchecked:
        return [None if columns[position] in unchecked else position for position in order]
    return [] if order == sorted(order) else order


@dataclass(kw_only=True)
class TableScan(RowTotals):
    """One COPY statement, and the totals of the rows that it has returned."""

    statement: str


class ManagedSession(SqlSession, Protocol):
    """A session that drkit opens and closes. Failures raise ``StatementFailed``."""

    def scan(self, scan: TableScan) -> None:
        """Run a COPY TO statement and record its totals."""
        ...

    def cancel(self) -> None:
        """Cancel the running statement. Thread-safe."""
        ...

    def close(self) -> None: ...


def indicates_server_loss(message: str) -> bool:
    """Return whether an error message indicates a server shutdown, restart or failover."""
    return _SERVER_LOST.search(message) is not None


def indicates_closed_port(message: str) -> bool:
    """Return whether an error message says that nothing listens: the server is down, or its address is wrong."""
    return "Connection refused" in message


def try_statement(session: SqlSession, statement: str) -> str:
    """Run one statement, which may come from a dump, and return the reason if PostgreSQL refuses it.

    Raises:
        StatementFailed: the server or the connection failed.
    """
    statement = statement.removesuffix(";")
    unquoted = _QUOTED.sub(" ", statement)
    if _PSQL_HAZARD.search(unquoted) or unquoted.count("(") != unquoted.count(")"):
        return "not a single SQL statement"
    try:
        session.execute(statement)
    except StatementFailed as error:
        if (
            not error.sqlstate
            or error.sqlstate.startswith(_SERVER_FAILURES)
            or error.reason.startswith("tuple concurrently")
        ):
            raise

        # A foreign table reports the connection to its own server with the same codes.
        if error.sqlstate.startswith(_CONNECTION_FAILURES) and not is_usable(session):
            raise

        return error.reason or error.sqlstate
    return ""


def is_usable(session: SqlSession) -> bool:
    """Return whether the session is still connected, and not in a failed transaction."""
    try:
        session.execute("select 1")
    except StatementFailed:
        return False

    return True


def split_identifiers(text: str) -> tuple[str, ...]:
    """Return the unquoted parts of a qualified name, or of a list of names."""
    return tuple(quoted.replace('""', '"') or plain.lower() for quoted, plain in _IDENTIFIER.findall(text))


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
        cleanup: terminates psql and releases its resources.
    """

    def __init__(self, running: PodProcess, cleanup: Callable[[], None]) -> None:
        self._running = running
        self._cleanup = cleanup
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

    def scan(self, scan: TableScan) -> None:
        marker = f"drkit-{secrets.token_hex(16)}"
        end = marker.encode()
        self._bytes_left = math.inf  # tables have any size, and their rows are not buffered
        self._send(psql_script(scan.statement, marker))
        while not (line := self._read_raw_line()).startswith(end):
            scan.add([line + b"\n"])
        self._check_status(line.decode(), marker)

    def _send(self, text: str) -> None:
        try:
            self._running.write(text.encode())
        except SourceFailed as error:
            raise self._exit_error() from error

    def _check_status(self, status: str, marker: str) -> None:
        _, failed, *state = status.split()  # no SQLSTATE if the connection was lost
        message = list(iter(self._read_line, marker))
        watchdog.note_progress()
        if failed != "false":
            raise StatementFailed("\n".join(message), "".join(state), lost=not state)

    def cancel(self) -> None:
        """Terminate psql, which cancels the running statement."""
        self._running.abort()

    def close(self) -> None:
        self._cleanup()

    def _read_line(self) -> str:
        return self._read_raw_line().decode(errors="replace")

    def _read_raw_line(self) -> bytes:
        length = 0
        while not self._lines:
            block = os.read(self._running.fileno(), _BLOCK)
            if not block:
                raise self._exit_error()
            self._bytes_left -= len(block)
            watchdog.note_progress(len(block))
            if self._bytes_left < 0:
                raise StatementFailed(f"psql returned more than {MAX_OUTPUT_BYTES} bytes for one statement")
            self._rest.append(block)
            length += len(block)
            if length > _MAX_ROW_BYTES:
                raise StatementFailed(f"psql returned more than {_MAX_ROW_BYTES} bytes in one row")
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
