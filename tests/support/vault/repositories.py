"""Borg repositories in a directory, and behind SSH."""

from __future__ import annotations

from pathlib import Path

from drkit.config.sections import VaultSsh
from drkit.vault.borg_command import Repository
from drkit_lab.storage_box_server import BorgServer

PASSPHRASE = "correct horse battery staple"


def local_repository(path: Path) -> Repository:
    return Repository(str(path), VaultSsh(), None, "zstd,1", 5)


def remote_repository(borg_server: BorgServer, name: str) -> Repository:
    return Repository(
        borg_server.url(name), VaultSsh(key=borg_server.key, known_hosts=borg_server.known_hosts), None, "zstd,1", 5
    )
