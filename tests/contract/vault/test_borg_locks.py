"""Borg's locks among containers that share a state directory and a local vault."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from drkit.common.errors import VaultLocked
from drkit.vault.borg import BorgVault
from tests.support.processes import descendants, is_alive
from tests.support.streams import NAME
from tests.support.vault.repositories import PASSPHRASE
from tests.support.waiting import until

# The process id is one that the host does not use, so that Borg would take the lock for a stale one.
_WRITER = """import pathlib, socket, sys
from drkit.config.sections import VaultConfig
from drkit.vault.borg import BorgVault, repository_from_config
host, url, passphrase, last_pid = sys.argv[1:]
socket.sethostname(host)
pathlib.Path("/proc/sys/kernel/ns_last_pid").write_text(last_pid)
vault = BorgVault("databases", repository_from_config(VaultConfig(url=url, passphrase={"env": "X"})), passphrase)
vault._start(["create", f"{url}::endless", "-"], stdin=0)[0].wait()
"""
_CONTAINER = ("unshare", "--map-root-user", "--uts", "--pid", "--kill-child", "--mount-proc")


@pytest.fixture
def vault(borg_vault: BorgVault) -> BorgVault:
    return BorgVault(borg_vault.name, replace(borg_vault.repository, lock_wait=1), PASSPHRASE)


@contextmanager
def writer_in_container(vault: BorgVault, host: str) -> Iterator[None]:
    """Hold the locks of the cache and the repository, and kill the container afterwards."""
    last_pid = int(Path("/proc/sys/kernel/pid_max").read_text()) - 100
    argv = [*_CONTAINER, sys.executable, "-c", _WRITER, host, vault.repository.url, PASSPHRASE, str(last_pid)]
    with subprocess.Popen(argv, stdin=subprocess.PIPE) as container:
        try:
            until(lambda: any(vault.paths.cache.glob("*/lock.roster")))
            yield
        finally:
            processes = descendants(container.pid)
            container.kill()
            until(lambda: not any(map(is_alive, processes)))


@pytest.mark.parametrize("host", [os.uname().nodename, "other"], ids=["same host name", "other host name"])
def test_locks_last_exactly_as_long_as_their_container(vault: BorgVault, host: str) -> None:
    with writer_in_container(vault, host):
        with pytest.raises(VaultLocked):
            vault.compact()
        assert any(vault.paths.cache.glob("*/lock.exclusive/*"))
    assert vault.archives() == ()
    vault.store_files(NAME, {"file": b"content"})
    assert [archive.name for archive in vault.archives()] == [NAME]


@pytest.mark.parametrize("host", ["laptop@1", "drkit-another-boot-4026532000"])
def test_repository_lock_of_another_machine_is_kept(vault: BorgVault, host: str) -> None:
    Path(vault.repository.url, "lock.roster").write_text(json.dumps({"shared": [[host, 7, 0]]}))
    with pytest.raises(VaultLocked):
        vault.compact()
