"""Reading the archives of a recovery point in a single pass, with checksum verification.

A consumer never sees the end of an archive unless its size and SHA-256 match the signed descriptor.
"""

from __future__ import annotations

import hashlib
from contextlib import contextmanager
from typing import TYPE_CHECKING

from drkit.errors import NoSuchPoint, VaultLocked, VaultUnreachable, VerificationFailed, WrongKey

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager

    from drkit.observe.progress import Task
    from drkit.points.descriptor import SourceEntry
    from drkit.vault.port import Reader, Vault

_BLOCK = 256 * 1024
"""Small enough that the allocator reuses the memory: with 1 MiB each block costs a page fault for every page."""


def feed(
    vault: Vault,
    source: SourceEntry,
    write: Callable[[bytes], object],
    task: Task | None = None,
    opened: AbstractContextManager[Reader] | None = None,
) -> None:
    """Pass each block of a source's archive to ``write`` and verify the checksum.

    The last block is withheld until the checksum matches. A program that acts at the end of its input, such as
    pg_restore committing its transaction, therefore never completes with corrupt data.

    Args:
        task: receives the progress in bytes.
        opened: the archive, if the caller has already opened it.

    Raises:
        VerificationFailed: the archive does not match its checksum.
    """
    digest = hashlib.sha256()
    size = 0
    with _attributed_to(source), opened or vault.open(source.archive) as reader:
        pending = b""
        while block := reader.read(_BLOCK):
            if pending:
                write(pending)
            pending = block
            digest.update(block)
            size += len(block)
            if task is not None:
                task.update(size, source.size)
        compare(source, size, digest.hexdigest())
    write(pending)


@contextmanager
def open_checked(vault: Vault, source: SourceEntry) -> Iterator[Whole]:
    """Open a source's archive as a reader that verifies the checksum at end of file."""
    with _attributed_to(source), vault.open(source.archive) as reader:
        yield Whole(reader, source)


@contextmanager
def _attributed_to(source: SourceEntry) -> Iterator[None]:
    try:
        yield
    except (VerificationFailed, NoSuchPoint, VaultUnreachable, VaultLocked, WrongKey) as error:
        error.unreadable = error.unreadable or source
        raise


class Whole:
    """A reader that reports end of file only if the archive matches its descriptor."""

    def __init__(self, reader: Reader, source: SourceEntry) -> None:
        self._reader, self._source = reader, source
        self._count, self._digest = 0, hashlib.sha256()

    def read(self, size: int) -> bytes:
        """Return up to ``size`` bytes, or no bytes at end of file.

        Raises:
            VerificationFailed: the archive does not match its size or checksum.
        """
        block = self._reader.read(size)
        self._count += len(block)
        self._digest.update(block)
        if self._count > self._source.size or (size and not block):
            compare(self._source, self._count, self._digest.hexdigest())
        return block


def compare(source: SourceEntry, size: int, sha256: str) -> None:
    """Raise ``VerificationFailed`` unless size and checksum match the descriptor."""
    if (size, sha256) != (source.size, source.sha256):
        raise VerificationFailed(
            f"{source.name}: the archive {source.archive} does not match its checksum "
            f"({size} bytes, SHA-256 {sha256}; expected {source.size}, {source.sha256})",
            "choose another recovery point (drkit points) and check the vault: drkit verify",
        )


def discard(_: bytes) -> None:
    """Drop a block. Use as ``write`` to verify an archive without storing it."""
