"""The lock of a machine that falls silent. Its Borg is frozen, so the lock and the connection stay, and it can wake up.

The leases are shortened. No test needs a process to be fast: a short expiry applies only while the holder is frozen.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from drkit.borg_internals.lock_lease import Phase, phase_of
from drkit.common import process
from drkit.common.errors import VaultLocked
from drkit.vault.borg import BorgVault
from drkit.vault.borg_command import Purpose
from drkit_lab.storage_box_server import BorgServer
from tests.support.streams import read
from tests.support.vault.repositories import PASSPHRASE, local_repository, remote_repository
from tests.support.waiting import until

pytestmark = pytest.mark.slow

_GUARD = """import sys
sys.modules["pytest"] = None
from drkit.borg_internals import guard, lock_lease
vars(lock_lease).update({seconds})
guard.main()
"""


@contextmanager
def lease_times(**seconds: float) -> Iterator[None]:
    """Change constants of the lease for each Borg that starts during the block."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("drkit.vault.borg.BORG", (sys.executable, "-c", _GUARD.format(seconds=seconds), "borg"))
        yield


@pytest.fixture
def directory(borg_server: BorgServer) -> Path:
    return borg_server.storage / "vault"


@pytest.fixture(params=["ssh", pytest.param("local", marks=pytest.mark.hours)])
def vault(request: pytest.FixtureRequest, borg_server: BorgServer, directory: Path) -> Iterator[BorgVault]:
    repository = remote_repository(borg_server, "vault") if request.param == "ssh" else local_repository(directory)
    created = BorgVault("databases", replace(repository, lock_wait=1), PASSPHRASE)
    created.create()
    created.store_files("earlier", {"file": b"earlier"})

    yield created
    created.disconnect()


def read_phase(directory: Path) -> Phase:
    return phase_of(int((directory / "nonce").read_text(), 16))


@contextmanager
def unfinished_write(vault: BorgVault, directory: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Yield the Borg of another machine that has stored a part of its input, and waits for the rest."""
    other_machine = vault.with_state_in(directory.with_name("other machine"))
    segments = set(directory.glob("data/*/*"))
    borg, _ = other_machine._start(["create", f"{vault.repository.url}::late", "-"], stdin=subprocess.PIPE)
    assert borg.stdin

    try:
        borg.stdin.write(os.urandom(26_000_000))
        borg.stdin.flush()
        until(lambda: set(directory.glob("data/*/*")) - segments)
        yield borg
    finally:
        borg.send_signal(signal.SIGCONT)
        process.stop(borg)


def finish(borg: subprocess.Popen[bytes]) -> int:
    assert borg.stdin
    borg.send_signal(signal.SIGCONT)
    borg.stdin.close()
    return borg.wait()


def test_silent_writer_stops_no_reader_loses_its_lock_and_cannot_commit(vault: BorgVault, directory: Path) -> None:
    # This writer's clock stands still with it, as in a paused virtual machine. So it wakes up and goes on writing.
    with lease_times(RENEW_SECONDS=1000), unfinished_write(vault, directory) as writer:
        writer.send_signal(signal.SIGSTOP)

        with lease_times(SILENT_SECONDS=0):
            assert read(vault, "earlier") == b"earlier"
        with lease_times(SILENT_SECONDS=1000):  # only the first reader waits
            assert len(vault.archives()) == 1
        assert (directory / "lock.exclusive").exists()

        with lease_times(EXPIRY_SECONDS=1):
            vault.store_files("next", {"file": b"next"})
        assert finish(writer) != 0

    vault.check()
    assert [archive.name for archive in vault.archives()] == ["earlier", "next"]
    assert read(vault, "next") == b"next"


def test_writer_that_waits_for_its_input_keeps_the_lock(vault: BorgVault, directory: Path) -> None:
    with lease_times(RENEW_SECONDS=0.2), unfinished_write(vault, directory) as writer:
        with pytest.raises(VaultLocked):
            vault.store_files("next", {"file": b"next"})
        assert finish(writer) == 0

    assert read_phase(directory) is Phase.NO_LEASE


def test_writer_without_its_lock_does_not_commit(vault: BorgVault, directory: Path) -> None:
    """The next writer has not stored anything yet, so Borg alone would notice nothing."""
    with lease_times(RENEW_SECONDS=1000), unfinished_write(vault, directory) as writer:
        (holder,) = directory.glob("lock.exclusive/*")
        holder.unlink()
        assert isinstance(vault.error_for(finish(writer), ""), VaultLocked)

    assert [archive.name for archive in vault.archives()] == ["earlier"]


@pytest.mark.hours
@pytest.mark.parametrize("phase", [Phase.NO_LEASE, Phase.COMMITTING, Phase.COMPACTING], ids=lambda phase: phase.name)
def test_lock_is_kept_if_silence_proves_nothing(vault: BorgVault, directory: Path, phase: Phase) -> None:
    (directory / "nonce").write_text(f"{phase:016x}")
    (directory / "lock.exclusive").mkdir()
    (directory / "lock.exclusive/elsewhere.1-0").touch()
    restoring = BorgVault(vault.name, replace(vault.repository, purpose=Purpose.RESTORE), PASSPHRASE)

    with lease_times(SILENT_SECONDS=-1, EXPIRY_SECONDS=-1):
        with pytest.raises(VaultLocked):
            vault.store_files("next", {"file": b"next"})

        if phase is Phase.COMPACTING:
            with pytest.raises(VaultLocked):
                restoring.archives()
        else:
            assert read(restoring, "earlier") == b"earlier"


@pytest.mark.hours
def test_backup_removes_the_lock_of_a_reader(vault: BorgVault, directory: Path) -> None:
    (directory / "lock.roster").write_text(json.dumps({"shared": [["elsewhere", 7, 0]]}))

    with lease_times(SILENT_SECONDS=0):
        vault.store_files("next", {"file": b"next"})

    assert not (directory / "lock.roster").exists()


@pytest.mark.hours
def test_reader_without_a_lock_survives_a_compaction(vault: BorgVault, directory: Path) -> None:
    other_machine = vault.with_state_in(directory.with_name("other machine"))
    beginning = os.urandom(60_000_000)
    ending = os.urandom(100_000)
    vault.store_files("pruned", {"ending": ending, "garbage": os.urandom(1_000_000)})
    vault.store_files("kept", {"beginning": beginning, "ending": ending})
    moved = set(directory.glob("data/*/*"))

    with vault.open("kept") as reader:
        blocks = [reader.read(1)]
        (directory / "lock.roster").unlink()
        other_machine._call(["delete", f"{vault.repository.url}::pruned"])
        other_machine._call(["compact", vault.repository.url])
        assert moved - set(directory.glob("data/*/*"))

        blocks += iter(lambda: reader.read(1_000_000), b"")

    assert b"".join(blocks) == beginning + ending
