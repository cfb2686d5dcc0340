"""The reserve: space on a remote storage that is kept occupied, so that a full storage can still be pruned.

Borg deletes nothing unless it has room for a segment file of 500 MiB and four times its index. Its own reserve,
``additional_free_space``, cannot be set over SSH. So ``drkit backups prune`` keeps random bytes in the repository
``VAULT-reserve``. Deleting that repository needs no space, and no other right than pruning does.

The name of each archive in it starts with its size in bytes.
"""

from __future__ import annotations

import secrets
from dataclasses import replace

from drkit.common.errors import NoRepository
from drkit.vault import borg_command
from drkit.vault.borg import BorgVault
from drkit.vault.fill_level import DiskSpace

_MAX_SEGMENT_BYTES = 600 * 1024**2
_INDEX_SHARE = 0.0005
"""Four times the index of a repository that fills the storage with chunks of 1 MB, with a margin."""
_MAX_BYTES = 2 * 1024**3
_MAX_SHARE = 0.25

_MARGIN_SHARE = 0.02
"""The part of the reserve's size that must stay free for its own commit."""
_TOLERATED_SHARE = 0.1
"""The part that may be missing. The size of a Storage Box, as ``df`` shows it, changes with its snapshots."""

_UPLOAD_SECONDS = 1500.0
"""Shorter than Borg's interval between checkpoints, whose names would state a wrong size."""
_PUBLIC_PASSPHRASE = "drkit-reserve"  # noqa: S105 - it protects random bytes, and must outlast each rotation


def reserve_url(vault_url: str) -> str:
    """Return the address, or the path, of the reserve beside a vault."""
    return f"{vault_url.rstrip('/')}-reserve"


def reserve_bytes(space: DiskSpace) -> int:
    """Return the room that pruning needs on a storage of this size."""
    needed = _MAX_SEGMENT_BYTES + space.total * _INDEX_SHARE
    return int(min(needed, _MAX_BYTES, space.total * _MAX_SHARE))


class Reserve(BorgVault):
    """The reserve beside a vault that was opened for pruning. Its methods raise ``DrkitError`` as a vault's do."""

    def __init__(self, vault: BorgVault) -> None:
        url = reserve_url(vault.repository.url)
        repository = replace(vault.repository.beside(url), compression="none")
        super().__init__(vault.name, repository, _PUBLIC_PASSPHRASE)

        # It gets a new id each time that it is recreated.
        self.paths = replace(self.paths, id_file=None)

    def missing_bytes(self, space: DiskSpace) -> int:
        """Return how much should be added, as far as it fits into the free space."""
        size = reserve_bytes(space)
        room = space.free - int(size * _MARGIN_SHARE)
        missing = min(size - self._stored_bytes(), room)

        return missing if missing > size * _TOLERATED_SHARE else 0

    def add(self, count: int) -> None:
        """Add so many bytes. They are random, because a Storage Box compresses."""
        self.create()

        name = f"{count}-{secrets.token_hex(4)}"
        source = ["head", "-c", str(count), "/dev/urandom"]
        argv = borg_command.create_archive(self.repository, name, file_name="random", command=source)
        self._write(argv, _UPLOAD_SECONDS)

    def _stored_bytes(self) -> int:
        try:
            archives = self.archives()
        except NoRepository:
            return 0

        stored = 0
        for archive in archives:
            count, _, _ = archive.name.partition("-")
            if count.isdecimal():
                stored += int(count)

        return stored
