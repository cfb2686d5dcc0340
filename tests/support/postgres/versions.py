"""The versions of PostgreSQL in the tests. They come from conda-forge, so that they do not depend on the machine."""

from __future__ import annotations

import functools
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from drkit_lab import postgres as lab_postgres
from drkit_lab.packages import POSTGRESQL_MAJOR, install_postgresql
from drkit_lab.postgres import LabPostgres

OLDEST = 15
DEFAULT = POSTGRESQL_MAJOR
NEWEST = 18


@functools.cache
def bin_dir(major: int = DEFAULT) -> Path:
    """Return the programs of a version. The result is kept, because some tests move the cache."""
    return install_postgresql(major)


@contextmanager
def on_path(major: int) -> Iterator[Path]:
    """Let drkit find a version, and yield its ``bin`` directory.

    The directory comes last, because it also has programs such as ``openssl``.
    """
    directory = str(bin_dir(major))
    os.environ["PATH"] += os.pathsep + directory
    try:
        yield bin_dir(major)
    finally:
        # Fixtures of different scopes do not end in reverse order, so the earlier value may be out of date.
        before, _, after = os.environ["PATH"].rpartition(os.pathsep + directory)
        os.environ["PATH"] = before + after


@contextmanager
def run_server(directory: Path, major: int = DEFAULT, settings: dict[str, str] | None = None) -> Iterator[LabPostgres]:
    """Run a server that has pgvector and PostGIS, or the machine's own if the settings load pg_cron."""
    if "pg_cron" in (settings or {}).get("shared_preload_libraries", ""):
        with lab_postgres.server(directory, _major_with_pg_cron(), settings) as server:
            yield server
        return

    with on_path(major) as programs, lab_postgres.server(directory, major, settings, bin_dirs=[programs]) as server:
        yield server


def _major_with_pg_cron() -> int:
    """Return the version for which ``tools/setup`` has installed pg_cron. conda-forge has no such package."""
    for control in Path("/usr/share/postgresql").glob("*/extension/pg_cron.control"):
        return int(control.parent.parent.name)

    pytest.skip("pg_cron is not installed")
