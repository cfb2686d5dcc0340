"""The keys of ``drkit init`` free space on a Storage Box, even on a full one, and show its fill level."""

import errno
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from drkit.backup.prune.run import PruneReport, prune
from drkit.common.clock import SystemClock
from drkit.common.errors import VerificationFailed
from drkit.common.progress import PlainReporter
from drkit.common.values import Ref
from drkit.service.status.assess import assess_status
from drkit.service.status.gather import gather_facts
from drkit.service.status.report import render_status_text
from drkit.setup.vault_keys import make_vault_keys, vault_login
from drkit.vault.site import open_site
from drkit_lab.storage_box_server import LoopbackStorageBox, run_storage_box
from tests.support.clocks import ManualClock
from tests.support.vault.retention import only_periods
from tests.support.vault.storage_box import sftp, ssh
from tests.support.volume_site import NAME, VOLUMES, VolumeSite

pytestmark = pytest.mark.hours

FILE_BYTES = 5_000_000
RESERVE_BYTES = 32 * 1024**2

LATE_SSH = """#!/bin/sh
case "$*" in *" -M "*) exec {ssh} "$@" ;; esac # the shared connection must end with this process
{{ {ssh} "$@" 2>&1 >&3 | tac | tac >&2; }} 3>&1
"""


@pytest.fixture
def box(site: VolumeSite, tmp_path: Path) -> Iterator[LoopbackStorageBox]:
    """Yield a Storage Box of 128 MiB that has the site's vault, and no keys but those of ``drkit init``."""
    if os.geteuid() != 0:
        pytest.skip("mounting a small file system needs root")

    with run_storage_box(tmp_path) as account:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=128m", "none", account.storage], check=True)
        try:
            url = f"ssh://127.0.0.1:{account.port}/./k3s"
            make_vault_keys(site.directory, url, ["cluster"])
            account.authorized_keys.parent.mkdir()
            shutil.copy(site.directory / "vault-keys.pub", account.authorized_keys)
            shutil.copy(account.known_hosts, site.directory)

            keep = only_periods(daily=1, weekly=0).model_dump()
            site.configure({"url": f"{url}/cluster", "ssh": vault_login("cluster"), "keep": keep})
            yield account
        finally:
            subprocess.run(["umount", "--lazy", account.storage], check=True)


@pytest.fixture
def late_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hold back the log of each SSH session until its end. On a busy machine, Borg's last answer can overtake it."""
    program = tmp_path / "bin/ssh"
    program.parent.mkdir()
    program.write_text(LATE_SSH.format(ssh=shutil.which("ssh")))
    program.chmod(0o755)

    monkeypatch.setenv("PATH", str(program.parent), prepend=os.pathsep)


def back_up(site: VolumeSite, box: LoopbackStorageBox, *, days_ago: int) -> bytes:
    content = os.urandom(FILE_BYTES)
    (site.root / "file").write_bytes(content)
    site.back_up(ManualClock(datetime.now(UTC) - timedelta(days=days_ago)))

    # Borg needs room for one segment, so the segments are scaled down with the Storage Box.
    for config in box.storage.rglob("config"):
        config.write_text(re.sub(r"max_segment_size = \d+", "max_segment_size = 4000000", config.read_text()))

    return content


def run_prune(site: VolumeSite, *, with_prune_key: bool = True) -> PruneReport:
    return prune(open_site(site.site.file, pruning=with_prune_key), SystemClock(), PlainReporter())


def stored_bytes(box: LoopbackStorageBox, name: str) -> int:
    return sum(file.stat().st_size for file in (box.storage / "k3s" / name).rglob("*") if file.is_file())


@pytest.mark.usefixtures("late_log")
def test_full_storage_box_is_pruned(site: VolumeSite, box: LoopbackStorageBox) -> None:
    back_up(site, box, days_ago=2)
    assert "nothing to free" in run_prune(site).summary

    content = back_up(site, box, days_ago=1)
    before = stored_bytes(box, "cluster-volumes")
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        (box.storage / "other").write_bytes(bytes(100 * 1024**2))

    report = run_prune(site)

    freed = before - stored_bytes(box, "cluster-volumes")
    assert freed == pytest.approx(FILE_BYTES, rel=0.02)
    assert "1 kept, 5.0 MB freed" in report.summary
    assert stored_bytes(box, "cluster-reserve") > RESERVE_BYTES
    assert (site.extract() / "file").read_bytes() == content

    (storage,) = report.storages
    assert storage.before.free == 0
    assert storage.after.free == pytest.approx(shutil.disk_usage(box.storage).free, abs=1024**2)

    status = assess_status(gather_facts(site.site, SystemClock(), PlainReporter()))
    assert f"! the storage of vault cluster is nearly full: {storage.after}" in "".join(render_status_text(status))


def test_repository_without_a_point_is_deleted_and_can_come_back(site: VolumeSite) -> None:
    (site.root / "file").write_text("content")
    site.back_up(ManualClock(datetime.now(UTC) - timedelta(days=200)))
    repository = site.repository

    site.configure({"keep": only_periods(daily=1, weekly=0).model_dump()}, shrinkage={"ignore": ["*"]})
    site.cluster.claim["metadata"]["name"] = "other"
    site.cluster.api.objects[VOLUMES.path][0]["spec"]["claimRef"]["name"] = "other"
    site.back_up(claim=Ref(NAME.namespace, "other"))
    run_prune(site)

    assert not Path(repository.repository.url).exists()
    assert not repository.paths.cache.exists()

    site.cluster.claim["metadata"]["name"] = NAME.name
    site.cluster.bind()
    site.back_up()
    assert (site.extract() / "file").read_text() == "content"


@pytest.mark.slow
def test_keys_for_space_reach_no_other_file(site: VolumeSite, box: LoopbackStorageBox) -> None:
    other = box.storage / "other"
    other.touch()

    for name in ("cluster.prune-key", "vaults.space-key"):
        assert ssh(site.directory / name, box.port, "rm other").returncode != 255, "the login must work"
        sftp(site.directory / name, box.port, "rm other")

    assert other.exists()


def test_space_of_an_append_only_prune_is_freed_later(site: VolumeSite, box: LoopbackStorageBox) -> None:
    back_up(site, box, days_ago=2)
    back_up(site, box, days_ago=1)

    assert "nothing freed (the access is append-only)" in run_prune(site, with_prune_key=False).summary
    assert stored_bytes(box, "cluster-volumes") > 2 * FILE_BYTES

    report = run_prune(site)
    assert "0 backups removed, 1 kept" in report.summary
    assert not report.vaults["cluster"].is_append_only
    assert stored_bytes(box, "cluster-volumes") < 1.1 * FILE_BYTES


def test_archive_that_was_marked_as_deleted_keeps_its_data(site: VolumeSite, box: LoopbackStorageBox) -> None:
    back_up(site, box, days_ago=1)
    assert site.entry.linked
    site.repository.delete([site.entry.linked.archive])

    with pytest.raises(VerificationFailed, match="no space was freed"):
        run_prune(site)

    assert stored_bytes(box, "cluster-volumes") > FILE_BYTES
