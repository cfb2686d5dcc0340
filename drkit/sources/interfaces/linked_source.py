"""Linked sources: those that another machine stores in a Borg repository of their own, as a node does with a volume.

A backup first has each ``LinkedSource`` transfer itself. It then stores a ``TransferredSource`` in its place, whose
content is only a small record that names the new archive. That record links the recovery point to the data.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, NamedTuple, Protocol, runtime_checkable

from drkit.common.clock import Clock
from drkit.common.errors import SourceFailed
from drkit.common.progress import Task
from drkit.common.streams import MemoryStream
from drkit.common.values import Value
from drkit.config.model import Config
from drkit.sources.interfaces.source import AfterHook, SourceStream
from drkit.vault.base import Vault
from drkit.vault.borg import BorgVault
from drkit.vault.points.descriptor import LinkedArchive, SourceEntry

RECORD_FILE = "archive.txt"


@dataclass(frozen=True, kw_only=True)
class TransferCall:
    """The arguments of ``LinkedSource.transfer``, for one of the source's vaults.

    Attributes:
        repository: the source's linked repository beside that vault.
        create_repository: creates ``repository`` if it is missing.
        reserve_space: for new data. It takes a function that returns the source's size in bytes, and
            raises ``SourceFailed`` if the vault has no room for that.
    """

    config: Config
    clock: Clock
    task: Task
    repository: BorgVault
    repository_name: str
    create_repository: Callable[[], None]
    reserve_space: Callable[[Callable[[], int]], None]


@dataclass(frozen=True, kw_only=True)
class Transfer:
    """The result of ``LinkedSource.transfer``.

    Attributes:
        size: the bytes in the source.
        added: the bytes that were new to the repository.
        details: the source's ``Details``, as a document.
        has_rows: whether it has a database that no dump covers. Its rows may refer to the files of another source.
        started: when the read began, on the clock of the source's machine.
        changed_at: when the source was last changed, on the same clock.
        is_busy: whether it has changed since an earlier transfer in the same backup.
    """

    archive: LinkedArchive
    size: int
    added: int
    details: dict[str, Any]
    has_rows: bool = False
    started: int = 0
    changed_at: int = 0
    is_busy: bool = False

    def continued_by(self, later: Transfer) -> Transfer:
        """Return the result of a further transfer of the same source, with this one's growth and warnings too."""
        warnings = dict.fromkeys((*self.details.get("warnings", ()), *later.details.get("warnings", ())))
        details = {**later.details, "warnings": list(warnings)}

        return replace(later, added=self.added + later.added, details=details, is_busy=later.changed_at > self.started)

    def with_gap(self, name: str, text: str) -> Transfer:
        """Return this result with a further entry in ``Details.gaps``."""
        return replace(self, details={**self.details, "gaps": {**self.details.get("gaps", {}), name: text}})


class Pause(Protocol):
    """What the owner of an application has set up to keep it still while a backup reads it."""

    @property
    def sources(self) -> Collection[str]:
        """The names of the linked sources that need the pause."""
        ...

    def hold(self, warn: Callable[[str], None]) -> AbstractContextManager[Sequence[AfterHook]]:
        """Pause the application, but not its database servers. Yield what a restore has to run.

        Raises:
            DrkitError: the pause could not begin or end.
        """
        ...

    def hold_servers(self, warn: Callable[[str], None]) -> AbstractContextManager[None]:
        """Pause the database servers too, once they are dumped."""
        ...


class LinkedSource(ABC):
    """A ``Source`` with a linked repository beside each of its vaults. It is transferred before those are locked."""

    file_name = RECORD_FILE

    @abstractmethod
    def machine(self) -> str:
        """Return the name of the machine that would store the source now. Each runs only a few transfers at once.

        Raises:
            DrkitError: the source cannot be located.
        """

    @abstractmethod
    def transfer(self, call: TransferCall) -> Transfer:
        """Store the source, continuing an interrupted transfer.

        Raises:
            SourceInterrupted: another call can continue.
            DrkitError: the source or its repository failed.
        """

    @abstractmethod
    def count_content(self) -> dict[str, Any]:
        """Return the ``Details`` from which its kind measures it, as a document, and store nothing.

        Raises:
            DrkitError: the source cannot be read.
        """

    def open(self) -> AbstractContextManager[SourceStream]:
        """Fail, because only an interim point opens a linked source itself, while its transfer is still running.

        Afterwards, a ``TransferredSource`` takes its place, or a source that raises the transfer's error.
        """
        raise SourceFailed("its transfer is still running", "a later backup will have it")


@dataclass(frozen=True, kw_only=True)
class TransferredSource:
    """The ``Source`` that takes the place of a linked one once it is stored. Its content is the record."""

    name: str
    kind: str
    vaults: Sequence[str]
    transfer: Transfer
    started: datetime
    ended: datetime
    file_name: str = RECORD_FILE

    def open(self) -> AbstractContextManager[SourceStream]:
        return MemoryStream(self.transfer.archive.record(), self.transfer.details)

    def complete(self, entry: SourceEntry) -> SourceEntry:
        """Return the entry of the stored record, with the size and the times of what it stands for."""
        return entry.replace(
            linked=self.transfer.archive,
            size=self.transfer.size,
            added=entry.added + self.transfer.added,
            started=self.started.replace(microsecond=0),
            ended=self.ended.replace(microsecond=0),
        )


class RepositoryShare(NamedTuple):
    """A part of the chunks in a linked repository, each of which has a fixed position between 0 and 1.

    Verifying one share at a time spreads the reading of a large repository over several runs.
    The range wraps around: ``start=0.9, share=0.2`` covers the positions from 0.9 to 1 and from 0 to 0.1.
    """

    start: float
    share: float


class ShareResult(Value):
    """The bytes that were read of a linked repository, and the names of its missing or replaced archives."""

    bytes: int = 0
    missing: list[str] = []


@runtime_checkable
class LinkedKind(Protocol):
    """A ``SourceKind`` whose sources are linked. Both methods raise ``VerificationFailed`` if they find damage."""

    def read_share(
        self, vault: Vault, entries: Sequence[SourceEntry], share: RepositoryShare, task: Task
    ) -> ShareResult:
        """Verify a share of one linked repository. ``entries`` are the backups that it should have, newest first."""
        ...

    def export_repository(
        self, vault: Vault, entry: SourceEntry, write: Callable[[str, bytes], None], task: Task
    ) -> None:
        """Build a Borg repository that has only this backup, and call ``write`` with each file's path and content."""
        ...
