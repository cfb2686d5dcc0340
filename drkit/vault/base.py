"""The ``Vault`` interface and its value types.

A vault is an encrypted store of named archives: a Borg repository (``borg.py``). Each archive has one or more files,
and a *comment*: a short text that can be listed without reading the files. drkit keeps its signed records there.
This interface knows no recovery points. ``points/`` builds them from the names and comments of the archives.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Never, Protocol, TypeVar

from drkit.common.errors import ConfigurationError
from drkit.common.retries import RESTART_SECONDS, retry, while_unreachable
from drkit.common.streams import MemoryStream

V = TypeVar("V")

STALL_SECONDS = 900.0
"""How long a stream to or from a vault may stall once it has started. It also ends a dead connection."""


@dataclass(frozen=True)
class Archive:
    """An archive's name and Borg id (a hex hash of its content)."""

    name: str
    archive_id: str


@dataclass(frozen=True)
class StoredArchive:
    """A new archive with one file.

    Attributes:
        size: the bytes in its stream.
        sha256: the checksum of that stream, in hex.
        added: the bytes by which the vault has grown, after compression and deduplication.
    """

    archive: Archive
    size: int
    sha256: str
    added: int


@dataclass(frozen=True)
class StoredFiles:
    """A new archive with several files, and the bytes added to the vault."""

    archive: Archive
    added: int


class ArchiveInput(Protocol):
    """The data to store in an archive. Nothing is committed unless ``finish`` returns."""

    def fileno(self) -> int:
        """Return the file descriptor to read until EOF."""
        ...

    def finish(self) -> None:
        """Confirm that the data is complete. Called after EOF and before the commit.

        Raises:
            SourceFailed: the data is incomplete; the vault discards it.
        """
        ...


class VaultReader(Protocol):
    """The content of an archive."""

    def read(self, size: int) -> bytes:
        """Return up to ``size`` bytes, or no bytes at the end.

        Raises:
            DrkitError: the archive is damaged or the connection was lost. Raised at EOF at the latest.
        """
        ...


class Vault(Protocol):
    """A store for archives. Every method raises a ``DrkitError`` on failure."""

    @property
    def name(self) -> str:
        """The name in the configuration, such as ``cluster`` or ``databases``."""
        ...

    @property
    def identity(self) -> str:
        """A short, stable id of the vault's address, used in the names of lock and state files."""
        ...

    @property
    def cache_key(self) -> bytes:
        """32 secret bytes that encrypt what this machine caches of the vault's content."""
        ...

    @property
    def was_used(self) -> bool:
        """Whether this machine knows that the vault has had a repository."""
        ...

    def linked_name(self, cluster: str, source: str) -> str:
        """Return the name of a source's linked repository. It cannot be guessed without access to the vault."""
        ...

    def linked(self, name: str) -> Vault:
        """Return a linked Borg repository: one beside the vault, for a single volume, which its node writes.

        Its passphrase is derived from the vault's, and opens nothing else.
        """
        ...

    def create(self) -> bool:
        """Create the repository unless it exists, and return whether it was created."""
        ...

    def archives(self) -> tuple[Archive, ...]:
        """Return all archives, oldest first.

        Raises:
            NoRepository: the address is reachable but has no repository.
        """
        ...

    def comments(self, names: Iterable[str]) -> Mapping[str, str]:
        """Return the comments of the named archives, omitting archives that do not exist."""
        ...

    def prepare(self, name: str, *, file_name: str) -> None:
        """Do the start-up work for a later ``store``, while other archives are stored.

        Preparing takes no lock, and an archive that is never stored leaves nothing behind.
        """
        ...

    def prepare_files(self, name: str) -> None:
        """Like ``prepare``, for a later ``store_files``."""
        ...

    def prefetch(self, name: str, path: str = "") -> None:
        """Start reading for the next ``open`` of this file, which reports any error. It delays no writer."""
        ...

    def drop_prepared(self) -> None:
        """Discard prepared archives that were not stored, and prefetched files that were not opened."""
        ...

    def store(
        self,
        name: str,
        stream: ArchiveInput,
        *,
        file_name: str,
        comment: str = "",
        head: bytes = b"",
        progress: Callable[[int], None] = lambda _: None,
    ) -> StoredArchive:
        """Atomically store a stream as an archive with one file.

        Args:
            head: the beginning of the file, if the caller has already read it from the stream.
            progress: called periodically with the number of bytes so far.
        """
        ...

    def store_files(self, name: str, files: Mapping[str, bytes]) -> StoredFiles:
        """Atomically store contents by their relative paths, as an archive whose files can be read separately."""
        ...

    def open(self, name: str, path: str = "") -> AbstractContextManager[VaultReader]:
        """Open an archive's only file, or the one at ``path``. Leaving the context stops the transfer."""
        ...

    def delete(self, names: Sequence[str]) -> None:
        """Remove archives in the given order, ignoring missing ones. Only ``compact`` frees the space."""
        ...

    def compact(self) -> int | None:
        """Free the space of deleted archives, and return the freed bytes; None if the access is append-only."""
        ...

    def destroy(self) -> None:
        """Delete the repository if it exists, without waiting for its lock. The access must not be append-only."""
        ...

    def check(self) -> None:
        """Read the whole repository and every archive's metadata.

        Raises:
            VerificationFailed: the repository is damaged.
        """
        ...


def store_record(vault: Vault, name: str, content: bytes, *, file_name: str, comment: str) -> StoredArchive:
    """Store a small archive under a new name, and try again while the vault is unreachable.

    No other archive may have that name, because each retry first deletes it.
    """
    is_retry = False

    def store() -> StoredArchive:
        nonlocal is_retry
        if is_retry:
            vault.delete([name])  # the connection may have been lost after the commit
        is_retry = True

        with MemoryStream(content) as stream:
            return vault.store(name, stream, file_name=file_name, comment=comment)

    return retry(store, while_unreachable(RESTART_SECONDS))


class ConfiguredVaults(dict[str, V]):
    """Vaults by name. An unknown name, which an old point may refer to, raises ``ConfigurationError``."""

    def __missing__(self, name: str) -> Never:
        raise unconfigured_vault_error(name, "the requested data")


def unconfigured_vault_error(vault: str, contents: str) -> ConfigurationError:
    """Return the error for data that exists only in a vault that is no longer configured."""
    return ConfigurationError(
        f"only vault {vault} has {contents}, but it is no longer in drkit.yaml",
        f"add vaults.{vault} again, with its original address and passphrase",
    )


@dataclass(frozen=True)
class VaultListing:
    """A vault's archives, and the comments of its descriptors and signed records by the names of their archives."""

    vault: str
    archives: Sequence[Archive]
    comments: Mapping[str, str]
