"""A load into a running workload either succeeds or leaves its data. The servers are in ``test_command_presets.py``."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from drkit.vault.points.descriptor import SourceEntry
from tests.support.kube.command_pod import CommandPod, command_pod
from tests.support.waiting import until

# Destroys the data first, then runs the script "on-CONTENT", if the test has written one.
RESTORE = 'cd; new=$(cat); echo half >data; if [ -e "on-$new" ]; then . "./on-$new"; fi; echo "$new" >data'
HANG = "touch started; exec sleep 600"


@pytest.fixture
def pod(tmp_path: Path) -> Iterator[CommandPod]:
    with command_pod(tmp_path) as running:
        yield running


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.fixture
def entry(pod: CommandPod, data: Path) -> SourceEntry:
    data.write_text("backup\n")
    stored = pod.back_up(commands={"backup": ["cat", str(data)], "restore": ["sh", "-c", RESTORE]})
    data.write_text("live\n")
    return stored


def test_failed_command_is_reverted(pod: CommandPod, entry: SourceEntry, data: Path) -> None:
    data.with_name("on-backup").write_text("printf Access\\ denied >&2; exit 1")
    assert "the previous data is in place; its output: Access denied" in pod.restore(entry)[0]
    assert data.read_text() == "live\n"
    assert not list(pod.scratch.iterdir())


def test_pod_reverts_without_drkit_and_the_next_run_waits(pod: CommandPod, entry: SourceEntry, data: Path) -> None:
    data.with_name("on-backup").write_text(HANG)
    data.with_name("on-live").write_text("echo >>reverts; until [ -e go ]; do sleep 0.05; done")

    with ThreadPoolExecutor() as pool:
        try:
            first = pool.submit(pod.restore, entry)
            until(data.with_name("started").exists)
            pod.latest.abort()
            until(data.with_name("reverts").exists)

            data.with_name("on-backup").write_text("cp tmp/drkit-saved-* seen")
            second = pool.submit(pod.restore, entry)
            until(lambda: list(pod.scratch.glob("*/dump")))
        finally:
            data.with_name("go").touch()

        assert "the previous data is in place" in first.result()[0]
        assert not second.result()
    assert [data.with_name(name).read_text() for name in ("reverts", "seen", "data")] == ["\n", "live\n", "backup\n"]


def test_half_loaded_data_never_replaces_the_saved_copy(pod: CommandPod, entry: SourceEntry, data: Path) -> None:
    data.with_name("on-backup").write_text("kill -9 $PPID; exit 1")
    assert pod.restore(entry)
    assert data.read_text() == "half\n"
    data.with_name("on-backup").write_text("exit 1")
    data.write_text("written since\n")
    (reason,) = pod.restore(entry)
    assert data.read_text() == "live\n"
    (later,) = pod.scratch.iterdir()
    assert str(later) in reason
    assert later.read_text() == "written since\n"


@pytest.mark.parametrize("days", [-1, 21])
def test_old_copy_never_replaces_newer_data(pod: CommandPod, entry: SourceEntry, data: Path, days: int) -> None:
    data.with_name("on-backup").write_text("kill -9 $PPID; exit 1")
    assert pod.restore(entry)
    (saved,) = pod.scratch.glob("drkit-saved-*")
    os.utime(saved, (0, time.time() - days * 86400))
    data.with_name("on-backup").write_text("exit 1")
    data.write_text("repaired and used since\n")
    (reason,) = pod.restore(entry)
    assert data.read_text() == "repaired and used since\n"
    (old,) = pod.scratch.iterdir()
    assert str(old) in reason
    assert old.read_text() == "live\n"


def test_copy_is_kept_while_the_revert_fails(pod: CommandPod, entry: SourceEntry, data: Path) -> None:
    for name in ("on-backup", "on-live"):
        data.with_name(name).write_text("echo hunter2 >&2; exit 1")
    (reason,) = pod.restore(entry)
    (saved,) = pod.scratch.iterdir()
    assert f"the previous data is in {saved}" in reason
    assert "cannot revert an earlier load" in pod.restore(entry)[0]
    assert pod.restore(entry, allow_data_loss=True)
    assert (saved.read_text(), saved.stat().st_mode & 0o777) == ("live\n", 0o600)
    data.with_name("on-backup").unlink()
    assert not pod.restore(entry, allow_data_loss=True)
    assert "hunter2" not in str([reason, pod.warnings])
    assert not list(pod.scratch.iterdir())


def test_data_that_cannot_be_saved_is_overwritten_only_on_request(
    pod: CommandPod, entry: SourceEntry, data: Path
) -> None:
    data.unlink()
    assert "--allow-data-loss" in pod.restore(entry)[0]
    assert pod.restore(entry, allow_data_loss=True, losses=("the option was given for a missing source",))
    assert not data.exists()
    assert not pod.restore(entry, allow_data_loss=True)
    assert "cannot save the live data" in pod.warnings[0]
    assert data.read_text() == "backup\n"
