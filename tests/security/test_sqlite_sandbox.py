"""A tenant's SQLite database is parsed only in a confined process."""

from __future__ import annotations

import io
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from drkit.common import sqlite_sandbox
from drkit.common.errors import SourceFailed, VerificationFailed

EXPLOIT = """
import os, socket
from drkit.common.sqlite_sandbox import confine
parent = os.getppid()
confine()
for attack in (
    lambda: open("/etc/passwd"), socket.socket, os.fork, lambda: os.kill(parent, 0),
    lambda: os.execv("/bin/true", ["x"]), lambda: bytes(3 << 30),
):
    try:
        attack()
    except (PermissionError, MemoryError):
        print("denied")
"""


@pytest.fixture
def database(tmp_path: Path) -> Path:
    with closing(sqlite3.connect(tmp_path / "db")) as connection:
        connection.executescript(
            "PRAGMA journal_mode = WAL; CREATE TABLE notes AS SELECT zeroblob(50000);"
            "CREATE VIRTUAL TABLE f USING fts5(x)"
        )
    return tmp_path / "db"


def test_exploit_in_sqlite_reaches_no_file_network_or_process(database: Path, tmp_path: Path) -> None:
    result = subprocess.run([sys.executable, "-c", EXPLOIT], capture_output=True, text=True, check=True)
    assert result.stdout.split() == ["denied"] * 6
    with pytest.raises(VerificationFailed, match="unable to open"):
        sqlite_sandbox.query_sqlite(io.BytesIO(database.read_bytes()), tmp_path, [f"ATTACH '{database}' AS other"])


def test_damaged_or_oversized_database_is_refused(
    database: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = database.read_bytes()
    sqlite_sandbox.check_sqlite(database)
    database.write_bytes(content[:20000])
    with pytest.raises(VerificationFailed, match="malformed"):
        sqlite_sandbox.check_sqlite(database)
    monkeypatch.setattr(sqlite_sandbox, "_RESERVED_BYTES", shutil.disk_usage(tmp_path).total)
    with pytest.raises(SourceFailed, match="no room"):
        sqlite_sandbox.query_sqlite(io.BytesIO(content), tmp_path, ["SELECT 1"])
