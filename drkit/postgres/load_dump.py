"""Load a dump with pg_restore, in one transaction or in sections.

A load in one transaction leaves nothing behind if it is interrupted. A load in sections is faster: it creates the
tables, loads the rows, then builds indexes and constraints in parallel. If it is interrupted, the restore
drops the staging database.
"""

from __future__ import annotations

import re
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Protocol

from drkit.common import process
from drkit.common.errors import RestoreFailed
from drkit.common.piped_process import PipedProcess
from drkit.postgres.connection import libpq_environment

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from drkit.postgres.connection import Dsn


LOAD_TIMEOUT_SECONDS = 24 * 3600.0

SESSION_OPTIONS = "-c max_parallel_maintenance_workers=2 -c statement_timeout=0 -c lock_timeout=0"

PRE_DATA_OPTIONS = ("--section=pre-data", "--no-privileges")
DATA_OPTIONS = ("--section=data",)
POST_DATA_OPTIONS = ("--section=post-data", "--no-privileges")
"""Privileges are restored last, because an owner may have revoked their own."""
_PRIVILEGES = re.compile(r"^\d+; \d+ \d+ (DEFAULT )?ACL ")
"""Matches the ACL entries of ``pg_restore --list``."""


def pg_restore_command(program: Sequence[str], database: str, extra: Sequence[str] = ()) -> list[str]:
    """Return a pg_restore command line. All connection parameters but the database come from the environment."""
    name = database.replace("\\", "\\\\").replace("'", "\\'")
    return [*program, "--exit-on-error", "--no-password", f"--dbname=dbname='{name}'", *extra]


@contextmanager
def restore_environment(dsn: Dsn) -> Iterator[tuple[dict[str, str], tuple[int, ...]]]:
    """Yield the environment and file descriptors for pg_restore, including ``SESSION_OPTIONS``."""
    with libpq_environment(dsn) as (env, descriptors):
        yield {**env, "PGOPTIONS": f"{env.get('PGOPTIONS', '')} {SESSION_OPTIONS}".strip()}, descriptors


@contextmanager
def transaction_loader(program: Sequence[str], dsn: Dsn) -> Iterator[PipedProcess]:
    """Start pg_restore to load a custom-format dump from stdin in one transaction."""
    with restore_environment(dsn) as (env, descriptors):
        sink = PipedProcess(
            pg_restore_command(program, dsn.database, ["--single-transaction"]), env, descriptors, name="pg_restore"
        )
    try:
        yield sink
    finally:
        sink.stop()


@contextmanager
def script_converter(program: Sequence[str], env: dict[str, str]) -> Iterator[PipedProcess]:
    """Start pg_restore to convert a custom-format dump on stdin into a data script on stdout."""
    sink = PipedProcess([*program, "--data-only", "--file=-"], env, output=True, name="pg_restore")
    try:
        yield sink
    finally:
        sink.stop()


def load_directory_dump(
    program: Sequence[str], dsn: Dsn, dump: Path, mode_option: str = "--single-transaction"
) -> None:
    """Load a directory dump, atomically unless ``mode_option`` is ``--jobs=…``.

    Raises:
        RestoreFailed: pg_restore failed.
    """
    with libpq_environment(dsn) as (env, descriptors):
        argv = pg_restore_command(program, dsn.database, [mode_option, "--format=directory", str(dump)])
        result = process.run(argv, deadline=LOAD_TIMEOUT_SECONDS, env=env, pass_fds=descriptors)
    if result.status != 0:
        raise RestoreFailed(f"pg_restore ended with status {result.status}\n{process.tail(result.stderr)}")


class DataLoader(Protocol):
    """Loads the data section of a streamed dump. ``write`` and ``finish`` raise ``RestoreFailed``."""

    def write(self, block: bytes) -> None: ...

    def finish(self) -> None:
        """Wait for the load and check that it succeeded."""
        ...

    def stop(self) -> None:
        """Terminate the load if it is still running."""
        ...


class SchemaLoader(DataLoader, Protocol):
    """Loads the pre-data section, which needs only the beginning of the dump."""

    def offer(self, block: bytes) -> bool:
        """Write a block, or return false if the section is complete. Raises ``RestoreFailed``."""
        ...


class SectionRunner(Protocol):
    """Runs pg_restore for each section of a dump."""

    def start_pre_data(self) -> SchemaLoader: ...

    def start_data(self) -> DataLoader: ...

    def run_post_data(self, head: bytes) -> None:
        """Restore indexes, constraints, triggers and privileges from the dump's head. Raises ``RestoreFailed``."""
        ...


def post_data_entries(post_data_list: Sequence[str], full_list: Sequence[str]) -> list[str]:
    """Return the ``--use-list`` lines for post-data and privileges, given two ``pg_restore --list`` outputs."""
    entries = [line for line in post_data_list if line[:1].isdigit()]
    return [*entries, *filter(_PRIVILEGES.match, full_list)]


class SectionLoad:
    """A ``DumpLoader`` that loads a dump section by section, in one pass.

    All definitions precede the rows, so the head of the dump is kept in memory for the post-data section.
    """

    def __init__(self, sections: SectionRunner) -> None:
        self._sections = sections
        self._cleanup = ExitStack()
        self._head: list[bytes] = []
        self._schema_loader: SchemaLoader | None = sections.start_pre_data()
        self._cleanup.callback(self._schema_loader.stop)
        self._data_loader: DataLoader | None = None

    def write(self, block: bytes) -> None:
        if self._data_loader is not None:
            self._data_loader.write(block)
            return
        assert self._schema_loader is not None  # noqa: S101 - one loader is always set
        self._head.append(block)
        if not self._schema_loader.offer(block):
            self._start_data()

    def finish(self) -> None:
        if self._data_loader is None:  # the dump ended while pre-data was still running
            assert self._schema_loader is not None  # noqa: S101 - one loader is always set
            self._schema_loader.finish()
            self._start_data()
        assert self._data_loader is not None  # noqa: S101 - set by _start_data()
        self._data_loader.finish()
        self._sections.run_post_data(b"".join(self._head))

    def stop(self) -> None:
        self._cleanup.close()

    def _start_data(self) -> None:
        """Start the data section and replay the buffered head into it."""
        self._schema_loader = None
        self._data_loader = self._sections.start_data()
        self._cleanup.callback(self._data_loader.stop)
        for block in self._head:
            self._data_loader.write(block)


@contextmanager
def section_loader(sections: SectionRunner) -> Iterator[SectionLoad]:
    """Start a load in sections, into an empty database that is not in use."""
    load = SectionLoad(sections)
    try:
        yield load
    finally:
        load.stop()
