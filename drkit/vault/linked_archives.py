"""Whether the backups of volumes can be opened. They are in linked repositories, which no listing of a vault shows."""

from __future__ import annotations

import logging
import threading
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import cast

from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.vault.base import Archive, Vault
from drkit.vault.borg import BorgVault
from drkit.vault.copies.copied_vault import CopiedVault
from drkit.vault.local_state import is_vault_locked
from drkit.vault.points.descriptor import LinkedArchive, SourceEntry

_log = logging.getLogger(__name__)


class LinkedArchives:
    """Looks up linked archives with the keys of a restore, each only once, even if two threads ask for it.

    Use one object for one set of vaults.
    """

    def __init__(self) -> None:
        self._problems: dict[tuple[str, LinkedArchive], DrkitError | None] = {}
        self._lock = threading.Lock()

    def find_unreadable(
        self, vaults: Mapping[str, Vault], entries: Iterable[SourceEntry]
    ) -> dict[str, dict[str, DrkitError]]:
        """Return why entries cannot be opened, as ``{source: {vault: error}}``. Each vault takes one call of Borg.

        Entries that are not linked, or are in other vaults, are ignored. No file is read: ``drkit verify`` does that.
        """
        keys = [(entry.name, entry.vault, entry.linked) for entry in entries if entry.linked and entry.vault in vaults]

        for name in dict.fromkeys(vault for _, vault, _ in keys):
            with self._lock:
                self._look_up_new(name, vaults[name], [archive for _, vault, archive in keys if vault == name])

        unreadable: dict[str, dict[str, DrkitError]] = defaultdict(dict)
        for source, vault, archive in keys:
            if problem := self._problems[vault, archive]:
                unreadable[source][vault] = problem

        return dict(unreadable)

    def _look_up_new(self, name: str, vault: Vault, archives: Iterable[LinkedArchive]) -> None:
        new = [archive for archive in archives if (name, archive) not in self._problems]
        try:
            problems = _look_up(vault, new)
        except DrkitError as error:
            process.check_interrupt()
            problems = dict.fromkeys(new, error)

        self._problems |= {(name, archive): problems.get(archive) for archive in new}


def describe_unreadable(source: str, errors: Iterable[DrkitError]) -> str:
    """Return one line about a source in the result of ``find_unreadable``."""
    reasons = "; ".join(error.message.partition("\n")[0] for error in errors)
    return f"the backup of {source} cannot be opened: {reasons}"


def _look_up(vault: Vault, archives: Iterable[LinkedArchive]) -> dict[LinkedArchive, DrkitError | None]:
    reader = cast("BorgVault | CopiedVault", vault)

    wanted: dict[LinkedArchive, tuple[BorgVault, Archive]] = {}
    for archive in archives:
        original = reader.only_vault_of(archive) if isinstance(reader, CopiedVault) else reader
        if original is None:
            continue

        # A reader without a lock could meet a commit or a compaction halfway.
        repository = original.linked(archive.repository)
        if is_vault_locked(repository):
            _log.info("not looking for %s: a job has its repository open, and fails if it is lost", archive.archive)
            continue

        wanted[archive] = (repository, Archive(archive.archive, archive.archive_id))

    if not wanted:
        return {}

    any_repository, _ = next(iter(wanted.values()))
    return dict(zip(wanted, any_repository.find_archives(list(wanted.values())), strict=True))
