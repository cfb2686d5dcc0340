"""A session over psql."""

from __future__ import annotations

import json
import math
import os
import secrets
from collections import deque
from typing import TYPE_CHECKING, Any

from drkit.errors import SourceFailed
from drkit.postgres.session import StatementFailed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from drkit.cluster.kube import Execution
    from drkit.postgres.session import Row
    from drkit.postgres.table_scan import Scan

ARGUMENTS = ("--no-psqlrc", "--quiet", "--no-align", "--tuples-only", "--no-password")
_BLOCK = 64 * 1024
MAX_OUTPUT_BYTES = 128 * 1024 * 1024
"""Limits a result in memory, because a namespace's administrator controls the programs in its pods."""
_QUERIES = ("select", "with", "values", "table")


class Answer:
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


def script(query: str, marker: str) -> str:
    """Return psql input that prints the query's rows as JSON, then its status between two markers."""
    if query.split(maxsplit=1)[0].lower() in _QUERIES:
        query = f"select pg_catalog.row_to_json(drkit_row) from ({query}\n) as drkit_row"  # noqa: S608 - the query is trusted
    trailer = f"\\echo {marker} :ERROR :SQLSTATE\n\\echo :LAST_ERROR_MESSAGE\n\\echo {marker}\n"
    return f"{query}\n;\n{trailer}"


def row(line: str) -> Row:
    """Parse one line of ``row_to_json`` output."""
    return tuple(_value(value) for _, value in json.loads(line, object_pairs_hook=_Pairs))


def _value(value: Any) -> Any:
    if isinstance(value, _Pairs):
        return {name: _value(item) for name, item in value}
    return [_value(item) for item in value] if isinstance(value, list) else value


class PsqlSession:
    """A ``ManagedSession`` over psql, for servers that are reachable only inside their pod.

    psql prints rows as JSON, which keeps values typed and unambiguous. A random marker and the status follow each
    statement.

    Args:
        running: a psql started with ``PSQL_ARGUMENTS``.
        abort: drops the connection, from any thread.
        cleanup: terminates psql and releases its resources.
    """

    def __init__(self, running: Execution, cut: Callable[[], None], end: Callable[[], None]) -> None:
        self._running, self._cut, self._end = running, cut, end
        self._lines: deque[bytes] = deque()
        self._rest: list[bytes] = []
        self._bytes_left = math.inf

    def execute(self, query: str, /) -> Answer:
        marker = f"drkit-{secrets.token_hex(16)}"
        self._bytes_left = MAX_OUTPUT_BYTES
        self._send(script(query, marker))
        rows = []
        while not (line := self._line()).startswith(marker):
            rows.append(row(line))
        self._check_status(line, marker)
        return Answer(rows)

    def scan(self, scans: Sequence[Scan]) -> None:
        """Run COPY TO statements in one round trip and record their totals.

        Raises:
            StatementFailed: the server refused one, or psql has ended. The session is unusable afterwards.
        """
        marker = f"drkit-{secrets.token_hex(16)}"
        cleanup = marker.encode()
        self._send("".join(script(scan.statement, marker) + "\\echo :ROW_COUNT\n" for scan in scans))
        for scan in scans:
            # Rows are printed only for a checksum. Tables have any size, and their rows are not kept.
            self._bytes_left = MAX_OUTPUT_BYTES if scan.checksum is None else math.inf
            while not (line := self._raw_line()).startswith(cleanup):
                scan.add([line + b"\n"])
            self._check_status(line.decode(), marker)
            # psql reports a count only for rows that it did not print.
            reported = int(self._line())
            scan.rows = scan.rows or reported

    def _send(self, text: str) -> None:
        try:
            self._running.write(text.encode())
        except SourceFailed as error:
            raise self._ended() from error

    def _check_status(self, status: str, marker: str) -> None:
        _, failed, state = status.split()
        message = list(iter(self._line, marker))
        if failed != "false":
            raise StatementFailed("\n".join(message), state)

    def cancel(self) -> None:
        """Terminate psql, which cancels the running statement."""
        self._cut()

    def close(self) -> None:
        self._end()

    def _line(self) -> str:
        return self._raw_line().decode(errors="replace")

    def _raw_line(self) -> bytes:
        while not self._lines:
            block = os.read(self._running.fileno(), _BLOCK)
            if not block:
                raise self._ended()
            self._bytes_left -= len(block)
            if self._bytes_left < 0:
                raise StatementFailed(f"psql returned more than {MAX_OUTPUT_BYTES} bytes for one statement")
            self._rest.append(block)
            if b"\n" in block:
                *lines, rest = b"".join(self._rest).split(b"\n")
                self._lines.extend(lines)
                self._rest = [rest]
        return self._lines.popleft()

    def _ended(self) -> StatementFailed:
        try:
            self._running.finish()
        except SourceFailed as error:
            return StatementFailed(error.message, lost=error.passes)
        # psql exits cleanly only at EOF, but the API server also reports success when the node loses power.
        return StatementFailed("psql exited before returning a result", lost=True)
