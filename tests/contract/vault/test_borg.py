"""Vault behavior that is specific to Borg."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from drkit.common.errors import VaultConnectionLost, VaultUnreachable, VerificationFailed, WrongKey
from drkit.vault.borg import BorgVault
from drkit_lab.storage_box_server import BorgServer
from tests.support.streams import NAME, ContentStream, read, stream
from tests.support.tcp_proxy import cutting_proxy
from tests.support.vault.repositories import PASSPHRASE, local_repository, remote_repository

pytestmark = [pytest.mark.hours, pytest.mark.own_borg]


def _fill(vault: BorgVault, content: bytes) -> None:
    with stream(content) as source_stream:
        vault.store(NAME, source_stream, file_name="database.dump")


def _fill_files(vault: BorgVault, content: bytes) -> None:
    vault.store_files(NAME, {"shop/database.dump": content})


@pytest.mark.parametrize("store", [_fill, _fill_files], ids=["stream", "files"])
def test_interrupted_transfer_is_distinguished_from_an_unreachable_vault(
    shared_borg_server: BorgServer, tmp_path: Path, store: Callable[[BorgVault, bytes], None]
) -> None:
    direct = remote_repository(shared_borg_server, store.__name__)
    BorgVault("databases", direct, PASSPHRASE).create()
    with cutting_proxy(shared_borg_server.port) as proxy:
        known_hosts = proxy.write_known_hosts(shared_borg_server.known_hosts, tmp_path)
        url = shared_borg_server.url(store.__name__, port=proxy.port)
        ssh = direct.ssh.model_copy(update={"known_hosts": known_hosts})
        vault = BorgVault("databases", replace(direct, url=url, ssh=ssh), PASSPHRASE)
        proxy.cut_after(1_000_000)
        for expected in (VaultConnectionLost, VaultUnreachable):  # the proxy also drops every later connection
            with pytest.raises(VaultUnreachable) as caught:
                store(vault, os.urandom(4_000_000))
            assert type(caught.value) is expected
        proxy.heal()
        assert vault.archives() == ()


def test_wrong_passphrase_is_detected_by_every_operation(borg_vault: BorgVault) -> None:
    wrong_passphrase = BorgVault("databases", borg_vault.repository, PASSPHRASE + "!")
    with pytest.raises(WrongKey):
        wrong_passphrase.archives()
    with pytest.raises(WrongKey):
        _fill(wrong_passphrase, b"content")
    with pytest.raises(WrongKey):
        read(wrong_passphrase, NAME)


def test_damaged_segment_fails_check_and_read(borg_vault: BorgVault) -> None:
    _fill(borg_vault, os.urandom(300_000))
    segments = Path(borg_vault.repository.url).glob("data/*/*")
    largest = max(segments, key=lambda segment: segment.stat().st_size)
    content = bytearray(largest.read_bytes())
    content[len(content) // 2] ^= 1
    largest.write_bytes(content)
    with pytest.raises(VerificationFailed):
        borg_vault.check()
    with pytest.raises(VerificationFailed):
        read(borg_vault, NAME)


def _descendants(parent: int) -> Iterator[int]:
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                fields = (entry / "stat").read_text().rpartition(")")[2].split()
            except OSError:
                continue
            if int(fields[1]) == parent:
                yield int(entry.name)
                yield from _descendants(int(entry.name))


def test_secrets_are_not_in_process_arguments_or_environment(
    borg_vault: BorgVault, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BILLING_DSN", "postgresql://u:secret@h/d")
    read_fd, write_fd = os.pipe()
    transferring = threading.Event()
    seen: dict[int, bytes] = {}

    with os.fdopen(read_fd, "rb") as source, os.fdopen(write_fd, "wb") as sink:
        store_thread = threading.Thread(
            target=lambda: borg_vault.store(
                NAME,
                ContentStream(source, complete=True),
                file_name="database.dump",
                progress=lambda _: transferring.set(),
            )
        )
        store_thread.start()
        assert transferring.wait(30)

        for program in _descendants(os.getpid()):
            for file in ("cmdline", "environ"):
                with suppress(FileNotFoundError, ProcessLookupError):  # the process has exited
                    seen[program] = seen.get(program, b"") + Path(f"/proc/{program}/{file}").read_bytes()
        sink.close()
        store_thread.join(60)

    assert any(b"--content-from-command" in text for text in seen.values())
    for secret in (PASSPHRASE, "BORG_PASSPHRASE=", "BILLING_DSN"):
        assert not any(secret.encode() in text for text in seen.values()), secret
    assert [archive.name for archive in borg_vault.archives()] == [NAME]


@pytest.mark.parametrize("directory", ["a:b quote'\" Größe", "-dash"])
def test_a_local_path_may_have_any_characters(tmp_path: Path, directory: str) -> None:
    vault = BorgVault("databases", local_repository(tmp_path / directory), PASSPHRASE)
    vault.create()
    _fill(vault, b"content")
    assert read(vault, NAME) == b"content"
    assert (tmp_path / directory / "data").is_dir()
