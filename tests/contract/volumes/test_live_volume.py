"""A restore into a volume in use replaces all of the files or none, and keeps SQLite's logs with their database."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from drkit.common.errors import RestoreFailed, TargetNotEmpty, VerificationFailed
from tests.support.volume_site import VolumeSite, contents, mounted

pytestmark = pytest.mark.hours

CREATE = "CREATE TABLE notes (body); INSERT INTO notes VALUES ('backup');"
WAL = "PRAGMA journal_mode = WAL;"
CHECKPOINT = "PRAGMA wal_checkpoint(TRUNCATE);"
UPDATE = "UPDATE notes SET body = 'live';"
UNFINISHED = "PRAGMA cache_size = 1; BEGIN; UPDATE notes SET body = randomblob(200000);"


def crash_after(site: VolumeSite, script: str) -> None:
    code = "import os, sqlite3, sys; app = sqlite3.connect('db'); app.executescript(sys.argv[1]); os._exit(0)"
    subprocess.run([sys.executable, "-Sc", code, script], cwd=site.root, check=True)


def notes(site: VolumeSite) -> list[str]:
    with closing(sqlite3.connect(site.root / "db")) as app:
        return [body for (body,) in app.execute("SELECT body FROM notes")]


def change_after_backup(site: VolumeSite) -> VolumeSite:
    (site.root / "a b").mkdir()
    (site.root / "link").symlink_to("backup")
    for name in ("a b/deleted", "n" * 255, "z"):
        (site.root / name).write_text("backup" * 10_000)
    crash_after(site, CREATE)
    site.back_up()
    shutil.rmtree(site.root / "a b")
    (site.root / "link").unlink()
    (site.root / "link").symlink_to("live")
    for name in ("n" * 255, "z"):
        (site.root / name).write_text("live")
    crash_after(site, WAL + UPDATE)
    return site


@pytest.mark.parametrize("path", [".", "db"])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param(CREATE + WAL, UPDATE, id="only the log differs"),
        pytest.param(WAL + CREATE, UPDATE + CHECKPOINT, id="the backup's rows are in its log"),
        pytest.param(CREATE, UPDATE + UNFINISHED, id="hot journal"),
    ],
)
def test_database_and_logs_come_from_the_same_time(site: VolumeSite, path: str, before: str, after: str) -> None:
    crash_after(site, before)
    site.back_up()
    crash_after(site, after)
    live = contents(site.root)
    with pytest.raises(TargetNotEmpty, match="differ from the backup"):
        site.merge(path)
    site.merge(path, volumes="existing")
    assert contents(site.root) == live
    site.merge(path, volumes="backup")
    assert notes(site) == ["backup"]


def test_old_log_is_not_restored_beside_a_newer_database(site: VolumeSite) -> None:
    crash_after(site, WAL + CREATE)
    os.link(site.root / "db", site.directory / "other name")  # so the backup has the log, instead of a copy
    site.back_up()
    crash_after(site, UPDATE)
    assert notes(site) == ["live"]  # closing removes the log
    site.merge(volumes="existing")
    with pytest.raises(TargetNotEmpty, match="log without its database"):
        site.merge("db-wal", volumes="backup")
    assert notes(site) == ["live"]
    (site.root / "db").unlink()
    site.merge(volumes="existing")
    assert notes(site) == ["backup"]


def test_deleted_database_is_not_restored_beside_a_newer_log(site: VolumeSite) -> None:
    (change_after_backup(site).root / "db").unlink()
    for prefer in ("", "existing"):
        with pytest.raises(TargetNotEmpty, match="db-wal"):
            site.merge("db", volumes=prefer)


def test_file_that_is_only_named_like_a_log_is_kept(site: VolumeSite) -> None:
    (change_after_backup(site).root / "z-journal").write_text("a diary")
    for path in ("z", "n" * 255, "."):
        site.merge(path, volumes="backup")
    assert (site.root / "z-journal").read_text() == "a diary"


def test_full_volume_keeps_every_file(site: VolumeSite) -> None:
    with mounted(site.root, "-t", "tmpfs", "-o", "size=256k", "none"):
        change_after_backup(site)
        (site.root / "filler").write_bytes(bytes(shutil.disk_usage(site.root).free - 70_000))
        live = contents(site.root)
        with pytest.raises(RestoreFailed, match="No space left"):
            site.merge(volumes="backup")
        assert contents(site.root) == live


def test_failed_rename_reverts_the_others(site: VolumeSite) -> None:
    live = contents(change_after_backup(site).root)
    for last in ("z", "n" * 255):  # whichever comes later in the archive
        with immutable(site.root / last), pytest.raises(RestoreFailed, match="previous files are in place"):
            site.merge(volumes="backup")
        assert contents(site.root) == live


@contextmanager
def immutable(path: Path) -> Iterator[None]:
    subprocess.run(["chattr", "+i", path], check=True)
    try:
        yield
    finally:
        subprocess.run(["chattr", "-i", path], check=True)


def test_damaged_chunk_costs_one_file_until_the_next_backup(site: VolumeSite) -> None:
    large = os.urandom(1_000_000)
    (site.root / "large").write_bytes(large)
    (site.root / "small").write_text("intact")
    site.back_up()
    site.damage_data()

    with pytest.raises(VerificationFailed, match="has lost data of large"):
        site.verify()

    site.lose_files()
    site.merge(volumes="backup")
    assert contents(site.root) == {"small": b"intact"}

    (site.root / "large").write_bytes(large)
    assert "stored again what was damaged in the vault: large" in site.back_up().details["warnings"][0]
    assert (site.extract() / "large").read_bytes() == large


def test_files_that_a_crash_has_replaced_stay_until_a_restore_succeeds(site: VolumeSite) -> None:
    saved = change_after_backup(site).root / ".drkit-restore/saved.1/replaced/file"
    saved.parent.mkdir(parents=True)
    saved.touch()
    with immutable(site.root / "z"), pytest.raises(RestoreFailed):
        site.merge(volumes="backup")
    assert saved.exists()
    site.merge(volumes="backup")
    assert notes(site) == ["backup"]
    assert not (site.root / ".drkit-restore").exists()


def test_directories_get_their_owner_and_mode_back_on_request(site: VolumeSite) -> None:
    inner = site.root / "outer/inner"
    inner.mkdir(mode=0o750, parents=True)
    site.back_up()
    for directory in (inner, inner.parent):
        os.chown(directory, 33, 33)
        directory.chmod(0o700)
    (site.root / ".drkit-restore").mkdir()  # left by a restore that was killed after its last rename
    site.merge()
    assert (inner.stat().st_uid, (site.root / ".drkit-restore").exists()) == (33, False)
    site.merge("outer/inner", volumes="backup")
    assert (inner.stat().st_uid, inner.stat().st_mode & 0o777, inner.parent.stat().st_uid) == (0, 0o750, 33)
