"""Helpers for starting a local PostgreSQL server."""

from __future__ import annotations

import os
import pwd
import time
from typing import TYPE_CHECKING

from drkit import process
from drkit.errors import DrkitError

if TYPE_CHECKING:
    import subprocess
    from pathlib import Path

    from drkit.postgres.connection import Dsn

START_SECONDS = 60.0


def unprivileged() -> str | None:
    """Return the user to run PostgreSQL as if drkit is root, which PostgreSQL refuses; otherwise ``None``."""
    if os.geteuid() != 0:
        return None
    try:
        return pwd.getpwnam("postgres").pw_name
    except KeyError:
        return "nobody"


def wait_until_ready(dsn: Dsn, server: subprocess.Popen[bytes], log: Path) -> None:
    """Wait until the server accepts connections.

    Raises:
        DrkitError: the server exited or timed out. The message includes the end of its log.
    """
    import psycopg  # noqa: PLC0415 - slow import

    deadline = time.monotonic() + START_SECONDS
    while True:
        try:
            dsn.connect().close()
        except psycopg.OperationalError as error:
            if server.poll() is not None or time.monotonic() > deadline:
                raise DrkitError(f"PostgreSQL did not start\n{process.tail(log.read_text(errors='replace'))}") from error
            time.sleep(0.05)  # a successful connection is the only sign of readiness
        else:
            return
