"""SQL sessions: the protocols, quoting, and an implementation over psql.

The protocols let the same code query a database over the network with psycopg, or inside its pod with psql.
``RowTotals`` counts and hashes the rows of a table, so that a restored table can be compared with its backup.
"""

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

from drkit.cluster.kube.api import CONNECTION_LOST, PodProcess
from drkit.cluster.sql.redaction import public_messages, public_reason
from drkit.common import stall_timer
from drkit.common.errors import SourceFailed

Row = tuple[Any, ...]

# Values of SQLSTATE. Source: https://www.postgresql.org/docs/17/errcodes-appendix.html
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

# Prefixes of SQLSTATE that blame the connection or the PostgreSQL server, and not the statement.
# XX000, the internal error, is not among them, because it often means bad input.
_CONNECTION_FAILURES = "08"
_SERVER_FAILURES = (
    "25006",  # read-only transaction, as after a demotion
    "40",  # transaction rollback, as after a deadlock
    "53",  # insufficient resources
    LOCK_NOT_AVAILABLE,
    "57",  # operator intervention, such as a shutdown
    "58000",  # system error
    "58030",  # I/O error
    "XX001",  # data corrupted
    "XX002",  # index corrupted
)

PSQL_ARGUMENTS = ("--no-psqlrc", "--quiet", "--no-align", "--tuples-only", "--no-password")
_BLOCK = 64 * 1024
_MAX_ROW_BYTES = 2**30
"""PostgreSQL cannot send a longer row."""
MAX_OUTPUT_BYTES = 128 * 1024 * 1024
"""Limits a result in memory, because a namespace's administrator controls the programs in its pods."""

# Client errors, in the C locale, that indicate a shutdown, restart or failover of the PostgreSQL server.
_SERVER_LOST = re.compile(
    r"terminating connection|server closed the connection|connection to server was lost"
    r"|is shutting down|is starting up|in recovery mode|conflict with recovery|invalid snapshot identifier"
    r"|in a read-only transaction"  # the server was demoted, or its role is undecided
    r"|connection to server on socket \S+ failed: (No such file or directory|Connection refused)"
)
_QUOTED = re.compile(
    r"""
      \b[Ee]' (?> [^'\\] | \\. | '' )*+ '   # an escape string
    | (?<!\b[Ee]) '[^']*'                   # a plain string; with a doubled quote, it matches as two strings
    | "[^"]*+"                              # an identifier
    """,
    re.VERBOSE | re.DOTALL,
)
_PSQL_HAZARD = re.compile(r"""[\\'"$;]|--|/\*|:(LAST_ERROR|DBNAME)""")
"""Outside quotes, these could make psql run a meta-command or wait for more input. pg_dump never prints them."""
_IDENTIFIER = re.compile(r'"(?P<quoted>(?:[^"]|"")*)"|(?P<plain>[^\s.,"]+)')
_QUERY_KEYWORDS = ("select", "with", "values", "table")
"""The first words of the statements whose rows a ``PsqlSession`` returns."""


class StatementFailed(Exception):
    """The PostgreSQL server rejected a statement, or the connection was lost. The message hides the user's data.

    This is not a ``DrkitError``, so ``except SourceFailed`` does not catch it.

    Args:
        sqlstate: empty if the PostgreSQL server reported no error.
        lost: whether the connection or the machine failed, which may be transient.
    """

    def __init__(self, message: str, sqlstate: str = "", *, lost: bool = False) -> None:
        super().__init__(public_reason(message, sqlstate) if sqlstate else public_messages(message))
        self.sqlstate = sqlstate
        self.lost = lost

    @property
    def reason(self) -> str:
        """The first line of the message."""
        first_line, _, _ = str(self).partition("\n")
        return first_line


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
    """The number and the checksum of rows in COPY's text format: a line for each row, with tabs between the values."""

    rows: int = 0
    checksum: int | None = None
    """The sum of the first 64 bits of each row's MD5, which does not depend on the order of the rows.

    Start it at 0 to compute it. With None, rows are only counted.
    """
    order: Sequence[int | None] = ()
    """The positions of the columns in the order in which they are hashed. If it is empty, rows are hashed as they are.

    It has one entry for each column, and None leaves a column out: ``[2, None, 0]`` hashes ``a b c`` as ``c a``.
    """
    _partial_row: bytearray = field(default_factory=bytearray)

    def add(self, lines: Sequence[bytes | memoryview], *, sign: int = 1) -> None:
        """Add rows, each with its newline. ``sign=-1`` takes them out again."""
        self.rows += sign * len(lines)
        if self.checksum is None:
            return

        ordered_lines = map(self._reorder, lines) if self.order else lines
        hashes = (int.from_bytes(hashlib.md5(line, usedforsecurity=False).digest()[:8]) for line in ordered_lines)
        self.checksum += sign * sum(hashes)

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
    """Return the ``RowTotals.order`` that makes a checksum independent of the order of the columns.

    Args:
        unchecked: the names of the columns to leave out of the checksum.
    """
    order = sorted(range(len(columns)), key=lambda position: columns[position])
    if unchecked:
        return [None if columns[position] in unchecked else position for position in order]

    is_sorted_already = order == sorted(order)
    return [] if is_sorted_already else order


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
    """Return whether an error message indicates a shutdown, restart or failover of the PostgreSQL server."""
    return CONNECTION_LOST in message or _SERVER_LOST.search(message) is not None


def indicates_closed_port(message: str) -> bool:
    """Return whether an error message says that nothing listens: PostgreSQL is down, or its address is wrong."""
    return "Connection refused" in message


def try_statement(session: SqlSession, statement: str) -> str:
    """Run one statement, which may come from a dump. Return why it was refused, or an empty string if it succeeded.

    Raises:
        StatementFailed: the PostgreSQL server or the connection failed, so the statement itself may be valid.
    """
    statement = statement.removesuffix(";")
    if not _is_single_statement(statement):
        return "not a single SQL statement"

    try:
        session.execute(statement)
    except StatementFailed as error:
        if _is_server_failure(session, error):
            raise
        return error.reason or error.sqlstate

    return ""


def _is_single_statement(text: str) -> bool:
    """Return whether psql would send the text to PostgreSQL as one complete statement, and do nothing else."""
    unquoted = _QUOTED.sub(" ", text)
    has_balanced_parentheses = unquoted.count("(") == unquoted.count(")")
    return has_balanced_parentheses and not _PSQL_HAZARD.search(unquoted)


def _is_server_failure(session: SqlSession, error: StatementFailed) -> bool:
    """Return whether an error is due to the PostgreSQL server or the connection, and not to the statement."""
    if not error.sqlstate or error.sqlstate.startswith(_SERVER_FAILURES):
        return True

    # Another session has changed the same row of a catalog.
    if error.reason.startswith("tuple concurrently"):
        return True

    # A foreign table reports a failed connection to its foreign server with the same codes.
    return error.sqlstate.startswith(_CONNECTION_FAILURES) and not is_usable(session)


def is_usable(session: SqlSession) -> bool:
    """Return whether the session is still connected, and not in a failed transaction."""
    try:
        session.execute("select 1")
    except StatementFailed:
        return False

    return True


def split_identifiers(text: str) -> tuple[str, ...]:
    """Return the parts of a qualified name, or of a list of names, without their quotes.

    A part that has no quotes is folded to lower case: ``Shop."Order"`` gives ``("shop", "Order")``.
    """
    names = []
    for quoted, plain in _IDENTIFIER.findall(text):
        if quoted:
            names.append(quoted.replace('""', '"'))
        else:
            names.append(plain.lower())

    return tuple(names)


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
    if "\\" not in quoted:
        return quoted

    # Only in an escape string does a backslash mean the same with both values of the setting.
    return " E" + quoted.replace("\\", "\\\\")


def _reject_nul(text: str) -> str:
    if "\0" in text:
        raise ValueError("PostgreSQL names and strings cannot contain a NUL")
    return text


class BufferedRows:
    """A ``QueryResult`` in memory. Like a cursor, it returns each row only once."""

    def __init__(self, rows: Sequence[Row]) -> None:
        self._rows = deque(rows)

    def fetchone(self) -> Row | None:
        return self._rows.popleft() if self._rows else None

    def fetchall(self) -> list[Row]:
        return list(self)

    def __iter__(self) -> Iterator[Row]:
        while self._rows:
            yield self._rows.popleft()


class PsqlSession:
    """A ``ManagedSession`` over psql, for PostgreSQL servers that are reachable only inside their pod.

    psql prints rows as JSON, which keeps values typed and unambiguous. The status follows the rows, between two
    markers. The marker is random, so that no row can imitate it. The output for one statement is::

        {"id":1,"name":"one line for each row"}
        MARKER FAILED SQLSTATE
        the last error message, on any number of lines
        MARKER

    ``FAILED`` is ``true`` or ``false``. ``SQLSTATE`` is missing if the connection was lost.

    Args:
        running: a psql started with ``PSQL_ARGUMENTS``.
        cleanup: terminates psql and releases its resources.
    """

    def __init__(self, running: PodProcess, cleanup: Callable[[], None]) -> None:
        self._running = running
        self._cleanup = cleanup
        self._lines: deque[bytes] = deque()  # complete lines that are not consumed yet
        self._partial_line: list[bytes] = []  # the blocks that have arrived since the last newline
        self._bytes_left = math.inf  # how much more the current statement may print

    def execute(self, query: str, /) -> BufferedRows:
        """Run a statement, which must not end with a semicolon if it returns rows.

        Raises:
            StatementFailed: the statement or psql failed, or the result exceeds ``MAX_OUTPUT_BYTES``.
        """
        self._bytes_left = MAX_OUTPUT_BYTES
        marker = self._send(query)

        rows = []
        line = self._read_line()
        while not line.startswith(marker):
            rows.append(parse_row(line))
            line = self._read_line()

        self._check_status(line, marker)
        return BufferedRows(rows)

    def scan(self, scan: TableScan) -> None:
        self._bytes_left = math.inf  # tables have any size, and their rows are not buffered
        marker = self._send(scan.statement)
        raw_marker = marker.encode()

        line = self._read_raw_line()
        while not line.startswith(raw_marker):
            scan.add([line + b"\n"])
            line = self._read_raw_line()

        self._check_status(line.decode(), marker)

    def cancel(self) -> None:
        """Terminate psql, which cancels the running statement."""
        self._running.abort()

    def close(self) -> None:
        self._cleanup()

    def _send(self, statement: str) -> str:
        """Send a statement to psql, and return the marker that will follow its rows."""
        marker = f"drkit-{secrets.token_hex(16)}"
        script = psql_script(statement, marker)

        try:
            self._running.write(script.encode())
        except SourceFailed as error:
            raise self._exit_error() from error

        return marker

    def _check_status(self, status_line: str, marker: str) -> None:
        """Read up to the second marker, and raise ``StatementFailed`` if the status line reports an error."""
        _, failed, *further_words = status_line.split()
        sqlstate = "".join(further_words)

        message_lines = []
        while (line := self._read_line()) != marker:
            message_lines.append(line)
        stall_timer.note_progress()

        if failed != "false":
            raise StatementFailed("\n".join(message_lines), sqlstate, lost=not sqlstate)

    def _read_line(self) -> str:
        return self._read_raw_line().decode(errors="replace")

    def _read_raw_line(self) -> bytes:
        """Return the next line of psql's output, without its newline."""
        length = 0
        while not self._lines:
            block = self._read_block()
            self._partial_line.append(block)

            length += len(block)
            if length > _MAX_ROW_BYTES:
                raise StatementFailed(f"psql returned more than {_MAX_ROW_BYTES} bytes in one row")

            if b"\n" in block:
                *lines, rest = b"".join(self._partial_line).split(b"\n")
                self._lines.extend(lines)
                self._partial_line = [rest]

        return self._lines.popleft()

    def _read_block(self) -> bytes:
        block = os.read(self._running.fileno(), _BLOCK)
        if not block:
            raise self._exit_error()

        self._bytes_left -= len(block)
        stall_timer.note_progress(len(block))
        if self._bytes_left < 0:
            raise StatementFailed(f"psql returned more than {MAX_OUTPUT_BYTES} bytes for one statement")

        return block

    def _exit_error(self) -> StatementFailed:
        """Return the error that explains why psql has ended."""
        try:
            self._running.finish()
        except SourceFailed as error:
            return StatementFailed(error.message, lost=error.transient)

        # psql exits cleanly only at EOF, but the API server also reports success when the node loses power.
        return StatementFailed("psql exited before returning a result", lost=True)


def psql_script(query: str, marker: str) -> str:
    """Return psql input that prints the query's rows as JSON, then its status between two markers."""
    first_word = query.split(maxsplit=1)[0].lower()
    if first_word in _QUERY_KEYWORDS:
        query = f"select pg_catalog.row_to_json(drkit_row) from ({query}\n) as drkit_row"  # noqa: S608 - the query is trusted

    trailer = f"\\echo {marker} :ERROR :SQLSTATE\n\\echo :LAST_ERROR_MESSAGE\n\\echo {marker}\n"
    return f"{query}\n;\n{trailer}"


class _Pairs(list[tuple[str, Any]]):
    """A JSON object as a list of pairs, because a row may have duplicate column names."""


def parse_row(line: str) -> Row:
    """Return the values in one line of ``row_to_json`` output, in the order of the columns."""
    columns = json.loads(line, object_pairs_hook=_Pairs)
    return tuple(_convert_value(value) for _, value in columns)


def _convert_value(value: Any) -> Any:
    """Turn the ``_Pairs`` inside a column's value into dictionaries."""
    if isinstance(value, _Pairs):
        return {name: _convert_value(item) for name, item in value}
    if isinstance(value, list):
        return [_convert_value(item) for item in value]
    return value
