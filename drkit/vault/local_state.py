"""A vault's state on this machine: drkit's writer lock, Borg's cache, and their repair after a rollback.

A *rollback* means that the repository went back to an earlier state, for example to a snapshot of its storage. Borg
notices that by its *security directory* on this machine, and refuses the repository. ``drkit status accept`` therefore
opens it with an empty, temporary state, calls ``skip_used_nonces``, stores its record, and then calls ``adopt_state``.

Borg 1 encrypts with AES-CTR. It takes the next free counter value (nonce) from the repository or from its security
directory, whichever is higher (``borg/crypto/nonces.py``). A rollback resets the repository's value, and this machine
does not know how far other machines had counted. A value that is used twice reveals the XOR of two plaintexts.
"""

from __future__ import annotations

import os
import shutil
import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

from drkit.common import state
from drkit.common.clock import format_timestamp
from drkit.common.errors import NoRepository, VaultLocked
from drkit.common.progress import Reporter
from drkit.common.state_files import StateFile
from drkit.config.model import Config
from drkit.vault.base import Vault
from drkit.vault.borg_command import BorgPaths
from drkit.vault.borg_internals.guard import NONCES_PER_SECOND
from drkit.vault.points.archive_names import slug

# Files in Borg's security directory: the next free counter value in hex, and the time of the newest known manifest.
_NONCE = "nonce"
_TIMESTAMP = "manifest-timestamp"


def repository_id_file(identity: str) -> Path:
    """Return the file in which the guard records the id of the repository at a vault's address."""
    return state.state_dir() / "vaults" / f"{identity}.repository"


def last_address(cluster: str, vault: str) -> StateFile[str]:
    """Return the record of the URL at which a backup has last found or created the vault of this name.

    All other records are named after the URL, so without this one a mistyped URL would look like a new vault.
    """
    return StateFile(state.state_dir() / "vaults" / f"{slug(cluster)}.{vault}.address.json", str, default="")


def forget_former_addresses(config: Config) -> None:
    """Let the next backup create the vaults at their present addresses, because the user has just chosen these."""
    for name, vault in config.vaults.items():
        record = last_address(config.cluster.name, name)
        if record.read() != vault.url:
            record.remove()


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
    """Return the path of one of this machine's records about a cluster's backups in a vault.

    Args:
        cluster: the cluster's slug.
        subject: a word that names the record, such as ``archives``.
    """
    return state.state_dir() / "vaults" / f"{vault.identity}.{cluster}.{subject}.json"


def written_repositories(vault: Vault, cluster: str) -> StateFile[dict[str, str]]:
    """Return the record of the linked repositories that this machine has written to: ``{repository: source}``.

    The points alone are not enough, because none of them names a repository whose first transfer was interrupted.
    """
    return StateFile(record_path(vault, cluster, "linked"), dict[str, str], default={})


def forget_linked(repository: Vault) -> None:
    """Remove this machine's records and caches of a linked repository that no longer exists."""
    shutil.rmtree(borg_cache_dir(repository.identity), ignore_errors=True)

    for record in (state.state_dir() / "vaults").glob(f"{repository.identity}.*"):
        record.unlink()


def missing_repository_error(vault: Vault, error: NoRepository) -> NoRepository:
    """Return the error for a repository that disappeared after this machine used it."""
    return NoRepository(
        f"vault {vault.name}: the repository no longer exists\n{error.message}",
        f"mount or restore it; to create a new one instead: drkit status accept replaced/{vault.name}",
    )


def skip_used_nonces(permanent: BorgPaths, temporary: BorgPaths, repository_id: str, now: datetime) -> None:
    """Move both counters beyond every value that any machine can have used, earlier rollbacks included.

    Args:
        permanent: Borg's usual state for the vault.
        temporary: the state of ``BorgVault.with_state_in``, through which the repository is about to be written.
    """
    permanent_file = permanent.security / repository_id / _NONCE
    temporary_file = temporary.security / repository_id / _NONCE

    # On every machine, drkit advances Borg's counter with the clock, faster than Borg can use the values.
    # So the time shows how far any other machine can have counted.
    recorded = int(_read(permanent_file) or "0", 16)
    by_clock = int(now.timestamp() * NONCES_PER_SECOND)
    first_unused = max(recorded, by_clock)

    # The values between the two are for the writes through the temporary state.
    state.write_durably(permanent_file, f"{first_unused + NONCES_PER_SECOND:016x}")
    state.write_durably(temporary_file, f"{first_unused:016x}")


def adopt_state(permanent: BorgPaths, temporary: BorgPaths, repository_id: str) -> None:
    """Take the state that was seen through ``temporary`` as the newest. Anything older is still refused."""
    old_cache = permanent.cache / repository_id
    new_cache = temporary.cache / repository_id

    shutil.rmtree(old_cache, ignore_errors=True)
    permanent.cache.mkdir(parents=True, exist_ok=True)
    if new_cache.exists():
        shutil.move(new_cache, old_cache)

    timestamp = _read(temporary.security / repository_id / _TIMESTAMP)
    state.write_durably(permanent.security / repository_id / _TIMESTAMP, timestamp)


def _read(file: Path) -> str:
    return file.read_text(encoding="ascii").strip() if file.exists() else ""


@contextmanager
def acquire_vault_lock(vault: Vault, purpose: str, wait: float, reporter: Reporter) -> Iterator[None]:
    """Lock a vault against other writers on this machine. The lock is released if the process dies.

    Args:
        purpose: what other processes report while they wait, such as ``drkit status accept``.

    Raises:
        VaultLocked: another process still holds the lock after ``wait`` seconds.
    """

    def locked_error(holder: str) -> VaultLocked:
        return VaultLocked(
            f"vault {vault.name} is in use by {holder}",
            "wait for it to finish, or set DRKIT_RETRY_SECONDS=3600",
        )

    def report_wait(holder: str) -> None:
        reporter.note(f"waiting for vault {vault.name}, which is in use by {holder}")

    lock = state.exclusive_lock(_lock_name(vault), purpose, wait, locked_error, report_wait)
    with lock, _recorded_as_writer(vault, purpose):
        yield


@contextmanager
def _recorded_as_writer(vault: Vault, purpose: str) -> Iterator[None]:
    """Keep a record during the block. One that exists already is that of a process that was killed or lost power."""
    interrupted = _interrupted_writer_file(vault)
    running = interrupted.with_suffix(".running")
    with suppress(FileNotFoundError):
        running.replace(interrupted)

    since = format_timestamp(datetime.now(UTC))
    with suppress(OSError):  # only shown, so a full disk must not stop the work
        state.write_durably(running, f"{purpose} (process {os.getpid()} on {socket.gethostname()}, since {since})")

    try:
        yield
    finally:
        running.unlink(missing_ok=True)


def interrupted_writer(vault: Vault) -> str:
    """Describe the last process that has died inside ``acquire_vault_lock``, or return an empty string."""
    with suppress(OSError, ValueError):
        return _interrupted_writer_file(vault).read_text(encoding="utf-8")
    return ""


def forget_interrupted_writer(vault: Vault) -> None:
    """Remove that description, once Borg's lock has been free."""
    _interrupted_writer_file(vault).unlink(missing_ok=True)


def _interrupted_writer_file(vault: Vault) -> Path:
    return state.state_dir() / "locks" / f"{_lock_name(vault)}.interrupted"


def is_vault_locked(vault: Vault) -> bool:
    """Return whether a process on this machine is inside ``acquire_vault_lock``."""
    return state.lock_holder(_lock_name(vault)) is not None


def _lock_name(vault: Vault) -> str:
    return f"vault-{vault.identity}"


def borg_cache_dir(identity: str) -> Path:
    """Return Borg's cache directory for the vault with this ``Vault.identity``."""
    return state.state_dir() / "borg" / ".cache" / "borg" / identity
