"""The interface between a backup source and the backup run."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, Protocol, Self

from drkit.errors import SourceFailed

if TYPE_CHECKING:
    from collections.abc import Sequence
    from contextlib import AbstractContextManager
    from types import TracebackType


class SourceStream(Protocol):
    """A ``drkit.vault.port.ArchiveInput`` that also provides metadata for the descriptor."""

    def fileno(self) -> int:
        """Return the file descriptor to read until EOF."""
        ...

    def finish(self) -> None:
        """Raise ``SourceFailed`` unless the data that was read is complete."""
        ...

    def details(self) -> dict[str, Any]:
        """Return the source's metadata for the descriptor. Valid after ``finish``.

        A non-empty ``lacking`` entry (unreadable items, with reasons) marks the source as partial.
        """
        ...


class Source(Protocol):
    """One thing that is backed up."""

    @property
    def name(self) -> str:
        """The name in recovery points, such as ``database/billing``."""
        ...

    @property
    def kind(self) -> str:
        """The kind by which ``--only`` and ``drkit backup`` select, such as ``database``."""
        ...

    @property
    def vaults(self) -> Sequence[str]:
        """The vaults to back up to. The source is read once per vault, never concurrently."""
        ...

    @property
    def file_name(self) -> str:
        """The name of its file in the archive."""
        ...

    def open(self) -> AbstractContextManager[SourceStream]:
        """Start reading. Leaving the context stops all processes and removes temporary files.

        Raises:
            SourceFailed: the source cannot be read.
        """
        ...


class MemoryStream:
    """A stream over small in-memory content, such as a descriptor or a role dump."""

    def __init__(self, content: bytes, details: dict[str, Any] | None = None) -> None:
        self._details = details or {}
        self._content = content
        self._descriptor = os.memfd_create("drkit")
        view = memoryview(content)
        while view:
            view = view[os.write(self._descriptor, view) :]
        os.lseek(self._descriptor, 0, os.SEEK_SET)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        os.close(self._descriptor)

    def fileno(self) -> int:
        return self._descriptor

    def finish(self) -> None:
        """Check that the content was read to its end and is unchanged.

        Raises:
            SourceFailed: other code in this process used the file descriptor by mistake.
        """
        position = os.lseek(self._descriptor, 0, os.SEEK_CUR)
        if position != len(self._content) or os.pread(self._descriptor, position + 1, 0) != self._content:
            raise SourceFailed("the data to store has changed in memory", "try again, and report this bug")

    def details(self) -> dict[str, Any]:
        return self._details
