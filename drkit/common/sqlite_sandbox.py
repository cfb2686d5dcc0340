"""Read an untrusted SQLite database in a child process that can do nothing else.

drkit checks the databases in the backup of a volume, and counts what is in k3s's datastore. The latter arrives as a
plain byte stream: ``TarInput`` only means an object with ``read``.

The child opens the file, then gives up all system calls except those for memory and its open files. That needs
neither namespaces nor Landlock, so it also works in a restricted pod. Its answer is untrusted too.

The child imports this module without site-packages, so none of its imports may need an installed library.
"""

from __future__ import annotations

import errno
import json
import re
import resource
import shutil
import sqlite3
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from drkit.common import process
from drkit.common.errors import SourceFailed, VerificationFailed
from drkit.common.seccomp import ALLOW, ERRNO, SeccompFilter
from drkit.common.state import workspace
from drkit.common.tar import TarInput

_BOOTSTRAP = "import sys; sys.path.append(sys.argv.pop(1)); from drkit.common.sqlite_sandbox import main; main()"
"""Runs ``main`` in the child. Its first argument is the directory from which drkit can be imported."""
_SYSCALLS = "read pread64 lseek fstat newfstatat write close brk mmap mremap munmap futex rt_sigreturn exit_group"
_NO_SANDBOX = 3
"""The exit status of a child that cannot confine itself."""

_TIMEOUT_SECONDS = 3600
_MEBIBYTE = 1024 * 1024
_MEMORY_BYTES = 2048 * _MEBIBYTE
_RESERVED_BYTES = 64 * _MEBIBYTE
"""The disk space that is left for the other sources of a backup."""

_BUILT_IN_COLLATIONS = frozenset({"BINARY", "NOCASE", "RTRIM"})
_NEEDS_APPLICATION = re.compile(r"no such|unknown function|unsafe use")
"""SQLite's errors for a schema that needs the application's own functions."""
_VIOLATED_CONSTRAINT = re.compile(r"CHECK constraint failed|[\w-]+ value in ")
"""The verdicts of ``quick_check`` about a row, such as "NULL value in users.name"."""


def check_sqlite(path: Path) -> None:
    """Check the pages of a database, and walk each of its tables.

    Raises:
        VerificationFailed: the database is damaged.
        SourceFailed: this machine has no sandbox.
    """
    _read_in_child(path.absolute(), queries=())


def query_sqlite(source: TarInput, parent: Path, queries: Sequence[str]) -> list[str]:
    """Return the first column of the first row of each query, as text. The database is copied to below ``parent``.

    Raises:
        VerificationFailed: the database is damaged.
        SourceFailed: this machine has no room for the temporary file, or no sandbox.
    """
    with workspace(parent) as directory:
        path = directory.absolute() / "database"
        _write_database(source, path, parent)
        values = _read_in_child(path, queries)

    if not isinstance(values, list) or len(values) != len(queries):
        raise VerificationFailed("the SQLite database is damaged: its results are invalid")
    return list(map(str, values))


def _read_in_child(path: Path, queries: Sequence[str]) -> Any:
    """Return the JSON data that ``main`` prints for a database. The caller must check its shape."""
    result = _run_child(path, queries)

    reason = process.tail(result.stderr) or f"exit status {result.status}"
    if result.status == _NO_SANDBOX:
        raise SourceFailed(f"cannot start the sandbox for an SQLite database: {reason}", "install libseccomp2")

    damaged = f"the SQLite database is damaged: {reason}"
    if result.status != 0:
        raise VerificationFailed(damaged)

    try:
        return json.loads(result.stdout)
    except (ValueError, RecursionError) as error:
        raise VerificationFailed(damaged) from error


def _write_database(source: TarInput, path: Path, parent: Path) -> None:
    """Write the stream to ``path``, but fail before the disk is full. The error names the directory ``parent``."""
    with path.open("wb") as file:
        while block := source.read(_MEBIBYTE):
            if shutil.disk_usage(path.parent).free < _RESERVED_BYTES:
                raise SourceFailed(f"no room in {parent} to check the SQLite database", "set TMPDIR to a larger disk")
            file.write(block)


def _run_child(path: Path, queries: Sequence[str]) -> process.Completed:
    import_root = Path(__file__).parents[2]
    argv = [sys.executable, "-I", "-S", "-c", _BOOTSTRAP, str(import_root), path.as_uri(), *queries]

    try:
        return process.run(argv, deadline=_TIMEOUT_SECONDS, env=process.clean_environment())
    except process.DeadlineExceeded as error:
        raise VerificationFailed(f"the SQLite database was not checked within {_TIMEOUT_SECONDS} s") from error


# Everything below runs in the child.


def main() -> None:
    """Print as JSON the results of ``URI QUERY…`` from the command line, and without queries check the database."""
    uri, *queries = sys.argv[1:]

    # Opening the file outside the sandbox is safe, because SQLite parses nothing before the first query.
    database = sqlite3.connect(f"{uri}?mode=ro&immutable=1", uri=True)
    try:
        confine()
    except OSError as error:
        sys.stderr.write(str(error))
        sys.exit(_NO_SANDBOX)

    try:
        database.executescript("PRAGMA trusted_schema = OFF; PRAGMA cell_size_check = ON; PRAGMA temp_store = MEMORY")
        if not queries:
            _check(database)
        json.dump([str(_first_value(database, query)) for query in queries], sys.stdout)
    except (sqlite3.Error, UnicodeError, MemoryError) as error:
        sys.exit(str(error) or "out of memory")


def confine() -> None:
    """Limit this process to computing and to the files that it has open, or raise ``OSError``."""
    _lower_limit(resource.RLIMIT_AS, _MEMORY_BYTES)
    _lower_limit(resource.RLIMIT_CORE, 0)

    rules = SeccompFilter(ERRNO | errno.EPERM)
    for call in _SYSCALLS.split():
        rules.add(ALLOW, call)
    rules.load()


def _lower_limit(kind: int, limit: int) -> None:
    soft_limit, _ = resource.getrlimit(kind)
    is_unlimited = soft_limit < 0
    if is_unlimited or soft_limit > limit:
        resource.setrlimit(kind, (limit, limit))


def _check(database: sqlite3.Connection) -> None:
    """Check the pages, and count the rows of each table. Views and virtual tables are left out."""
    tables = database.execute("SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage > 0").fetchall()

    _define_missing_collations(database)
    _require_intact_pages(database)

    for (name,) in tables:
        quoted = str(name).replace('"', '""')
        query = f'SELECT count(*) FROM "{quoted}" NOT INDEXED'  # noqa: S608 - quoted above
        _first_value(database, query)


def _define_missing_collations(database: sqlite3.Connection) -> None:
    """Define the application's collations. Checking and counting need them to exist, but do not need their order."""
    for _, name in database.execute("PRAGMA collation_list").fetchall():
        if name.upper() not in _BUILT_IN_COLLATIONS:
            database.create_collation(name, lambda *_: -1)


def _require_intact_pages(database: sqlite3.Connection) -> None:
    """Raise ``sqlite3.DatabaseError`` if ``quick_check`` finds damage.

    A row that violates a constraint is data, not damage. SQLite checks the pages before the rows, so they are intact
    if the first problem is such a row.
    """
    try:
        verdict = _first_value(database, "PRAGMA quick_check(1)")
    except sqlite3.OperationalError as error:
        if _NEEDS_APPLICATION.search(str(error)):
            return  # the check cannot run, but counting still walks every table
        raise

    if verdict != "ok" and not _VIOLATED_CONSTRAINT.match(verdict):
        raise sqlite3.DatabaseError(verdict)


def _first_value(database: sqlite3.Connection, query: str) -> Any:
    row = database.execute(query).fetchone()
    return row[0]
