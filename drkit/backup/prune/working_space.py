"""Give pruning room to work on a full storage, and record how full each storage is afterwards."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime

from drkit.common import process
from drkit.common.clock import Clock
from drkit.common.errors import DrkitError
from drkit.common.progress import Reporter
from drkit.common.text_format import format_size
from drkit.common.values import Value
from drkit.vault.fill_level import DiskSpace, Storage, find_storages, is_measurable, measure_space, record_space
from drkit.vault.reserve import Reserve, reserve_bytes
from drkit.vault.site import Site

_log = logging.getLogger(__name__)


class StorageChange(Value):
    """The space of one storage before and after a prune. Snapshots, the reserve and other writers change it too."""

    vaults: tuple[str, ...]
    before: DiskSpace
    after: DiskSpace


class WorkingSpace:
    """The storages during one prune. Trouble with a measurement or a reserve is a warning, and stops no pruning.

    Call ``make_room`` before the first deletion, inside ``working_space``.
    """

    def __init__(self, site: Site, reporter: Reporter) -> None:
        self._site = site
        self._reporter = reporter
        self._before: list[tuple[Storage, DiskSpace]] = []
        self.changes: list[StorageChange] = []

    def make_room(self) -> None:
        """Measure each storage, and release its reserve if Borg would not have enough room."""
        for storage in find_storages(self._site.config):
            if not is_measurable(storage.settings):
                _log.info("not measuring the storage of vault %s: it has no ssh.space_key", storage.label)
                continue

            with self._warning(f"vault {storage.label}: cannot make sure that pruning has room"):
                space = measure_space(storage.settings)
                self._before.append((storage, space))

                reserve = self._reserve(storage)
                if reserve and space.free < reserve_bytes(space):
                    with self._reporter.task(f"vault {storage.label}: {space}; releasing the reserve"):
                        reserve.destroy()

    def settle(self, now: datetime) -> None:
        """Refill the reserves before backups take their space, and record the fill levels."""
        for storage, before in self._before:
            with self._warning(f"vault {storage.label}: cannot reserve room for pruning a full vault"):
                self._refill(storage)

            history = record_space(storage, now)
            if history.error:
                self._reporter.warn(f"the fill level of vault {storage.label} is unknown: {history.error}")
            else:
                after = history.measurements[-1].space
                self.changes.append(StorageChange(vaults=storage.vaults, before=before, after=after))

    def _refill(self, storage: Storage) -> None:
        reserve = self._reserve(storage)
        if reserve is None:
            return

        if missing := reserve.missing_bytes(measure_space(storage.settings)):
            with self._reporter.task(f"vault {storage.label}: reserving {format_size(missing)} for pruning"):
                reserve.add(missing)

    def _reserve(self, storage: Storage) -> Reserve | None:
        """Return None for a local storage, which has Borg's own reserve, and if no key could release one."""
        if not storage.settings.is_remote or storage.settings.ssh.prune_key is None:
            return None
        return Reserve(self._site.vaults[storage.vaults[0]])

    @contextmanager
    def _warning(self, failure: str) -> Iterator[None]:
        try:
            yield
        except DrkitError as error:
            process.check_interrupt()
            self._reporter.warn(f"{failure}: {error.message}")


@contextmanager
def working_space(site: Site, clock: Clock, reporter: Reporter) -> Iterator[WorkingSpace]:
    """Yield the storages, and settle them at the end, also after a failure. Enter this before locking the vaults."""
    space = WorkingSpace(site, reporter)
    try:
        yield space
    except DrkitError:
        process.check_interrupt()
        space.settle(clock.now())
        raise

    space.settle(clock.now())
