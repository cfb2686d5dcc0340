"""The ten connections of a Storage Box account, divided among all drkit processes that share a state directory.

Each connection takes a *slot*: a file with an ``flock``, which the kernel releases if the process dies. Some slots are
kept for one purpose, so that no amount of other work keeps a restore or the WAL out.

Processes do not wait for each other in a circle. An idle connection is closed as soon as another one is waiting. One
slot is kept for a process that has a connection and needs another. A volume's transfer that gets no slot shares the
connection of its process.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import IO, TypeVar
from urllib.parse import urlsplit

from drkit.common import state
from drkit.common.errors import VaultLocked
from drkit.common.waiting import NotReady, wait_for
from drkit.vault.borg_command import Purpose, vault_identity
from drkit.vault.borg_locks import SharedFlag

T = TypeVar("T")
Slot = IO[bytes]
"""Closing the file frees the slot."""

OPEN_SLOTS = ("open-1", "open-2", "open-3", "open-4")
"""For any connection. The transfers of a backup get only these."""
_COMMAND_SLOTS = ("command-1", "command-2")
RESTORE_TRANSFER_SLOTS = (*OPEN_SLOTS, "command-2")
"""The transfers of a restore leave one slot to the other commands."""
_FURTHER_SLOT = "further"
_RESERVED_SLOTS = {
    Purpose.ROUTINE: (),
    Purpose.WAL: ("wal",),
    Purpose.RESTORE: ("restore-1", "restore-2"),  # the vaults of the cluster and of the databases have a key each
}

_COMMAND_WAIT_SECONDS = 300.0
_POLL_SECONDS = 0.2


class ConnectionBudget:
    """The slots of the account in a vault's ``ssh://`` URL."""

    def __init__(self, url: str) -> None:
        self._account = urlsplit(url).netloc
        self._directory = state.state_dir() / "borg" / "connections" / vault_identity(self._account)

        self.demand = SharedFlag(self._directory / "waiting")
        """Raised while a process waits for a slot."""

    def take(self, purpose: Purpose, *, has_another: bool) -> Slot:
        """Return a slot for a connection from this machine, or raise ``NotReady``.

        Args:
            has_another: whether the process already has a connection to this account.
        """
        names = [*_RESERVED_SLOTS[purpose], *_COMMAND_SLOTS, *OPEN_SLOTS]
        if has_another:
            names.append(_FURTHER_SLOT)

        return self._take_first(names)

    def wait_for_login(self) -> Slot:
        """Return a slot for a short login of its own, such as a check makes. Raises as ``wait`` does."""
        return self.wait(lambda: self.take(Purpose.ROUTINE, has_another=True))

    def take_for_transfer(self, purpose: Purpose) -> Slot | None:
        """Return a slot for the transfer of a volume, or None if none is free."""
        with suppress(NotReady):
            return self._take_first(RESTORE_TRANSFER_SLOTS if purpose is Purpose.RESTORE else OPEN_SLOTS)

        return None

    def wait(self, attempt: Callable[[], T]) -> T:
        """Repeat an attempt to take a slot, and ask idle connections to give way meanwhile.

        Raises:
            VaultLocked: all slots have stayed in use.
        """
        with suppress(NotReady):
            return attempt()

        with self.demand.raised():
            return wait_for(
                f"a connection to {self._account}",
                attempt,
                seconds=_COMMAND_WAIT_SECONDS,
                interval=_POLL_SECONDS,
                error=VaultLocked,
                hint="run it again when another job has ended",
            )

    def _take_first(self, names: Sequence[str]) -> Slot:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)

        for name in names:
            slot = (self._directory / name).open("ab")
            if state.try_lock(slot.fileno()):
                return slot
            slot.close()

        raise NotReady("drkit uses all that are not kept for a restore and the WAL")
