"""Run pg_restore on selected entries of a dump, and report which statements PostgreSQL refused.

An *entry* is one item in a dump's table of contents: the SQL for one object, or the rows of one table. A *refused*
statement costs only its entry. A failure of the server or the connection ends the load with ``RestoreFailed``.

Each run gets its own table of contents, in which every statement carries its entry's id. pg_restore quotes a refused
statement, so the id shows what is missing. Messages also quote names and rows, and a hostile one could imitate an id or
the start of another message. So real ids and real messages each carry a random number that the dump cannot know.
"""

from __future__ import annotations

import itertools
import os
import re
import secrets
import subprocess
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Protocol

from drkit.cluster.sql import session
from drkit.cluster.sql.connection import UNDO_DATABASE_ROLE, Dsn, libpq_environment
from drkit.cluster.sql.redaction import public_reason
from drkit.common import process
from drkit.common.errors import RestoreFailed
from drkit.common.streams import new_memory_file, widen_pipe, write_all
from drkit.sources.postgres.dump_format import (
    TABLE_DATA,
    DumpReader,
    InvalidDump,
    Toc,
    TocEntry,
    barrier_entry,
    statement_entry,
)
from drkit.sources.postgres.source_settings import neutral_script

SESSION_OPTIONS = (
    "-c max_parallel_maintenance_workers=2 -c statement_timeout=0 -c lock_timeout=0"
    " -c default_transaction_read_only=off -c exit_on_error=off"
)
_SESSION_SETUP = f"{UNDO_DATABASE_ROLE};\n{neutral_script()}"

_COLOR = secrets.randbits(64)
MESSAGE_ENVIRONMENT = {"PG_COLOR": "always", "PG_COLORS": f"locus={_COLOR}"}
"""Makes pg_restore start each message with the random ``_COLOR``, as if that were the code of a terminal's color.

The server never sees the number, so text that it quotes cannot contain it. ``indent_imitations`` relies on that.
"""

_ENTRY_MARKER = f"drkit entry {secrets.token_hex(6)}-"
_ENTRY_ID = re.compile(rf"{_ENTRY_MARKER}(\d+)\.")
_MESSAGE_START = re.compile(r"^pg_restore: ", re.MULTILINE)
_SERVER_ERROR = re.compile(r"\b[^\s:]+ ?:  (?P<message>.*)")  # such as "ERROR:  division by zero"
_BAD_INPUT = re.compile(
    r"invalid byte sequence|has no equivalent in|no partition of|row is too big|COPY .*, line \d+, column "
)
_STATEMENT_START = "\nCommand was: "
_COMPLETED = "errors ignored on restore"
"""Part of pg_restore's last line if it has tried every entry, and some were refused."""

_ERROR_START = (
    r"^pg_restore: error: [^:\n]*: "
    r"(?!ERROR:.*\n(?:(?:DETAIL|HINT):.*\n)*CONTEXT:  (?:remote SQL command|PL/pgSQL function .* at RAISE$))"
)
"""Excludes the errors that a foreign server or a function of the database raised, whatever their text."""
_CONTENTION = re.compile(
    _ERROR_START + r"ERROR:  (deadlock detected|out of shared memory|could not (serialize access|obtain lock)"
    r"|tuple concurrently)",
    re.MULTILINE,
)
"""Errors of the server that smaller transactions or a single session may avoid."""
NO_SHARED_MEMORY = "could not resize shared memory segment"
"""The load repeats such a statement without parallel workers."""
_SERVER_FAILURE = re.compile(
    _ERROR_START
    + f"(?!ERROR:  {NO_SHARED_MEMORY})"
    + r"(FATAL:|PANIC:|server closed the|no connection to|connection not open|SSL |could not (send|receive)"
    r"|ERROR:  (out of memory|canceling statement|terminating |temporary file size exceeds|invalid page in"
    r"|parallel worker failed|lost connection to parallel|database is not accepting|too many dynamic shared"
    r"|cannot execute [A-Z ]+ (in a read-only transaction|during recovery)"
    r"|could not (extend|write|read block|fsync|resize|truncate|seek|map dynamic|fork|create (file|directory))"
    r"|could not \w+ (from )?(temporary|shared memory)"
    r"|could not .*: (No space left on device|Disk quota exceeded|Input/output error|Read-only file system"
    r"|Cannot allocate memory|Too many open files( in system)?)$))",
    re.MULTILINE,
)
"""Errors of the server rather than of one object. They fail the load, which can then be resumed."""
_UNKNOWN_TO_OLDER_SERVERS = "SET transaction_timeout = 0;"
"""pg_restore 17 and later sends this to every server. Its refusal is harmless."""


class PgRestore(Protocol):
    """pg_restore, connected to one database."""

    def run(self, options: Sequence[str], blocks: Iterable[bytes], size: int, *, as_file: bool) -> tuple[int, bytes]:
        """Pass an archive of ``size`` bytes to the program, and return its exit status and stderr.

        Args:
            as_file: provide the archive as a file instead of a pipe, as ``--jobs`` requires.

        Raises:
            RestoreFailed: the exit status is unknown.
        """
        ...


def pg_restore_command(program: Sequence[str], database: str, extra: Sequence[str] = ()) -> list[str]:
    """Return a pg_restore command line. All connection parameters but the database come from the environment."""
    name = database.replace("\\", "\\\\").replace("'", "\\'")
    return [*program, "--no-password", f"--dbname=dbname='{name}'", *extra]


@contextmanager
def restore_environment(dsn: Dsn) -> Iterator[tuple[dict[str, str], tuple[int, ...]]]:
    """Yield the environment and file descriptors for pg_restore, including ``SESSION_OPTIONS``."""
    with libpq_environment(dsn) as (env, fds):
        options = f"{env.get('PGOPTIONS', '')} {SESSION_OPTIONS}".strip()
        yield {**env, **MESSAGE_ENVIRONMENT, "PGOPTIONS": options}, fds


@dataclass(frozen=True)
class LocalPgRestore:
    """A ``PgRestore`` on this machine. It writes nothing to disk."""

    program: Sequence[str]
    dsn: Dsn

    def run(self, options: Sequence[str], blocks: Iterable[bytes], size: int, *, as_file: bool) -> tuple[int, bytes]:  # noqa: ARG002 - reads until EOF
        argv = pg_restore_command(self.program, self.dsn.database, options)

        with ExitStack() as stack:
            env, fds = stack.enter_context(restore_environment(self.dsn))
            if as_file:
                file = stack.enter_context(new_memory_file())
                file.writelines(blocks)
                file.flush()
                argv.append(f"/proc/self/fd/{file.fileno()}")
                blocks = ()
                fds = (*fds, file.fileno())

            pool = stack.enter_context(ThreadPoolExecutor(1))
            child = process.spawn(
                argv,
                env=env,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                pass_fds=fds,
                large_buffers=True,
            )
            stack.callback(process.stop, child)

            assert child.stderr is not None  # noqa: S101 - spawn's default is a pipe
            errors = pool.submit(_read_errors, os.dup(child.stderr.fileno()), child.terminate)
            child.stderr.close()

            assert child.stdin is not None  # noqa: S101 - opened above
            widen_pipe(child.stdin.fileno())
            with suppress(BrokenPipeError):  # the exit status tells whether it needed the rest
                for block in blocks:
                    write_all(child.stdin.fileno(), memoryview(block))
            child.stdin.close()

            stderr = errors.result()
            return child.wait(), indent_imitations(stderr)


def _read_errors(fd: int, terminate: Callable[[], None]) -> bytes:
    """Read stderr to its end. This needs a thread, because pg_restore stops reading while that pipe is full."""
    output = bytearray()
    with os.fdopen(fd, "rb") as pipe:
        while block := pipe.read1():
            output += block
            if len(output) > session.MAX_OUTPUT_BYTES:
                terminate()
                raise RestoreFailed(
                    f"pg_restore printed more than {session.MAX_OUTPUT_BYTES} bytes of errors",
                    "look for their cause in the server's log",
                )

    return bytes(output)


class StoredDump:
    """A dump that can be read repeatedly. The caller must ``close`` it.

    Args:
        content: a function that streams a custom-format dump of ``size`` bytes.
    """

    def __init__(self, content: Callable[[], Generator[bytes]], size: int) -> None:
        self._content = content
        self._size = size
        self._streams = ExitStack()
        self._unread: DumpReader | None = None
        """The stream that the table of contents came from, until its data is read."""
        self.toc, self._unread = self._open()

    def close(self) -> None:
        self._streams.close()

    def _open(self) -> tuple[Toc, DumpReader]:
        blocks = self._content()
        self._streams.callback(blocks.close)

        reader = DumpReader(blocks)
        try:
            return reader.read_toc(), reader
        except InvalidDump as error:
            _drain(reader.remainder())  # a wrong checksum would be the real cause
            raise RestoreFailed(
                f"cannot read the dump: {error}", "extract it with drkit extract --output DIR, and run pg_restore on it"
            ) from error

    def verify(self) -> None:
        """Read the stream to its end, where its checksum is compared, unless that has happened."""
        if self._unread is not None:
            _drain(self._unread.remainder())
            self._unread = None

    def table_data(self, entry: TocEntry) -> Iterator[bytes]:
        """Read the dump again, and yield the COPY data of one table."""
        return (block for _, block in self._read_tables([entry]))

    def data_sizes(self, entries: Sequence[TocEntry]) -> Counter[int]:
        """Read the dump again, and return the bytes of COPY data that these tables have, by entry id."""
        sizes: Counter[int] = Counter()
        for entry_id, block in self._read_tables(entries):
            sizes[entry_id] += len(block)

        return sizes

    def _read_tables(self, entries: Sequence[TocEntry]) -> Iterator[tuple[int, bytes]]:
        _, reader = self._open()
        yield from reader.table_data({entry.id for entry in entries})

    def run(
        self,
        program: PgRestore,
        entries: Sequence[TocEntry],
        *options: str,
        parallel: bool = False,
        suffix: bytes = b"",
    ) -> tuple[int, str]:
        """Restore the entries, and return pg_restore's exit status and stderr.

        The status is 0 or 1. Pass both values to ``require_completed``: with 1, either some statements were refused, or
        pg_restore gave up.

        Args:
            parallel: ``options`` include ``--jobs``. That cannot read a pipe, so the entries must have no data.
            suffix: additional data blocks, which follow the stream once its checksum has matched.

        Raises:
            RestoreFailed: the server or the connection failed.
        """
        toc = self.toc.serialize(map(_with_entry_id, entries), session_setup=_SESSION_SETUP)

        if any(entry.has_data for entry in entries):
            status, stderr = self._run_with_data(program, options, toc, suffix)
        else:
            # Without data, the table of contents is the entire archive, so the dump is not read.
            status, stderr = program.run(options, [toc], len(toc), as_file=parallel)

        text = self.toc.text(stderr)
        if status not in (0, 1) or _SERVER_FAILURE.search(text):
            raise restore_error(status, text)

        # The caller can avoid contention after two kinds of runs. It repeats the refused entries of a parallel run,
        # and it loads in sections if a single transaction is refused.
        has_fallback = parallel or "--single-transaction" in options
        if not has_fallback and _CONTENTION.search(text):
            raise restore_error(status, text)

        return status, text

    def _run_with_data(
        self, program: PgRestore, options: Sequence[str], toc: bytes, suffix: bytes
    ) -> tuple[int, bytes]:
        """Stream the dump to pg_restore, with another table of contents in place of its own."""
        reader = self._unread
        self._unread = None
        if reader is None:
            _, reader = self._open()

        size = len(toc) + self._size - reader.offset + len(suffix)
        data = reader.remainder()
        status, stderr = program.run(options, itertools.chain([toc], data, [suffix]), size, as_file=False)

        _drain(data)  # pg_restore may stop early, but the checksum is compared at the end
        return status, stderr

    def run_atomically(
        self, program: PgRestore, entries: Sequence[TocEntry], *options: str, before: str = "", after: str = ""
    ) -> None:
        """Restore tables in one transaction between two scripts, or raise ``RestoreFailed``.

        ``--single-transaction`` would not do. It could commit before the entire archive has matched its checksum, and
        it stops when an older server refuses ``_UNKNOWN_TO_OLDER_SERVERS``.

        Privileges, large objects and materialized views would not be part of the transaction.
        """
        begin = statement_entry(self.toc, number=1, statement=f"begin; {before}")
        # pg_restore waits at the barrier for the suffix, which is sent only once the checksum has matched.
        barrier, suffix = barrier_entry(self.toc, number=2)
        commit = statement_entry(self.toc, number=3, statement=f"{after} commit;")
        script = [begin, *entries, barrier, commit]

        status, stderr = self.run(program, script, *options, suffix=suffix)
        if errors := parse_errors(stderr):
            raise RestoreFailed(f"pg_restore failed: {errors[0].reason}", "fix the cause and run the command again")
        require_completed(status, stderr)


def indent_imitations(stderr: bytes) -> bytes:
    """Return stderr without colors, and with each line indented that only imitates the start of a message."""
    color = f"\x1b[{_COLOR}m".encode()
    if color not in stderr:
        return stderr

    # A real message starts with the color, so this indents only the others.
    indented = stderr.replace(b"\npg_restore: ", b"\n pg_restore: ")
    return indented.replace(color, b"").replace(b"\x1b[0m", b"")


def _drain(blocks: Iterable[bytes]) -> None:
    for _ in blocks:
        pass


def _with_entry_id(entry: TocEntry) -> TocEntry:
    marker = f"{_ENTRY_MARKER}{entry.id}.".encode() * 2  # the output of another worker may interrupt one of them
    if entry.kind == TABLE_DATA:
        return replace(entry, tag=marker, copy=b"/* %s */ %s" % (marker, entry.copy))

    # pg_restore parses the definitions of large objects itself, so they get no comment.
    if not entry.definition or entry.kind.startswith("BLOB"):
        return entry

    return replace(entry, definition=b"%s\n/* %s */\n" % (entry.definition, marker))


@dataclass(frozen=True, kw_only=True)
class RestoreError:
    """One error in pg_restore's output."""

    entry_id: int | None
    """``None`` for statements that pg_restore generates, such as ``ALTER … OWNER``."""
    reason: str
    """What may be shown of the error."""
    server_message: str
    """The first line. Like the statement, it may hold values."""
    statement: str
    """Empty if pg_restore has quoted none, as when a COPY has started and a row was rejected."""
    is_bad_input: bool
    """COPY could not read a row or find its partition, so no expression of the table was the cause."""


def parse_errors(stderr: str) -> list[RestoreError]:
    """Return the errors of a run without ``--jobs``."""
    errors = [_parse_error(message) for message in _MESSAGE_START.split(stderr) if message.startswith("error: ")]
    return [error for error in errors if error.statement != _UNKNOWN_TO_OLDER_SERVERS]


def _parse_error(message: str) -> RestoreError:
    """Parse a message such as the following.

    error: could not execute query: ERROR:  could not create unique index "by_name"
    DETAIL:  Key (name)=(a) is duplicated.
    Command was: CREATE UNIQUE INDEX …
    """
    report, _, statement = message.partition(_STATEMENT_START)
    statement = statement.strip()
    if message.startswith("error: COPY failed"):  # it quotes a row, never a statement
        statement = ""

    first_line, _, _ = report.partition("\n")
    details = report.removeprefix(first_line)
    server_error = _SERVER_ERROR.search(first_line)
    server_message = server_error["message"] if server_error else first_line.removeprefix("error: ")

    # The id ends a statement. In the error of a COPY, it comes first, in place of the table's name.
    entry_id = None
    if ids := _ENTRY_ID.findall(statement or first_line):
        entry_id = int(ids[-1] if statement else ids[0])

    return RestoreError(
        entry_id=entry_id,
        reason=public_reason(server_message + details),
        server_message=server_message,
        statement=statement,
        is_bad_input=_BAD_INPUT.search(message) is not None,
    )


def refused_ids(stderr: str) -> set[int]:
    """Return the entries that a run with ``--jobs`` did not restore. The messages of its workers may be interleaved."""
    return set(map(int, _ENTRY_ID.findall(stderr)))


def require_completed(status: int, stderr: str) -> None:
    """Raise ``RestoreFailed`` unless pg_restore has tried every entry."""
    _, _, last_line = stderr.rstrip().rpartition("\n")
    if status != 0 and _COMPLETED not in last_line:
        raise restore_error(status, stderr)


def restore_error(status: int, stderr: str) -> RestoreFailed:
    """Describe a failed run, without the quoted statements and values."""
    cause = _SERVER_FAILURE.search(stderr) or _CONTENTION.search(stderr)
    if cause:  # only the end of the text is shown, and later errors must not displace the cause
        _, first_message, *_ = _MESSAGE_START.split(stderr[cause.start() :])
        messages = [first_message]
    else:
        messages = _MESSAGE_START.split(stderr)

    reasons = []
    for message in messages:
        report, _, _ = message.partition(_STATEMENT_START)
        reasons.append(public_reason(report))

    summary = process.tail("\n".join(dict.fromkeys(reasons)))
    return RestoreFailed(
        f"pg_restore ended with status {status}\n{summary}",
        "fix the cause on the server, then repeat the command; continue a restore with --resume",
    )


def is_refusal(stderr: str) -> bool:
    """Return whether the server rejected a statement, as opposed to a failure of pg_restore itself."""
    return _SERVER_ERROR.search(stderr) is not None
