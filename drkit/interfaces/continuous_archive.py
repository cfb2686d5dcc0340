"""What a kind archives between backups, such as the WAL of PostgreSQL. It belongs to no recovery point."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple, NoReturn, Protocol

from drkit.common.values import Timestamp, Value
from drkit.interfaces.finding_log import FindingLog
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.descriptor import SourceEntry


class ContinuousStatus(Value):
    """The periods to which a source can be recovered, and the seconds since the last one ended."""

    source: str
    periods: tuple[tuple[Timestamp, Timestamp], ...] = ()
    lag_seconds: int | None = None
    problem: str = ""
    hint: str = "drkit check"


class ChangedHistory(NamedTuple):
    """A server that does not continue its archived history. ``accept`` records in the vault that this was intended."""

    name: str
    message: str
    accept: Callable[[], None]


class StreamBackup(Value):
    """How far a server can be recovered after a backup, or why archiving failed."""

    until: Timestamp | None = None
    base_backup: bool = False
    error: str = ""


class ArchivedPart(NamedTuple):
    """An archive in a vault, and its signed comment. ``entry.started`` is when it was created."""

    entry: SourceEntry
    comment: str = ""


class ContinuousArchive(Protocol):
    """The part that a continuous archive has in ``backup``, ``status``, ``verify``, ``prune`` and ``accept``."""

    @property
    def name(self) -> str:
        """The name by which the user accepts its damage."""
        ...

    def back_up(self) -> Mapping[str, StreamBackup]:
        """Archive everything up to now, and return the outcome by server."""
        ...

    def loops(self) -> Sequence[Callable[[], NoReturn]]:
        """Return the work of ``drkit schedule run --only-wal``. Each loop gets a thread, and an error ends them all."""
        ...

    def status(self, now: datetime) -> Sequence[ContinuousStatus]: ...

    def verify(self, catalog: Catalog, findings: FindingLog, now: datetime, *, deep: bool) -> None: ...

    def parts(self) -> Sequence[ArchivedPart]:
        """Return the trusted archives, for a locked copy."""
        ...

    def expired(self, now: datetime, *, update_state: bool) -> Mapping[str, Sequence[str]]:
        """Return the archives to delete, in order, by vault. Raise ``VerificationFailed`` if there is damage."""
        ...

    def damage(self, now: datetime) -> Mapping[str, str]:
        """Return a message for each archive that is missing or forged, unless the user has accepted that."""
        ...

    def accept(self, damage: Mapping[str, str]) -> None:
        """Stop reporting this damage on this machine."""
        ...

    def changed_histories(self) -> Sequence[ChangedHistory]: ...


def archive_until(archives: Sequence[ContinuousArchive], condition: Callable[[], bool]) -> None:
    """Run the loops of all archives until a condition holds, or raise the error of one. The caller ends the process."""
    failures: queue.Queue[BaseException] = queue.Queue()

    def run(loop: Callable[[], NoReturn]) -> None:
        try:
            loop()
        except BaseException as error:  # noqa: BLE001 - raised again by the main thread
            failures.put(error)

    for archive in archives:
        for loop in archive.loops():
            threading.Thread(target=run, args=(loop,), daemon=True).start()
    while not condition():
        with suppress(queue.Empty):
            raise failures.get(timeout=1.0)
