"""Load a dump with pg_restore, in one transaction or in sections.

A load in one transaction leaves nothing behind if it is interrupted. A load in sections is faster: it creates the
tables, loads the rows, then builds indexes and constraints in parallel. If it is interrupted, ``drkit.restore.aside``
drops the staging database.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from drkit import process
from drkit.errors import RestoreFailed
from drkit.postgres.connection import libpq_environment
from drkit.sink import Sink

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from drkit.postgres.connection import Dsn

DEADLINE = 24 * 3600.0

SESSION_OPTIONS = "-c max_parallel_maintenance_workers=2 -c statement_timeout=0 -c lock_timeout=0"


def arguments(program: Sequence[str], database: str, extra: Sequence[str] = ()) -> list[str]:
    """Return a pg_restore command line. All connection parameters but the database come from the environment."""
    name = database.replace("\\", "\\\\").replace("'", "\\'")
    return [*program, "--exit-on-error", "--no-password", f"--dbname=dbname='{name}'", *extra]


@contextmanager
def session(dsn: Dsn) -> Iterator[tuple[dict[str, str], tuple[int, ...]]]:
    """Yield the environment and file descriptors for pg_restore, including ``SESSION_OPTIONS``."""
    with libpq_environment(dsn) as (env, descriptors):
        yield {**env, "PGOPTIONS": f"{env.get('PGOPTIONS', '')} {SESSION_OPTIONS}".strip()}, descriptors


@contextmanager
def loader(program: Sequence[str], dsn: Dsn) -> Iterator[Sink]:
    """Start pg_restore to load a custom-format dump from stdin in one transaction."""
    with session(dsn) as (env, descriptors):
        sink = Sink(arguments(program, dsn.database, ["--single-transaction"]), env, descriptors, name="pg_restore")
    try:
        yield sink
    finally:
        sink.stop()


@contextmanager
def to_script(program: Sequence[str], env: dict[str, str]) -> Iterator[Sink]:
    """Start pg_restore to convert a custom-format dump on stdin into a data script on stdout."""
    sink = Sink([*program, "--data-only", "--file=-"], env, output=True, name="pg_restore")
    try:
        yield sink
    finally:
        sink.stop()


def directory(program: Sequence[str], dsn: Dsn, dump: Path, how: str = "--single-transaction") -> None:
    """Load a directory dump, atomically unless ``mode_option`` is ``--jobs=…``.

    Raises:
        RestoreFailed: pg_restore failed.
    """
    with libpq_environment(dsn) as (env, descriptors):
        argv = arguments(program, dsn.database, [how, "--format=directory", str(dump)])
        result = process.run(argv, deadline=DEADLINE, env=env, pass_fds=descriptors)
    if result.status != 0:
        raise RestoreFailed(f"pg_restore ended with status {result.status}\n{process.tail(result.stderr)}")
