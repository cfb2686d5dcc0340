"""Copying kine's SQLite database on a local node."""

from __future__ import annotations

import fcntl
import io
import os
import sqlite3
import threading
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.k3s import K3sSettings
from drkit.cluster.nodes.datastore_type import K3sServerInspection
from drkit.cluster.nodes.inventory import LocalNode
from drkit.common.errors import SourceFailed, VerificationFailed
from drkit.common.state import open_directory
from drkit.sources.interfaces.source_kind import compare_fingerprints
from drkit.sources.k3s.datastore.embedded import fingerprint_sqlite, snapshot_sqlite
from tests.support.k3s.kine_database import TABLE, TOKEN, put


@pytest.fixture
def server(tmp_path: Path) -> K3sServerInspection:
    """Create a k3s data directory with a populated database."""
    (tmp_path / "server/db").mkdir(parents=True)
    seen = K3sServerInspection(
        K3sSettings(data_directory=str(tmp_path)), has_etcd=False, has_sqlite=True, version="v1.34.4+k3s1", token=TOKEN
    )
    with closing(connect(seen)) as database:
        database.execute("pragma journal_mode = wal")
        database.execute(TABLE)
        put(database, seen.bootstrap_key)
        put(database, "/bootstrap/000000000000")
        put(database, "/bootstrap/000000000000", deleted=1)
        for number in range(500):
            put(database, f"/registry/{number}", value=os.urandom(900))
        database.commit()
    return seen


def connect(datastore: K3sServerInspection) -> sqlite3.Connection:
    return sqlite3.connect(f"{datastore.settings.database_directory}/state.db", timeout=30, check_same_thread=False)


def copy(datastore: K3sServerInspection) -> tuple[bytes, dict[str, Any]]:
    """Return the content and details of a copy."""
    with snapshot_sqlite(LocalNode("server-1"), datastore, "20260301T120000Z-ABC") as stream:
        content = b"".join(iter(lambda: os.read(stream.fileno(), 65536), b""))
        stream.finish()
        return content, stream.details()


def differences(content: bytes, sealed: dict[str, Any], tmp_path: Path) -> list[str]:
    """Reread a copy and return its differences from the sealed details."""
    fingerprint = fingerprint_sqlite(io.BytesIO(content), tmp_path)
    return compare_fingerprints(sealed, {**asdict(fingerprint), "bootstrap": list(fingerprint.bootstrap)})


def leftovers(datastore: K3sServerInspection) -> list[str]:
    """Return the names of drkit's files next to the database."""
    return [name for name in os.listdir(datastore.settings.database_directory) if "drkit" in name]  # noqa: PTH208 - names


def test_copy_is_complete_and_leaves_no_files(server: K3sServerInspection, tmp_path: Path) -> None:
    content, details = copy(server)
    assert details == {"revision": 503, "rows": 503, "bootstrap": [server.bootstrap_key]}
    assert differences(content, details, tmp_path) == []
    assert leftovers(server) == []


def test_copy_ends_and_is_consistent_while_writes_go_on(server: K3sServerInspection, tmp_path: Path) -> None:
    """A copy that restarts at each write never ends, because this database takes longer than the pause between two."""
    with closing(connect(server)) as database, database:
        put(database, "/registry/large", value=bytes(20_000_000))
    done = threading.Event()
    gave_up = threading.Event()

    def write() -> None:
        with closing(connect(server)) as database:
            database.execute("pragma synchronous = off")
            for _ in range(50_000):
                if done.wait(0.001):
                    return
                put(database, "/registry/busy")
                database.commit()
        gave_up.set()

    writer = threading.Thread(target=write)
    writer.start()
    try:
        content, details = copy(server)
    finally:
        done.set()
        writer.join()
    assert not gave_up.is_set()
    assert details["rows"] == details["revision"] >= 504
    assert differences(content, details, tmp_path) == []


def test_leftover_copy_of_a_dead_run_is_removed(server: K3sServerInspection) -> None:
    directory = server.settings.database_directory
    for name in ("state.db.drkit-4194303-old", "state.db.drkit-note"):
        with open(f"{directory}/{name}", "wb"):  # noqa: PTH123 - the path is a string
            pass
    copy(server)
    assert leftovers(server) == ["state.db.drkit-note"]


def test_copy_of_a_run_in_another_pid_namespace_is_kept(server: K3sServerInspection, tmp_path: Path) -> None:
    (tmp_path / "server/db/state.db.drkit-4194303-running").touch()
    with open_directory(tmp_path / "server/db") as directory:
        fcntl.flock(directory, fcntl.LOCK_SH)
        copy(server)
    assert leftovers(server) == ["state.db.drkit-4194303-running"]


def test_a_damaged_database_is_refused(server: K3sServerInspection) -> None:
    with closing(connect(server)) as database:
        database.execute("pragma wal_checkpoint(truncate)")
    path = f"{server.settings.database_directory}/state.db"
    with open(path, "r+b") as file:  # noqa: PTH123 - the path is a string
        file.seek(5 * 4096)
        file.write(b"\xff" * 4096 * 20)
    with pytest.raises(SourceFailed, match=r"damaged|malformed"):
        copy(server)
    assert leftovers(server) == []


def test_copy_that_would_fill_the_disk_is_refused(
    server: K3sServerInspection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "full").mkdir()
    (tmp_path / "full/df").write_text("#!/bin/sh\necho Filesystem\necho /dev/sda1 40000000 39999500 500 100% /\n")
    (tmp_path / "full/df").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/full:{os.environ['PATH']}")
    with pytest.raises(SourceFailed, match="would fill the disk: 0 MiB are free"):
        copy(server)


def test_another_clusters_database_is_refused(server: K3sServerInspection) -> None:
    """The database cannot be restored without bootstrap data that matches the server's token."""
    with closing(connect(server)) as database:
        put(database, server.bootstrap_key, deleted=1)
        database.commit()
    with pytest.raises(SourceFailed, match="bootstrap data"):
        copy(server)


def test_truncated_or_modified_copy_fails_verification(server: K3sServerInspection, tmp_path: Path) -> None:
    content, details = copy(server)
    with pytest.raises(VerificationFailed):
        differences(content[: len(content) // 2], details, tmp_path)
    with pytest.raises(VerificationFailed):
        differences(content[:8192] + b"\xff" * 8192 + content[16384:], details, tmp_path)
    assert differences(content, {**details, "rows": 504}, tmp_path) == ["rows is 503, expected 504"]
