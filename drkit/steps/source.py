"""The interface between a backup source and the backup run."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol


class SourceStream(Protocol):
    """A ``drkit.vault.vault.ArchiveInput`` that also provides metadata for the descriptor."""

    def fileno(self) -> int:
        """Return the file descriptor to read until EOF."""
        ...

    def finish(self) -> None:
        """Raise ``SourceFailed`` unless the data that was read is complete."""
        ...

    def details(self) -> dict[str, Any]:
        """Return the source's metadata for the descriptor. Valid after ``finish``.

        A non-empty ``unreadable`` entry (the items, with reasons) marks the source as partial.
        """
        ...


@dataclass(frozen=True)
class AnnotatedStream:
    """A ``SourceStream`` that adds fixed entries to the details of another one."""

    stream: SourceStream
    extra_details: dict[str, Any]

    def fileno(self) -> int:
        return self.stream.fileno()

    def finish(self) -> None:
        self.stream.finish()

    def details(self) -> dict[str, Any]:
        return {**self.extra_details, **self.stream.details()}


class Source(Protocol):
    """A unit of backup that is stored as one file, such as a database or a volume."""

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
