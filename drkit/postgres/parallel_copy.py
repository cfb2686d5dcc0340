"""Load table rows through several sessions in parallel, since one COPY uses only one server core.

The input is the script from ``pg_restore --section=data --file=-``. In COPY's text format each line is a row
(PostgreSQL, "COPY", "Text Format") and row order is irrelevant, so any session can load any line.
"""

from __future__ import annotations

import os
import queue
import re
import threading
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Protocol

from drkit.common import process
from drkit.common.errors import RestoreFailed
from drkit.common.piped_process import PipedProcess
from drkit.common.process import tail
from drkit.common.streams import write_all
from drkit.postgres.load_dump import (
    DATA_OPTIONS,
    LOAD_TIMEOUT_SECONDS,
    POST_DATA_OPTIONS,
    PRE_DATA_OPTIONS,
    pg_restore_command,
    post_data_entries,
    restore_environment,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import psycopg

    from drkit.postgres.connection import Dsn

    Connection = psycopg.Connection[tuple[Any, ...]]


_COPY = re.compile(rb"^COPY .+ FROM stdin;$", re.DOTALL)
_QUOTED = re.compile(rb"\"[^\"]*\"|'[^']*'")
_END = b"\\.\n"
_FOR_EVERY_SESSION = (b"SET ", b"SELECT pg_catalog.set_config(")
_COMMENT = (b"--", b"\\restrict ", b"\\unrestrict ")
"""Comments and psql meta-commands."""
_QUEUE_SIZE = 4
_STOP_SECONDS = 10.0

_BLOCK = 256 * 1024
"""Small enough that the allocator reuses the memory: with 1 MiB each block costs a page fault for every page."""
_LIST_SECONDS = 600.0


class _Abandoned(Exception):
    """Aborts a COPY."""


class CopyWorker(Protocol):
    """Executes statements and COPY data in order."""

    @property
    def error(self) -> Exception | None: ...

    def execute(self, statement: bytes) -> None: ...

    def copy(self, statement: bytes, rows: bytes) -> None:
        """Queue data for a COPY statement. The data may end within a row."""
        ...

    def queue_length(self) -> int: ...

    def finish(self) -> None:
        """Wait until the queue is processed."""
        ...


class CopyThread(threading.Thread):
    """A ``CopyWorker`` with its own connection. Consecutive blocks of a table share one COPY."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(name="load", daemon=True)
        self.error: Exception | None = None
        self._connection = connection
        self._ended = False
        self._tasks: queue.Queue[tuple[bytes, bytes | None] | None] = queue.Queue(_QUEUE_SIZE)
        self.start()

    def execute(self, statement: bytes) -> None:
        self._tasks.put((statement, None))

    def copy(self, statement: bytes, rows: bytes) -> None:
        self._tasks.put((statement, rows))

    def queue_length(self) -> int:
        return self._tasks.qsize()

    def finish(self) -> None:
        self._tasks.put(None)
        self.join()
        self._connection.close()

    def stop(self) -> None:
        """Cancel the running statement and stop the thread."""
        self.error = self.error or _Abandoned()
        with suppress(Exception):
            self._connection.cancel()
        with suppress(queue.Full):
            self._tasks.put(None, timeout=_STOP_SECONDS)
        self.join(_STOP_SECONDS)
        if not self.is_alive():
            self._connection.close()

    def run(self) -> None:
        """Process the queue. After an error, keep draining it so that the producer does not block."""
        try:
            task = self._next_task()
            while task is not None:
                task = self._run_task(*task)
        except Exception as error:  # noqa: BLE001 - reported by the dispatcher
            self.error = self.error or error
            while not self._ended:
                self._next_task()

    def _next_task(self) -> tuple[bytes, bytes | None] | None:
        task = self._tasks.get()
        self._ended = task is None
        return task

    def _run_task(self, statement: bytes, rows: bytes | None) -> tuple[bytes, bytes | None] | None:
        """Run a statement with all of its queued rows, and return the next task."""
        if rows is None:
            self._connection.execute(statement)
            return self._next_task()
        with self._connection.cursor() as cursor, cursor.copy(statement) as copy:
            copy.write(rows)
            while (task := self._next_task()) is not None and task[0] == statement and task[1] is not None:
                copy.write(task[1])
            if self.error is not None:
                raise self.error
        return task


class CopyDispatcher:
    """Distributes a streamed data script over workers. Both methods raise ``RestoreFailed``."""

    def __init__(self, sessions: Sequence[CopyWorker]) -> None:
        self._sessions = sessions
        self._session = sessions[0]
        self._pending = b""
        self._copy: bytes | None = None
        self._at_line_start = True
        self._statement = b""

    def feed(self, block: bytes) -> None:
        self._check_errors()
        data = self._pending + block
        more = True
        while data and more:
            data, more = self._consume_statement(data) if self._copy is None else self._consume_rows(self._copy, data)
        self._pending = data

    def finish(self) -> None:
        """Check that the script was complete, and wait for the workers."""
        if self._copy is not None or self._pending or self._statement:
            raise RestoreFailed("pg_restore's script is truncated")
        for session in self._sessions:
            session.finish()
        self._check_errors()

    def _check_errors(self) -> None:
        for session in self._sessions:
            if session.error is not None:
                raise RestoreFailed(f"loading failed: {tail(str(session.error))}")

    def _consume_rows(self, copy: bytes, data: bytes) -> tuple[bytes, bool]:
        """Dispatch rows up to the end marker, holding back bytes that may start the marker."""
        if self._at_line_start and data.startswith(_END):
            end = 0
        else:
            # Most blocks have no backslash, and checking for one is 100 times faster.
            index = data.find(b"\n" + _END) if b"\\" in data else -1
            end = -1 if index < 0 else index + 1
        if end >= 0:
            self._dispatch(copy, data[:end])
            self._copy = None
            return data[end + len(_END) :], True
        keep = len(_END)
        if len(data) > keep:
            self._dispatch(copy, data[:-keep])
            return data[-keep:], False
        return data, False

    def _dispatch(self, copy: bytes, chunk: bytes) -> None:
        """Send the rest of a split row to the same worker, and new rows to the least busy worker."""
        if not self._at_line_start:
            rest = chunk.find(b"\n") + 1 or len(chunk)
            self._send(copy, chunk[:rest])
            chunk = chunk[rest:]
        if chunk:
            self._session = min(self._sessions, key=lambda session: session.queue_length())
            self._send(copy, chunk)

    def _send(self, copy: bytes, chunk: bytes) -> None:
        self._session.copy(copy, chunk)
        self._at_line_start = chunk.endswith(b"\n")

    def _consume_statement(self, data: bytes) -> tuple[bytes, bool]:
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
            self._copy, self._at_line_start = statement, True
        else:
            broadcast = statement.startswith(_FOR_EVERY_SESSION)
            for session in self._sessions if broadcast else self._sessions[:1]:
                session.execute(statement)
        return rest, True


def _quote_is_open(statement: bytes) -> bool:
    """Return whether a quote is unclosed. A doubled quote counts as closing and reopening."""
    rest = _QUOTED.sub(b"", statement)
    return b'"' in rest or b"'" in rest


class LocalSectionRunner:
    """A ``SectionRunner`` that uses the local pg_restore and ``jobs`` parallel sessions."""

    def __init__(self, program: Sequence[str], dsn: Dsn, jobs: int) -> None:
        self._program, self._dsn, self._jobs = program, dsn, jobs

    def start_pre_data(self) -> PipedProcess:
        with restore_environment(self._dsn) as (env, descriptors):
            return PipedProcess(
                pg_restore_command(self._program, self._dsn.database, PRE_DATA_OPTIONS), env, descriptors
            )

    def start_data(self) -> ParallelDataLoader:
        return ParallelDataLoader(self._program, self._dsn, self._jobs)

    def run_post_data(self, head: bytes) -> None:
        with _memory_file(head) as (archive, path):
            entries = post_data_entries(
                self._list_entries(POST_DATA_OPTIONS, archive, path), self._list_entries([], archive, path)
            )
            if not entries:
                return
            with (
                _memory_file("\n".join(entries).encode()) as (use_list, use_list_path),
                restore_environment(self._dsn) as (env, descriptors),
            ):
                extra = [f"--jobs={self._jobs}", f"--use-list={use_list_path}", path]
                result = process.run(
                    pg_restore_command(self._program, self._dsn.database, extra),
                    deadline=LOAD_TIMEOUT_SECONDS,
                    env=env,
                    pass_fds=(*descriptors, archive, use_list),
                )
        if result.status != 0:
            raise RestoreFailed(f"pg_restore ended with status {result.status}\n{process.tail(result.stderr)}")

    def _list_entries(self, extra: Sequence[str], archive: int, path: str) -> list[str]:
        result = process.run(
            [*self._program, "--list", *extra, path],
            deadline=_LIST_SECONDS,
            env=process.clean_environment(),
            pass_fds=[archive],
        )
        if result.status != 0:
            raise RestoreFailed(f"pg_restore --list ended with status {result.status}\n{process.tail(result.stderr)}")
        return result.stdout.decode(errors="replace").splitlines()


class ParallelDataLoader:
    """A ``DataLoader`` that uses ``jobs`` parallel sessions."""

    def __init__(self, program: Sequence[str], dsn: Dsn, jobs: int) -> None:
        self._error: Exception | None = None
        self._thread: threading.Thread | None = None
        with ExitStack() as cleanup:
            cleanup.callback(self._join)
            sessions = []
            for _ in range(jobs):
                sessions.append(CopyThread(dsn.connect()))
                cleanup.callback(sessions[-1].stop)
            self._dispatcher = CopyDispatcher(sessions)
            self._script = PipedProcess([*program, *DATA_OPTIONS, "--file=-"], process.clean_environment(), output=True)
            cleanup.callback(self._script.stop)
            self._thread = threading.Thread(target=self._dispatch, daemon=True)
            self._thread.start()
            self._cleanup = cleanup.pop_all()

    def write(self, block: bytes) -> None:
        self._check_error()
        try:
            self._script.write(block)
        except RestoreFailed:
            self._check_error()  # prefer the root cause
            raise

    def finish(self) -> None:
        self._script.finish()
        self._join()
        self._check_error()
        self._dispatcher.finish()

    def stop(self) -> None:
        self._cleanup.close()

    def _join(self) -> None:
        if self._thread is not None:
            self._thread.join()

    def _dispatch(self) -> None:
        try:
            with self._script.output() as script:
                while block := os.read(script.fileno(), _BLOCK):
                    self._dispatcher.feed(block)
        except Exception as error:  # noqa: BLE001 - re-raised by the writing thread
            self._error = error
            self._script.child.terminate()  # otherwise pg_restore blocks on its output

    def _check_error(self) -> None:
        if isinstance(self._error, RestoreFailed):
            raise self._error
        if self._error is not None:
            raise RestoreFailed(f"loading failed: {self._error!r}") from self._error


@contextmanager
def _memory_file(content: bytes) -> Iterator[tuple[int, str]]:
    """Yield the descriptor of an in-memory file, and its path for a child that inherits the descriptor."""
    descriptor = os.memfd_create("drkit")
    try:
        write_all(descriptor, memoryview(content))
        yield descriptor, f"/proc/self/fd/{descriptor}"
    finally:
        os.close(descriptor)
