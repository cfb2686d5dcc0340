"""The Storage Box stand-in behaves as Hetzner documents and as users report."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from drkit.common.errors import NoRepository
from drkit.config.model import Config
from drkit.vault.borg import open_vaults
from drkit.vault.points import catalog
from drkit_lab.storage_box_server import LoopbackStorageBox, run_storage_box
from tests.support.vault.storage_box import client, install_key, sftp, ssh
from tests.support.waiting import until

pytestmark = pytest.mark.hours


@pytest.fixture(scope="module")
def account(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LoopbackStorageBox]:
    """Run an account with one file, and with ``key`` installed for both ports."""
    with run_storage_box(tmp_path_factory.mktemp("account")) as running:
        (running.storage / "file").write_text("content")
        install_key(running)
        yield running


def test_port_22_serves_sftp_to_rfc4716_keys(account: LoopbackStorageBox) -> None:
    """Port 22 runs no commands, and refuses a key that is listed in OpenSSH format only."""
    assert "file" in sftp(account.key, account.sftp_port, "ls").stdout
    assert ssh(account.key, account.sftp_port, "ls").stdout == ""
    assert "Permission denied" in sftp(account.full_key, account.sftp_port, "ls").stderr
    assert "file" in sftp(account.full_key, account.port, "ls").stdout


@pytest.mark.parametrize("command", ["ls", "df", "du", "stat", "sha256sum"])
def test_known_commands_work_in_home(account: LoopbackStorageBox, command: str) -> None:
    """The account's files are in /home."""
    assert ssh(account.key, account.port, f"{command} /home/file").returncode == 0


@pytest.mark.parametrize("command", ["date", "test -f file", "echo a"])
def test_unknown_commands_exit_with_8(account: LoopbackStorageBox, command: str) -> None:
    """There is no general shell."""
    result = ssh(account.key, account.port, command)
    assert result.returncode == 8
    assert "Command not found." in result.stderr


def test_snapshots_are_read_only(account: LoopbackStorageBox) -> None:
    """A key with full access reads a snapshot, and cannot delete it on either port."""
    account.snapshot("monday")
    assert ssh(account.key, account.port, "rm -r /home/.zfs").returncode != 0
    assert sftp(account.key, account.sftp_port, "rm .zfs/snapshot/monday/file").returncode != 0
    assert ssh(account.key, account.port, "cat /home/.zfs/snapshot/monday/file").stdout == "content"


def test_restore_button_resets_files_keys_and_snapshots(tmp_path: Path) -> None:
    with run_storage_box(tmp_path) as account:
        monday = account.snapshot("monday")
        (account.storage / "newer backup").touch()
        account.authorized_keys.write_text("")
        account.snapshot("tuesday")

        account.restore_snapshot(monday)

        assert not (account.storage / "newer backup").exists()
        assert ssh(account.full_key, account.port, "ls /home/.zfs/snapshot").stdout == "monday\n"


def test_the_eleventh_connection_is_closed(account: LoopbackStorageBox) -> None:
    """Both ports count towards the limit, and a closed connection frees its slot."""
    argv = [*client("ssh", account.key, account.port), "127.0.0.1", "cat file -"]
    with ExitStack() as stack:
        for _ in range(10):
            connection = stack.enter_context(subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert connection.stdout is not None
            assert connection.stdout.read(7) == b"content"
        assert sftp(account.key, account.sftp_port, "ls").returncode == 255
    until(lambda: sftp(account.key, account.sftp_port, "ls").returncode == 0, 30)


def test_more_vaults_than_connections_are_reachable(
    account: LoopbackStorageBox, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Vaults with the same login share one connection, however often a command opens them."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("PASSPHRASE", "passphrase of the test")
    login = {"passphrase": {"env": "PASSPHRASE"}, "ssh": {"key": account.key, "known_hosts": account.known_hosts}}
    settings = {f"part-{number}": {"url": account.url(f"part-{number}"), **login} for number in range(12)}
    config = Config.model_validate({"cluster": {"vaults": list(settings)}, "vaults": settings})
    opened = [open_vaults(config) for _ in range(12)]
    failed = catalog.list_vaults("shop", opened[-1]).failed
    assert [type(error) for error in failed.values()] == [NoRepository] * 12
