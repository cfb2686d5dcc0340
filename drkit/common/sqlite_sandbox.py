"""Read an untrusted SQLite database in a child process that can do nothing else.

The child opens the file, then gives up all system calls except those for memory and its open files. That needs
neither namespaces nor Landlock, so it also works in a restricted pod. Its answer is untrusted too.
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
_SYSCALLS = "read pread64 lseek fstat newfstatat write close brk mmap mremap munmap futex rt_sigreturn exit_group"
_SECONDS = 3600
_BLOCK = 1024 * 1024
_MEMORY_BYTES = 2048 * _BLOCK
_RESERVED_BYTES = 64 * _BLOCK
"""The disk space that is left for the other sources of a backup."""
_NO_SANDBOX = 3


def count_sqlite_rows(source: TarInput, parent: Path) -> dict[str, int]:
    """Check a database and return its rows by table. It is copied to a temporary directory under ``parent``.

    Raises:
        VerificationFailed: the database is damaged.
        SourceFailed: this machine has no room for the copy, or no sandbox.
    """
    counts = _read_in_child(source, parent, ())
    if not isinstance(counts, dict) or not all(isinstance(rows, int) and 0 <= rows < 2**63 for rows in counts.values()):
        raise VerificationFailed("the SQLite database is damaged: its row counts are invalid")
    return counts


def query_sqlite(source: TarInput, parent: Path, queries: Sequence[str]) -> list[str]:
    """Return the first value of each query. Raises as ``count_sqlite_rows`` does."""
    values = _read_in_child(source, parent, queries)
    if not isinstance(values, list) or len(values) != len(queries):
        raise VerificationFailed("the SQLite database is damaged: its results are invalid")
    return list(map(str, values))


def _read_in_child(source: TarInput, parent: Path, queries: Sequence[str]) -> Any:
    with workspace(parent) as directory:
        path = directory.absolute() / "database"
        with path.open("wb") as file:
            while block := source.read(_BLOCK):
                if shutil.disk_usage(directory).free < _RESERVED_BYTES:
                    raise SourceFailed(
                        f"no room in {parent} to check the SQLite database", "set TMPDIR to a larger disk"
                    )
                file.write(block)
        argv = [sys.executable, "-I", "-S", "-c", _BOOTSTRAP, str(Path(__file__).parents[2]), path.as_uri(), *queries]
        try:
            result = process.run(argv, deadline=_SECONDS, env=process.clean_environment())
        except process.DeadlineExceeded as error:
            raise VerificationFailed(f"the SQLite database was not checked within {_SECONDS} s") from error
    reason = process.tail(result.stderr) or f"exit status {result.status}"
    if result.status == _NO_SANDBOX:
        raise SourceFailed(f"cannot start the sandbox for an SQLite database: {reason}", "install libseccomp2")
    try:
        return json.loads(result.stdout if result.status == 0 else b"")
    except (ValueError, RecursionError) as error:
        raise VerificationFailed(f"the SQLite database is damaged: {reason}") from error


def main() -> None:
    """Print as JSON the results of ``URI QUERY…`` from the command line, or without queries the row counts."""
    uri, *queries = sys.argv[1:]
    database = sqlite3.connect(f"{uri}?mode=ro&immutable=1", uri=True)  # SQLite parses nothing before the first query
    try:
        confine()
    except OSError as error:
        sys.stderr.write(str(error))
        sys.exit(_NO_SANDBOX)
    try:
        database.executescript("PRAGMA trusted_schema = OFF; PRAGMA cell_size_check = ON; PRAGMA temp_store = MEMORY")
        json.dump([str(database.execute(query).fetchone()[0]) for query in queries] or _count(database), sys.stdout)
    except (sqlite3.Error, UnicodeError, MemoryError) as error:
        sys.exit(str(error) or "out of memory")


def confine() -> None:
    """Limit this process to computing and to the files that it has open, or raise ``OSError``."""
    for kind, limit in ((resource.RLIMIT_AS, _MEMORY_BYTES), (resource.RLIMIT_CORE, 0)):
        if not 0 <= resource.getrlimit(kind)[0] <= limit:
            resource.setrlimit(kind, (limit, limit))
    rules = SeccompFilter(ERRNO | errno.EPERM)
    for call in _SYSCALLS.split():
        rules.add(ALLOW, call)
    rules.load()


def _count(database: sqlite3.Connection) -> dict[str, int]:
    """Count rows without views and virtual tables."""
    tables = database.execute("SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage > 0").fetchall()
    # quick_check and count(*) need the application's collations to exist, but not their order.
    for _, name in database.execute("PRAGMA collation_list").fetchall():
        if name.upper() not in {"BINARY", "NOCASE", "RTRIM"}:
            database.create_collation(name, lambda *_: -1)
    try:
        # A row that violates a constraint is data, not damage. The pages are checked before the rows.
        (verdict,) = database.execute("PRAGMA quick_check(1)").fetchone()
    except sqlite3.OperationalError as error:
        if not re.search("no such|unknown function|unsafe use", str(error)):
            raise
        verdict = "ok"  # the schema needs the application's own functions; counting still walks every table
    if not re.match(r"ok$|CHECK constraint failed|[\w-]+ value in ", verdict):
        raise sqlite3.DatabaseError(verdict)
    counts = {}
    for (name,) in tables:
        quoted = str(name).replace('"', '""')
        query = f'SELECT count(*) FROM "{quoted}" NOT INDEXED'  # noqa: S608 - quoted above
        counts[str(name)] = database.execute(query).fetchone()[0]
    return counts
