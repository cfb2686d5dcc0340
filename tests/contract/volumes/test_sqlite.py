"""A volume's SQLite databases are stored in a consistent state. The real SQLite writes them, and judges the copies."""

from __future__ import annotations

import os
import shutil
import sqlite3
import struct
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from drkit.sources.volumes.agent import sqlite_files, sqlite_wal
from drkit.sources.volumes.agent.scan import Listing, Walk, open_regular
from drkit.sources.volumes.agent.sqlite_snapshot import LiveDatabase, NoCopy
from tests.support.busy_applications import writing
from tests.support.volume_site import VolumeSite, contents, settle, volume_site

pytestmark = pytest.mark.hours

CONTROLLER = cast("Any", SimpleNamespace(steps=0))
WAL = "PRAGMA journal_mode = WAL;"
ACCOUNTS = """
    CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance, token UNIQUE, filler);
    WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {rows})
    INSERT INTO accounts SELECT i, 0, randomblob(16), randomblob(900) FROM n;
"""
TRANSFER = """
    BEGIN IMMEDIATE;
    UPDATE accounts SET balance = balance - 1, token = randomblob(16) WHERE id = (SELECT 1 + abs(random()) % {rows});
    INSERT INTO accounts VALUES (NULL, 1, randomblob(16), randomblob(900));
    COMMIT;
"""


def crash_after(path: Path, script: str) -> None:
    code = "import os, sqlite3, sys; app = sqlite3.connect(sys.argv[1]); app.executescript(sys.argv[2]); os._exit(0)"
    subprocess.run([sys.executable, "-Sc", code, path, script], check=True)


def count_accounts(path: Path) -> int:
    """Return the rows of a database that is intact, and has no half of a transfer."""
    with closing(sqlite3.connect(path)) as database:
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        balance, rows = database.execute("SELECT sum(balance), count(*) FROM accounts").fetchone()

    assert balance == 0
    return int(rows)


def bank(directory: Path, pragmas: str, *, rows: int, rate: float = 50) -> Any:
    """Return an application that has no busy timeout, so that any lock of drkit's makes a write fail."""
    setup = f"app = sqlite3.connect('db', timeout=0); app.executescript({pragmas + ACCOUNTS.format(rows=rows)!r})"
    return writing(directory, setup, f"app.executescript({TRANSFER.format(rows=rows)!r})", rate=rate)


def copy_database(path: Path, scratch: Path) -> Path:
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        with open_regular(str(path)) as handle:
            live = LiveDatabase(handle, directory=directory, name=path.name, scratch=scratch, controller=CONTROLLER)
            with live.copy() as copy:
                return Path(shutil.copyfile(f"/proc/self/fd/{copy}", scratch / "copy"))
    finally:
        os.close(directory)


@pytest.fixture
def on_disk() -> Iterator[Path]:
    """Return a directory on a real file system. The usual one is in memory."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        yield Path(directory)


# The copy


@pytest.mark.parametrize(
    "pragmas",
    [
        f"{WAL} PRAGMA wal_autocheckpoint = 20;",
        f"PRAGMA page_size = 1024; PRAGMA locking_mode = EXCLUSIVE; {WAL}",
        "PRAGMA journal_mode = DELETE; PRAGMA synchronous = OFF;",
        "PRAGMA journal_mode = PERSIST;",
        "PRAGMA journal_mode = MEMORY;",
        "PRAGMA locking_mode = EXCLUSIVE;",
    ],
)
def test_copy_is_consistent_and_no_write_fails(on_disk: Path, pragmas: str) -> None:
    with bank(on_disk, pragmas, rows=4000, rate=100) as application:
        counts = [count_accounts(copy_database(on_disk / "db", on_disk)) for _ in range(5)]

    assert counts == sorted(counts)
    assert application["rounds"] > 0
    assert application["failures"] == 0


@pytest.mark.parametrize(
    "script",
    [
        pytest.param("", id="all rows are in the log"),
        pytest.param("DELETE FROM accounts WHERE id > 9; VACUUM;", id="shrunk"),
        pytest.param("PRAGMA wal_checkpoint(RESTART); DELETE FROM accounts WHERE id = 1;", id="old frames"),
        pytest.param("PRAGMA cache_size = 1; BEGIN; UPDATE accounts SET balance = 1;", id="unfinished transaction"),
    ],
)
def test_log_is_applied_exactly_as_sqlite_does(tmp_path: Path, script: str) -> None:
    crash_after(tmp_path / "db", WAL + ACCOUNTS.format(rows=300) + script)
    copy = copy_database(tmp_path / "db", tmp_path).read_bytes()

    count_accounts(tmp_path / "db")  # SQLite applies the log when it closes the database
    assert copy == (tmp_path / "db").read_bytes()


@pytest.mark.slow
def test_log_is_read_without_the_rights_of_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def report(_: int, database: int) -> None:
        os.pwrite(database, b"%d %d " % (os.getuid(), len(os.getgroups()) if is_root else 0), 0)
        with pytest.raises(OSError, match="Too many open files"):
            os.open("/etc/passwd", os.O_RDONLY)

    is_root = os.geteuid() == 0
    crash_after(tmp_path / "db", WAL + ACCOUNTS.format(rows=1))
    monkeypatch.setattr(sqlite_wal, "write_committed_pages", report)
    assert copy_database(tmp_path / "db", tmp_path).read_bytes().startswith(b"%d 0 " % (os.geteuid() or 65534))


@pytest.mark.slow
def test_hostile_logs_reach_no_other_file_and_fill_no_disk(tmp_path: Path) -> None:
    crash_after(tmp_path / "db", WAL + ACCOUNTS.format(rows=1))
    log = tmp_path / "db-wal"
    genuine = log.read_bytes()

    # One valid frame, which claims that the database has 8 TB.
    frame, page = struct.pack(">II", 1, 2**31), bytes(4096)
    first, second = struct.unpack(">II", genuine[24:32])
    for even, odd in struct.iter_unpack("<II", frame + page):
        first = (first + even + second) % 2**32
        second = (second + odd + first) % 2**32
    log.write_bytes(genuine[:32] + frame + genuine[16:24] + struct.pack(">II", first, second) + page)
    with pytest.raises(NoCopy, match="cannot be applied"):
        copy_database(tmp_path / "db", tmp_path)

    os.truncate(log, shutil.disk_usage(tmp_path).total)
    with pytest.raises(NoCopy, match="no room"):
        copy_database(tmp_path / "db", tmp_path)

    (tmp_path / "other").write_bytes(genuine)
    log.unlink()
    log.symlink_to("other")
    with pytest.raises(NoCopy, match="db-wal is not a regular file"):
        copy_database(tmp_path / "db", tmp_path)


def test_only_new_files_of_whole_pages_are_opened(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def search(*, now: int) -> tuple[list[str], set[str]]:
        opened.clear()
        with tempfile.TemporaryFile() as spool:
            listing = Listing(Walk(CONTROLLER), since=now, spool=spool)
            return sqlite_files.find_databases(listing, (), tmp_path), set(opened) - {"."}

    def has_header(path: str) -> bool:
        opened.append(path)
        return original(path)

    opened: list[str] = []
    original = sqlite_files._has_header
    monkeypatch.setattr(sqlite_files, "_has_header", has_header)
    (tmp_path / "volume").mkdir()
    monkeypatch.chdir(tmp_path / "volume")
    crash_after(Path("photo.jpg"), ACCOUNTS.format(rows=1))
    Path("pages.db").write_bytes(bytes(4096))
    Path("text.db").write_text("no database")

    later = Path("text.db").stat().st_ctime_ns + 10**10
    assert search(now=later) == (["photo.jpg"], {"photo.jpg", "pages.db"})
    assert search(now=later) == (["photo.jpg"], {"photo.jpg"})


# The backup


def mount_read_only(site: VolumeSite, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the agent a read-only mount, which shows that it writes nothing beside a database."""
    script = 'mount --bind -o ro "$0" "$0" && exec "$@"'
    prefix = ["unshare", "-m", "sh", "-c", script, str(site.root)]
    attach = site.node.attach
    monkeypatch.setattr(site.node, "attach", lambda argv: attach([*prefix, *argv]))


@pytest.mark.parametrize("mode", ["WAL", "DELETE"])
def test_every_backup_of_a_busy_database_is_sound(
    on_disk: Path, monkeypatch: pytest.MonkeyPatch, record_property: Any, mode: str
) -> None:
    rows = 10_000
    with volume_site(on_disk) as site, bank(site.root, f"PRAGMA journal_mode = {mode};", rows=rows) as application:
        mount_read_only(site, monkeypatch)
        for file in site.root.iterdir():
            if file.name != "db-journal":
                os.chown(file, 1234, 5678)
                file.chmod(0o600)

        for _ in range(2):
            details = site.back_up().details
            assert (details["sqlite"], details["warnings"]) == (["db"], [])

            extracted = site.extract()
            assert [file.name for file in extracted.iterdir()] == ["db"]
            rows, earlier_rows = count_accounts(extracted / "db"), rows
            assert rows > earlier_rows

    assert application["failures"] == 0
    record_property("longest_write_seconds", application["longest"])


def test_commit_to_the_log_alone_is_backed_up_and_comes_back_with_the_files_metadata(relayed: VolumeSite) -> None:
    site = relayed
    path = site.root / "db"
    crash_after(path, ACCOUNTS.format(rows=5) + WAL)
    os.chown(path, 1234, 5678)
    path.chmod(0o640)
    settle(site.root)
    (site.root / "newest").touch()  # Borg does not cache the newest file
    site.back_up()

    crash_after(path, TRANSFER.format(rows=1))
    live = path.stat()
    entry = site.back_up()
    assert (entry.details["sqlite"], entry.details["files"]) == (["db"], 2)
    assert site.verify() == []

    site.lose_files()
    site.load()
    restored = path.stat()
    assert contents(site.root).keys() == {"db", "newest"}
    assert (restored.st_uid, restored.st_gid, restored.st_mode) == (1234, 5678, live.st_mode)
    assert restored.st_mtime_ns == live.st_mtime_ns
    assert count_accounts(path) == 6


def test_running_application_cannot_write_its_log_into_the_restored_file(site: VolumeSite) -> None:
    crash_after(site.root / "db", ACCOUNTS.format(rows=5) + WAL)
    site.back_up()

    with closing(sqlite3.connect(site.root / "db")) as application:
        application.executescript(TRANSFER.format(rows=1))
        site.merge("db", volumes="backup")
        application.execute("PRAGMA wal_checkpoint")

    assert count_accounts(site.root / "db") == 5


def test_damaged_database_fails_the_verification_and_one_without_a_copy_keeps_its_logs(site: VolumeSite) -> None:
    for name in ("damaged", "crashed"):
        crash_after(site.root / name, ACCOUNTS.format(rows=300))
    with (site.root / "damaged").open("r+b") as file:
        file.seek(20 * 4096)
        file.write(bytes(4096))
    crash_after(site.root / "crashed", "PRAGMA cache_size = 1; BEGIN; UPDATE accounts SET balance = 1;")

    details = site.back_up().details
    assert details["sqlite"] == ["damaged"]
    assert details["warnings"][0].endswith("crashed (it has an unfinished transaction)")

    (finding,) = site.verify()
    assert finding.is_failure
    assert finding.message.startswith("damaged: the SQLite database is damaged")
    assert count_accounts(site.extract() / "crashed") == 300
