"""Load table rows through several sessions in parallel, since one COPY uses only one server core.

The input is the script from ``pg_restore --section=data --file=-``. In COPY's text format each line is a row
(PostgreSQL, "COPY", "Text Format") and row order is irrelevant, so any session can load any line.
"""

from __future__ import annotations

import queue
import re
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol

from drkit.errors import RestoreFailed
from drkit.process import tail

if TYPE_CHECKING:
    from collections.abc import Sequence

    import psycopg

    Connection = psycopg.Connection[tuple[Any, ...]]

_COPY = re.compile(rb"^COPY .+ FROM stdin;$", re.DOTALL)
_QUOTED = re.compile(rb"\"[^\"]*\"|'[^']*'")
_END = b"\\.\n"
_FOR_EVERY_SESSION = (b"SET ", b"SELECT pg_catalog.set_config(")
_COMMENT = (b"--", b"\\restrict ", b"\\unrestrict ")
"""Comments and psql meta-commands."""
_WAITING = 4
_STOP_SECONDS = 10.0


class _Abandoned(Exception):
    """Aborts a COPY."""


class Worker(Protocol):
    """Executes statements and COPY data in order."""

    @property
    def error(self) -> Exception | None:
        ...

    def execute(self, statement: bytes) -> None:
        ...

    def copy(self, statement: bytes, rows: bytes) -> None:
        """Queue data for a COPY statement. The data may end within a row."""
        ...

    def waiting(self) -> int:
        ...

    def finish(self) -> None:
        """Wait until the queue is processed."""
        ...


class Session(threading.Thread):
    """A ``CopyWorker`` with its own connection. Consecutive blocks of a table share one COPY."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(name="load", daemon=True)
        self.error: Exception | None = None
        self._connection = connection
        self._ended = False
        self._todo: queue.Queue[tuple[bytes, bytes | None] | None] = queue.Queue(_WAITING)
        self.start()

    def execute(self, statement: bytes) -> None:
        self._todo.put((statement, None))

    def copy(self, statement: bytes, rows: bytes) -> None:
        self._todo.put((statement, rows))

    def waiting(self) -> int:
        return self._todo.qsize()

    def finish(self) -> None:
        self._todo.put(None)
        self.join()
        self._connection.close()

    def stop(self) -> None:
        """Cancel the running statement and stop the thread."""
        self.error = self.error or _Abandoned()
        with suppress(Exception):
            self._connection.cancel()
        with suppress(queue.Full):
            self._todo.put(None, timeout=_STOP_SECONDS)
        self.join(_STOP_SECONDS)
        if not self.is_alive():
            self._connection.close()

    def run(self) -> None:
        """Process the queue. After an error, keep draining it so that the producer does not block."""
        try:
            task = self._next()
            while task is not None:
                task = self._one(*task)
        except Exception as error:  # noqa: BLE001 - reported by the dispatcher
            self.error = self.error or error
            while not self._ended:
                self._next()

    def _next(self) -> tuple[bytes, bytes | None] | None:
        task = self._todo.get()
        self._ended = task is None
        return task

    def _one(self, statement: bytes, rows: bytes | None) -> tuple[bytes, bytes | None] | None:
        """Run a statement with all of its queued rows, and return the next task."""
        if rows is None:
            self._connection.execute(statement)
            return self._next()
        with self._connection.cursor() as cursor, cursor.copy(statement) as copy:
            copy.write(rows)
            while (task := self._next()) is not None and task[0] == statement and task[1] is not None:
                copy.write(task[1])
            if self.error is not None:
                raise self.error
        return task


class Dealer:
    """Distributes a streamed data script over workers. Both methods raise ``RestoreFailed``."""

    def __init__(self, sessions: Sequence[Worker]) -> None:
        self._sessions = sessions
        self._session = sessions[0]
        self._pending = b""
        self._copy: bytes | None = None
        self._line_begins = True
        self._statement = b""

    def feed(self, block: bytes) -> None:
        self._see_errors()
        data = self._pending + block
        more = True
        while data and more:
            data, more = self._outside(data) if self._copy is None else self._rows(self._copy, data)
        self._pending = data

    def end(self) -> None:
        """Check that the script was complete, and wait for the workers."""
        if self._copy is not None or self._pending or self._statement:
            raise RestoreFailed("pg_restore's script is truncated")
        for session in self._sessions:
            session.finish()
        self._see_errors()

    def _see_errors(self) -> None:
        for session in self._sessions:
            if session.error is not None:
                raise RestoreFailed(f"loading failed: {tail(str(session.error))}")

    def _rows(self, copy: bytes, data: bytes) -> tuple[bytes, bool]:
        """Dispatch rows up to the end marker, holding back bytes that may start the marker."""
        if self._line_begins and data.startswith(_END):
            end = 0
        else:
            # Most blocks have no backslash, and checking for one is 100 times faster.
            index = data.find(b"\n" + _END) if b"\\" in data else -1
            end = -1 if index < 0 else index + 1
        if end >= 0:
            self._deal(copy, data[:end])
            self._copy = None
            return data[end + len(_END) :], True
        keep = len(_END)
        if len(data) > keep:
            self._deal(copy, data[:-keep])
            return data[-keep:], False
        return data, False

    def _deal(self, copy: bytes, piece: bytes) -> None:
        """Send the rest of a split row to the same worker, and new rows to the least busy worker."""
        if not self._line_begins:
            rest = piece.find(b"\n") + 1 or len(piece)
            self._give(copy, piece[:rest])
            piece = piece[rest:]
        if piece:
            self._session = min(self._sessions, key=lambda session: session.waiting())
            self._give(copy, piece)

    def _give(self, copy: bytes, piece: bytes) -> None:
        self._session.copy(copy, piece)
        self._line_begins = piece.endswith(b"\n")

    def _outside(self, data: bytes) -> tuple[bytes, bool]:
        end = data.find(b"\n")
        if end < 0:
            return data, False
        line, rest = data[: end + 1], data[end + 1 :]
        if not self._statement and (line == b"\n" or line.startswith(_COMMENT)):
            return rest, True
        # Quoted identifiers and strings may contain newlines.
        self._statement += line
        if not line.endswith(b";\n") or _quote_is_open(self._statement):
            return rest, True
        statement, self._statement = self._statement.rstrip(b"\n"), b""
        if _COPY.match(statement):
            self._copy, self._line_begins = statement, True
        else:
            broadcast = statement.startswith(_FOR_EVERY_SESSION)
            for session in self._sessions if broadcast else self._sessions[:1]:
                session.execute(statement)
        return rest, True


def _quote_is_open(statement: bytes) -> bool:
    """Return whether a quote is unclosed. A doubled quote counts as closing and reopening."""
    rest = _QUOTED.sub(b"", statement)
    return b'"' in rest or b"'" in rest
