"""A restore into a volume in use replaces all of the files or none, and keeps SQLite's logs with their database."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from drkit.sources.volumes.volume_merge import merge_files

from drkit.cluster.kube.client import connect
from drkit.cluster.nodes.inventory import LocalNode
from drkit.common.errors import SourceFailed, TargetNotEmpty, VerificationFailed
from drkit.sources.volumes.volume_claims import ClaimAccess
from tests.contract.restore.test_mounted_volumes import contents
from tests.support.kube.api_server import memory_api
from tests.support.vault.memory_vault import MemoryVault, store_source
from tests.support.volume_site import NAME, Cluster

CREATE = "CREATE TABLE notes (body); INSERT INTO notes VALUES ('backup');"
WAL, CHECKPOINT = "PRAGMA journal_mode = WAL;", "PRAGMA wal_checkpoint(TRUNCATE);"
UPDATE = "UPDATE notes SET body = 'live';"
UNFINISHED = "PRAGMA cache_size = 1; BEGIN; UPDATE notes SET body = randomblob(200000);"


class Volume:
    def __init__(self, cluster: Cluster) -> None:
        cluster.bind()
        self.root, self.programs = cluster.path, cluster.path.with_name("bin")
        self._cluster, self._node, self._vault = cluster, LocalNode("k3s-w1"), MemoryVault("cluster")

    def back_up(self) -> None:
        self.entry = store_source(self._vault, self._cluster.source(self._node))

    def restore(self, path: str = ".", prefer: str = "backup") -> None:
        access = ClaimAccess(connect(self._cluster.api.access), NAME, lambda _: self._node)
        with access.open(writable=True) as directory:
            merge_files(directory, self._vault, self.entry, (path,), prefer=prefer)

    def crash_after(self, script: str) -> None:
        code = "import os, sqlite3, sys; app = sqlite3.connect('db'); app.executescript(sys.argv[1]); os._exit(0)"
        subprocess.run([sys.executable, "-Sc", code, script], cwd=self.root, check=True)

    def notes(self) -> list[str]:
        with closing(sqlite3.connect(self.root / "db")) as app:
            return [body for (body,) in app.execute("SELECT body FROM notes")]

    def before(self, program: str, arguments: str, action: str) -> None:
        """Run an action before each call of a program whose arguments match a pattern."""
        self.programs.mkdir(exist_ok=True)
        real = shutil.which(program, path=os.defpath)
        (self.programs / program).write_text(f'#!/bin/sh\ncase "$*" in {arguments}) {action};; esac; exec {real} "$@"')
        (self.programs / program).chmod(0o755)


@pytest.fixture
def volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Volume]:
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    with memory_api() as api:
        yield Volume(Cluster(api, tmp_path))


@pytest.fixture
def changed(volume: Volume) -> Volume:
    """Return a volume with changed and deleted files, of which ``z`` is restored last."""
    (volume.root / "a b").mkdir()
    (volume.root / "link").symlink_to("backup")
    for name in ("a b/deleted", "n" * 255, "z"):
        (volume.root / name).write_text("backup" * 1000)
    volume.crash_after(CREATE)
    volume.back_up()
    shutil.rmtree(volume.root / "a b")
    (volume.root / "link").unlink()
    (volume.root / "link").symlink_to("live")
    for name in ("n" * 255, "z"):
        (volume.root / name).write_text("live")
    volume.crash_after(WAL + UPDATE)
    return volume


@pytest.mark.parametrize("path", [".", "db"])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param(CREATE + WAL, UPDATE, id="only the log differs"),
        pytest.param(WAL + CREATE, UPDATE + CHECKPOINT, id="the backup's rows are in its log"),
        pytest.param(CREATE, UPDATE + UNFINISHED, id="hot journal"),
    ],
)
def test_database_and_logs_come_from_the_same_time(volume: Volume, path: str, before: str, after: str) -> None:
    volume.crash_after(before)
    volume.back_up()
    volume.crash_after(after)
    live = contents(volume.root)
    with pytest.raises(TargetNotEmpty, match="differ from the backup"):
        volume.restore(path, "")
    volume.restore(path, "existing")
    assert contents(volume.root) == live
    volume.restore(path)
    assert volume.notes() == ["backup"]


def test_old_log_is_not_restored_beside_a_newer_database(volume: Volume) -> None:
    volume.crash_after(WAL + CREATE)
    volume.back_up()
    volume.crash_after(UPDATE)
    assert volume.notes() == ["live"]  # closing removes the log
    volume.restore(prefer="existing")
    with pytest.raises(TargetNotEmpty, match="log without its database"):
        volume.restore("db-wal")
    assert volume.notes() == ["live"]
    (volume.root / "db").unlink()
    volume.restore(prefer="existing")
    assert volume.notes() == ["backup"]


def test_deleted_database_is_not_restored_beside_a_newer_log(changed: Volume) -> None:
    (changed.root / "db").unlink()
    for prefer in ("", "existing"):
        with pytest.raises(TargetNotEmpty, match="db-wal"):
            changed.restore("db", prefer)


def test_file_that_is_only_named_like_a_log_is_kept(changed: Volume) -> None:
    (changed.root / "z-journal").write_text("a diary")
    for path in ("z", "n" * 255, "."):
        changed.restore(path)
    assert (changed.root / "z-journal").read_text() == "a diary"


@pytest.mark.parametrize(
    ("program", "arguments", "action", "message"),
    [
        ("tar", "--extract*", "ulimit -f 4; trap '' XFSZ", "Wrote only|too large"),
        ("tar", "*--directory*", "echo >>.drkit-restore/files/z", "differ from the backup: z; nothing was changed"),
        ("mv", "*files/./z*", "exit 1", "previous files are in place"),
        ("mv", "*files/./z*", "kill -TERM 0", "previous files are in place"),
    ],
    ids=["no room", "verification", "rename", "signal"],
)
def test_failure_leaves_every_file(changed: Volume, program: str, arguments: str, action: str, message: str) -> None:
    live = contents(changed.root)
    changed.before(program, arguments, action)
    with pytest.raises((SourceFailed, VerificationFailed), match=message):
        changed.restore()
    assert contents(changed.root) == live


def test_damaged_archive_leaves_every_file(changed: Volume) -> None:
    live = contents(changed.root)
    changed.entry = changed.entry.replace(size=changed.entry.size + 1)
    with pytest.raises(VerificationFailed, match="checksum"):
        changed.restore()
    assert contents(changed.root) == live


def test_replaced_files_outlive_a_crash_until_a_restore_succeeds(changed: Volume) -> None:
    live = set(contents(changed.root).values())
    for action in ("kill -KILL 0", "exit 1"):
        changed.before("mv", "*files/./z*", action)
        with pytest.raises(SourceFailed):
            changed.restore()
        assert live <= set(contents(changed.root).values())
    shutil.rmtree(changed.programs)
    changed.restore()
    assert changed.notes() == ["backup"]
    assert not (changed.root / ".drkit-restore").exists()
