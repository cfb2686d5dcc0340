"""A source that another machine stores in a repository of its own. The vault gets only a record of that archive."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from drkit.common.clock import Clock
from drkit.common.errors import SourceFailed
from drkit.common.progress import Task
from drkit.common.streams import MemoryStream
from drkit.config.model import Config
from drkit.interfaces.source import SourceStream
from drkit.vault.borg import BorgVault
from drkit.vault.points.descriptor import LinkedArchive, SourceEntry

PARALLEL_TRANSFERS = 6
"""A Storage Box accepts ten connections. The others remain for the vaults, the WAL and a restore."""
RECORD_FILE = "archive.txt"


@dataclass(frozen=True, kw_only=True)
class TransferCall:
    """One copy of a source to store.

    Attributes:
        wait_for_turn: holds one of the transfers that may run on the named machine.
        create_repository: creates ``repository`` if it is missing.
    """

    config: Config
    clock: Clock
    task: Task
    repository: BorgVault
    repository_name: str
    wait_for_turn: Callable[[str], AbstractContextManager[object]]
    create_repository: Callable[[], None]


@dataclass(frozen=True, kw_only=True)
class Transfer:
    """A stored copy: its size, the bytes that were new to the repository, and the document of its ``Details``."""

    archive: LinkedArchive
    size: int
    added: int
    details: dict[str, Any]


class LinkedSource(ABC):
    """A ``Source`` with a linked repository beside each of its vaults. A backup transfers it before it locks those."""

    file_name = RECORD_FILE

    @abstractmethod
    def transfer(self, call: TransferCall) -> Transfer:
        """Store the source, continuing an interrupted transfer.

        Raises:
            SourceInterrupted: another call can continue.
            DrkitError: the source or its repository failed.
        """

    def open(self) -> AbstractContextManager[SourceStream]:
        raise SourceFailed("its transfer is still running", "a later recovery point will have it")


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
