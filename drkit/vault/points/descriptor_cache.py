"""The local cache of descriptors. It is encrypted, because descriptors hold settings, comments and commands.

A descriptor is the signed list of a recovery point's archives, and reading it from the vault costs a start of Borg.
Each file here is named after the id of the descriptor's archive, a hash of its content, so it never becomes stale.
``catalog.py`` verifies what it reads from here, and removes the files of archives that a vault no longer lists.
"""

from __future__ import annotations

import base64
from pathlib import Path

from cryptography.fernet import Fernet, InvalidToken

from drkit.common import state
from drkit.vault.base import Vault


def write(vault: Vault, archive_id: str, text: bytes) -> None:
    """Cache the content of a descriptor's archive, under a key that is derived from the vault's passphrase."""
    encrypted = _cipher(vault).encrypt(text)
    state.write_durably(_file(archive_id), encrypted.decode())


def read(vault: Vault, archive_id: str) -> bytes:
    """Return the cached text, or no bytes if it is missing, damaged or was cached under another passphrase."""
    try:
        return _cipher(vault).decrypt(_file(archive_id).read_bytes())
    except (FileNotFoundError, InvalidToken):
        return b""


def remove(archive_id: str) -> None:
    """Remove an archive's entry, if it has one."""
    _file(archive_id).unlink(missing_ok=True)


def _cipher(vault: Vault) -> Fernet:
    return Fernet(base64.urlsafe_b64encode(vault.cache_key))


def _file(archive_id: str) -> Path:
    return state.cache_dir() / "descriptors" / archive_id
