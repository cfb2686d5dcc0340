"""A vault's state on this machine: drkit's writer lock, Borg's cache, and their repair after a rollback.

Borg 1 encrypts with AES-CTR. It takes the next free counter value (nonce) from the repository or from its security
directory, whichever is higher (``borg/crypto/nonces.py``). A rollback resets the repository's value, and this machine
does not know how far other machines had counted. A value that is used twice reveals the XOR of two plaintexts.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from pathlib import Path

from drkit.borg_internals.guard import NONCES_PER_SECOND
from drkit.common import state
from drkit.common.errors import NoRepository, VaultLocked
from drkit.common.progress import Reporter
from drkit.vault.base import Vault
from drkit.vault.borg_command import BorgPaths

_NONCE = "nonce"
_TIMESTAMP = "manifest-timestamp"


def repository_id_file(identity: str) -> Path:
    """Return the file in which ``drkit.borg_internals.guard`` records the id of the repository at a vault's address."""
    return state.state_dir() / "vaults" / f"{identity}.repository"


def record_size(identity: str, size: int) -> None:
    """Record the bytes in a vault's archives, after compression and deduplication. Borg reports them after a write."""
    with suppress(OSError):  # only shown, so it need not be durable
        _size_file(identity).touch(mode=0o600)
        _size_file(identity).write_text(str(size), encoding="ascii")


def recorded_sizes(vaults: Iterable[Vault]) -> dict[str, int]:
    """Return what ``record_size`` has recorded, by the name of the vault."""
    sizes = {}
    for vault in vaults:
        with suppress(OSError, ValueError):
            sizes[vault.name] = int(_size_file(vault.identity).read_text(encoding="ascii"))
    return sizes


def _size_file(identity: str) -> Path:
    return state.cache_dir() / f"{identity}.size"


def record_path(vault: Vault, cluster: str, subject: str) -> Path:
    """Return the path of one of this machine's records about a cluster's backups in a vault."""
    return state.state_dir() / "vaults" / f"{vault.identity}.{cluster}.{subject}.json"


def missing_repository_error(vault: Vault, error: NoRepository) -> NoRepository:
    """Return the error for a repository that disappeared after this machine used it."""
    return NoRepository(
        f"vault {vault.name}: the repository no longer exists\n{error.message}",
        f"mount or restore it; to create a new one instead: drkit accept replaced/{vault.name}",
    )


def skip_used_nonces(permanent: BorgPaths, temporary: BorgPaths, repository_id: str, now: datetime) -> None:
    """Move both counters beyond every value that any machine can have used, earlier rollbacks included."""
    file = permanent.security / repository_id / _NONCE
    unused = max(int(_read(file) or "0", 16), int(now.timestamp() * NONCES_PER_SECOND))
    state.write_durably(file, f"{unused + NONCES_PER_SECOND:016x}")
    state.write_durably(temporary.security / repository_id / _NONCE, f"{unused:016x}")


def adopt_state(permanent: BorgPaths, temporary: BorgPaths, repository_id: str) -> None:
    """Take the state that was seen through ``temporary`` as the newest. Anything older is still refused."""
    shutil.rmtree(permanent.cache / repository_id, ignore_errors=True)
    permanent.cache.mkdir(parents=True, exist_ok=True)
    if (temporary.cache / repository_id).exists():
        shutil.move(temporary.cache / repository_id, permanent.cache / repository_id)
    state.write_durably(
        permanent.security / repository_id / _TIMESTAMP, _read(temporary.security / repository_id / _TIMESTAMP)
    )


def _read(file: Path) -> str:
    return file.read_text(encoding="ascii").strip() if file.exists() else ""


@contextmanager
def acquire_vault_lock(vault: Vault, purpose: str, wait: float, reporter: Reporter) -> Iterator[None]:
    """Lock a vault against other writers on this machine. The lock is released if the process dies.

    Raises:
        VaultLocked: another process still holds the lock after ``wait`` seconds.
    """
    with state.exclusive_lock(
        f"vault-{vault.identity}",
        purpose,
        wait,
        lambda holder: VaultLocked(
            f"vault {vault.name} is in use by {holder}", "wait for it to finish, or raise lock_wait"
        ),
        lambda holder: reporter.note(f"waiting for vault {vault.name}, which is in use by {holder}"),
    ):
        yield


def borg_cache_dir(identity: str) -> Path:
    """Return Borg's cache directory for the vault with this ``Vault.identity``."""
    return state.state_dir() / "borg" / ".cache" / "borg" / identity
