"""Whether something new fits into a vault. A vault that fills up would end the backups of everything else."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from drkit.common.errors import DrkitError, SourceFailed
from drkit.common.text_format import format_size
from drkit.config.model import Config
from drkit.vault.fill_level import is_measurable, measure_space

_log = logging.getLogger(__name__)

_USABLE_SHARE = 0.9
"""How much of the free space new sources may take. The rest is for the changes of the others."""


class VaultSpace:
    """The free space of the vaults during one backup. It is looked up when the first new source needs it."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._lock = threading.Lock()
        self._available: dict[str, int | None] = {}

    def reserve(self, vault: str, measure: Callable[[], int]) -> None:
        """Set aside the bytes that ``measure`` returns. Where the free space is unknown, nothing is measured.

        Raises:
            SourceFailed: they do not fit. Compression is not counted on.
        """
        with self._lock:
            if vault not in self._available:
                free_bytes = _read_free_bytes(self._config, vault)
                self._available[vault] = None if free_bytes is None else int(free_bytes * _USABLE_SHARE)
            if self._available[vault] is None:
                return

        size = measure()

        with self._lock:
            available = self._available[vault] or 0
            if size > available:
                raise SourceFailed(
                    f"it has {format_size(size)} of new data, but vault {vault} is full after {format_size(available)};"
                    " nothing of it was stored",
                    "enlarge the vault, or leave files out with exclude or skip_volumes;"
                    " a new volume is backed up all the same if you name it under volumes",
                    final=True,
                )
            self._available[vault] = available - size


def _read_free_bytes(config: Config, vault: str) -> int | None:
    """Return the free space as measured, or else as Hetzner's API reports it; None if neither is possible."""
    from drkit.target.providers.hetzner import storage_box  # noqa: PLC0415 - slow to import

    settings = config.vaults[vault]
    try:
        if is_measurable(settings):
            return measure_space(settings).free
        if vault in storage_box.vault_names(config) and (found := storage_box.storage_box_for_vault(config, vault)):
            return max(found.box.capacity - found.box.used, 0)

        return measure_space(settings).free  # the key for backups may have a shell
    except (OSError, DrkitError) as error:
        _log.info("the free space of vault %s is unknown: %s", vault, error)
        return None
