"""How full the vaults' storage is, and when it will be full.

A *storage* is a local file system, or a directory on an SSH host, with the vaults in it. Borg's protocol does not tell
the free space. So a remote storage is measured with ``ssh.space_key``, whose forced command is ``df``. A Storage Box
has that command on port 23 (https://docs.hetzner.com/storage/storage-box/available-disk-space).

This machine records one measurement for each day. The forecast follows the free bytes, because ``df`` does not count a
Storage Box's snapshots as used.
"""

from __future__ import annotations

import logging
import math
import posixpath
import re
import shlex
import shutil
from datetime import datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from drkit.common import process, state
from drkit.common.errors import DrkitError, VaultUnreachable
from drkit.common.state_files import StateFile
from drkit.common.text_format import format_size
from drkit.common.values import Timestamp, Value
from drkit.config.model import Config
from drkit.config.sections import VaultConfig
from drkit.vault.borg_command import vault_identity
from drkit.vault.ssh_commands import is_storage_box, remote_path, run_remote, with_key

_WARNING_DAYS = 31
"""The user gets 30 days to act, and the next measurement may be a day away."""
_ALL_CLEAR_DAYS = 45
"""A warning lasts until the forecast is this good, so that it does not come and go with each measurement."""
_TREND_PERIOD = timedelta(days=7)
"""Retention frees more on one day of each week, so a shorter period would mistake the other days for growth."""
_MIN_TREND_PERIOD = timedelta(hours=36)
_KEPT_MEASUREMENTS = 60

_MIB = 1024**2
_NEARLY_FULL_SHARE = 0.05
_NEARLY_FULL_BYTES = 2 * 1024**3
_DF_OUTPUT = re.compile(r"\b1M-.*\n\S+\s+(?P<total>[1-9]\d{0,14})\s+\d+\s+(?P<free>-?\d{1,15})\s+\d+%")

_log = logging.getLogger(__name__)


class DiskSpace(Value):
    """The free and the total space of a file system, in bytes."""

    free: int
    total: int

    @property
    def is_nearly_full(self) -> bool:
        """Whether so little is left that any backup may fail, whatever the trend is."""
        return self.free < min(self.total * _NEARLY_FULL_SHARE, _NEARLY_FULL_BYTES)

    def __str__(self) -> str:
        return f"{1 - self.free / self.total:.0%} full, {format_size(self.free)} of {format_size(self.total)} free"


class Storage(NamedTuple):
    """The names of the vaults that share their free space, and the settings of the first one."""

    vaults: tuple[str, ...]
    settings: VaultConfig

    @property
    def label(self) -> str:
        return ", ".join(self.vaults)


def find_storages(config: Config) -> list[Storage]:
    """Return the storages of all vaults. A local vault that does not exist yet has none."""
    names_by_place: dict[object, list[str]] = {}

    for name, vault in sorted(config.vaults.items()):
        place: object
        if vault.is_remote:
            place = (posixpath.dirname(vault.url.rstrip("/")), is_measurable(vault))
        else:
            try:
                place = Path(vault.url).stat().st_dev
            except OSError:
                continue

        names_by_place.setdefault(place, []).append(name)

    return [Storage(tuple(names), config.vaults[names[0]]) for names in names_by_place.values()]


# Measuring


def is_measurable(vault: VaultConfig) -> bool:
    """Return whether the vault is local, or has a key for measuring."""
    return not vault.is_remote or vault.ssh.space_key is not None


def df_command(url: str) -> list[str]:
    """Return the command that measures the storage of a remote vault."""
    directory = posixpath.dirname(remote_path(url))
    if is_storage_box(url) or not directory:
        directory = "."

    return ["df", "-m", directory]


def measure_space(vault: VaultConfig) -> DiskSpace:
    """Measure the storage of a vault. For a remote one, this is a short login, with ``ssh.space_key`` if it has one.

    Raises:
        VaultUnreachable: the login fails, or the storage does not report its size.
    """
    if not vault.is_remote:
        return measure_directory(Path(vault.url))

    command = df_command(vault.url)
    result = run_remote(with_key(vault, vault.ssh.space_key or vault.ssh.key), command)

    space = parse_df(result.stdout.decode(errors="replace"))
    if space is None:
        reason = process.tail(result.stderr) or "unexpected output"
        raise VaultUnreachable(
            f"df failed on {urlsplit(vault.url).hostname}: {reason}",
            f'the line of ssh.space_key in .ssh/authorized_keys must have command="{shlex.join(command)}"',
        )
    return space


def measure_directory(directory: Path) -> DiskSpace:
    """Measure the file system of a local directory, or raise ``VaultUnreachable``."""
    hint = "check that its file system is mounted: df -h"
    try:
        usage = shutil.disk_usage(directory)
    except OSError as error:
        raise VaultUnreachable(f"cannot measure {directory}: {error.strerror}", hint) from error

    if not usage.total:
        raise VaultUnreachable(f"the file system of {directory} reports no size", hint)
    return DiskSpace(free=usage.free, total=usage.total)


def parse_df(output: str) -> DiskSpace | None:
    """Parse the output of ``df -m DIRECTORY``, or return None if it has another format.

    On a Storage Box it looks like this::

        Filesystem 1M-blocks   Used  Avail Capacity  Mounted on
        u1           1048576 943718 104858    90%    /home
    """
    match = _DF_OUTPUT.search(output)
    if match is None:
        return None

    # On BSD, the number is negative while the blocks that are kept for root are in use.
    free = max(int(match["free"]), 0)
    return DiskSpace(free=free * _MIB, total=int(match["total"]) * _MIB)


# The history and the forecast


class Measurement(Value):
    """The space of a storage at one time."""

    at: Timestamp
    space: DiskSpace


class _Rise(NamedTuple):
    bytes_per_day: float
    days: int
    start: datetime

    @classmethod
    def between(cls, earlier: Measurement, later: Measurement) -> _Rise:
        days = (later.at.date() - earlier.at.date()).days
        growth = max(earlier.space.free - later.space.free, 0)
        return cls(growth / days, days, earlier.at)


class SpaceHistory(Value):
    """What this machine knows about the space of one storage."""

    measurements: tuple[Measurement, ...] = ()
    """The last one of each day, oldest first."""
    attempted: Timestamp | None = None
    error: str = ""
    """Why the last attempt has failed."""
    is_running_out: bool = False
    """Whether the user should make room."""

    @property
    def days_left(self) -> float:
        """The days from the last measurement until the storage is full; infinite if it is not known to fill up."""
        if not self.measurements:
            return math.inf

        latest = self.measurements[-1]
        earlier = [other for other in self.measurements if latest.at - other.at >= _MIN_TREND_PERIOD]
        if not earlier:
            return math.inf

        start = min(earlier, key=lambda other: abs(latest.at - other.at - _TREND_PERIOD))
        growth = start.space.free - latest.space.free - self._single_jump(since=start.at)
        if growth <= 0:
            return math.inf

        days = (latest.at - start.at) / timedelta(days=1)
        return latest.space.free * days / growth

    def _single_jump(self, since: datetime) -> float:
        """Return the bytes by which the steepest rise on record exceeds the next one, or 0 if it was before ``since``.

        What has happened only once is no trend: the first backup of a volume, or the reserve for pruning.
        """
        rises = sorted((_Rise.between(*pair) for pair in pairwise(self.measurements)), reverse=True)

        match rises:
            case [steepest, second, *_] if steepest.start >= since:
                return (steepest.bytes_per_day - second.bytes_per_day) * steepest.days
            case _:
                return 0

    def with_measurement(self, space: DiskSpace, now: datetime) -> SpaceHistory:
        """Return the history with a measurement that replaces those of the same day, and any dated later."""
        measurements = [other for other in self.measurements if other.at.date() < now.date()]
        measurements.append(Measurement(at=now, space=space))
        history = SpaceHistory(measurements=tuple(measurements[-_KEPT_MEASUREMENTS:]), attempted=now)

        limit = _ALL_CLEAR_DAYS if self.is_running_out else _WARNING_DAYS
        return history.replace(is_running_out=space.is_nearly_full or history.days_left <= limit)


def space_history(storage: Storage) -> StateFile[SpaceHistory]:
    """Return the file with this machine's measurements of a storage."""
    path = state.state_dir() / "space" / f"{vault_identity(storage.settings.url)}.json"
    return StateFile(path, SpaceHistory, default=SpaceHistory())


def record_space(storage: Storage, now: datetime) -> SpaceHistory:
    """Measure a storage that ``is_measurable``, and return its new history. A failure is recorded, not raised."""
    file = space_history(storage)
    history = file.read()

    try:
        history = history.with_measurement(measure_space(storage.settings), now)
    except DrkitError as error:
        process.check_interrupt()
        history = history.replace(attempted=now, error=error.message)

    try:
        file.write(history)
    except OSError as error:  # the state directory may be on the disk that is full
        _log.info("cannot record the fill level of vault %s: %s", storage.label, error)

    return history
