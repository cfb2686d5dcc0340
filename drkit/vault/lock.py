"""One writer for each vault on this machine: drkit's own lock, which says who holds it and dies with its holder."""

from __future__ import annotations

import os
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from drkit import state
from drkit.errors import VaultLocked

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.observe.progress import Reporter
    from drkit.vault.port import Vault

_HOST_ID = "BORG_HOST_ID"


@contextmanager
def hold(vault: Vault, doing: str, wait: float, reporter: Reporter) -> Iterator[None]:
    """Lock a vault against other writers on this machine. The lock is released if the process dies.

    Raises:
        VaultLocked: another process still holds the lock after ``wait`` seconds.
    """
    with state.exclusive(
        _name(vault),
        doing,
        wait,
        lambda holder: VaultLocked(
            f"vault {vault.name} is in use by {holder}", "wait for it to finish, or raise lock_wait"
        ),
        lambda holder: reporter.note(f"waiting for vault {vault.name}, which is in use by {holder}"),
    ):
        _clear(vault)
        yield


def clear_dead(vault: Vault) -> None:
    """Remove stale Borg cache locks for a reader, which does not call ``acquire_vault_lock``."""
    if _HOST_ID in os.environ:
        lock = state.exclusive(_name(vault), "clearing dead locks", 0, VaultLocked, lambda _: None)
        with suppress(VaultLocked), lock:  # a live holder has already removed them
            _clear(vault)


def _name(vault: Vault) -> str:
    return f"vault-{vault.identity}"


def cache_of(identity: str) -> Path:
    """Return Borg's cache directory for the vault with this ``Vault.identity``."""
    return state.state_dir() / "borg" / ".cache" / "borg" / identity


def _clear(vault: Vault) -> None:
    """Remove the locks that other pods left in Borg's cache. The caller must hold drkit's lock.

    Borg detects stale locks of its own host by PID, but pods reuse PIDs. Each pod therefore has its own Borg host id,
    and drkit removes the locks of the others. The repository lock belongs to ``borg serve`` and is not touched.
    """
    host_id = os.environ.get(_HOST_ID)
    for lock in cache_of(vault.identity).glob("*/lock.exclusive/*"):
        if host_id and lock.name.rpartition(".")[0] != host_id:
            with suppress(OSError):
                lock.unlink()
                lock.parent.with_name("lock.roster").unlink(missing_ok=True)
                lock.parent.rmdir()
