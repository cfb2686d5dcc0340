"""The start of a backup: open or create each vault, and remove the archives of crashed runs.

A run writes a local marker before it stores anything and removes the marker when it is done. A marker that is found
while the vault's lock is held therefore belongs to a crashed run. The markers of other machines cannot be seen, so
their unsealed archives are removed only when they are old.

In this module, ``cluster`` is the cluster's slug: its name as it appears in the names of archives. A point is
*sealed* once its descriptor is stored, which is the last step of a backup. No restore uses unsealed archives.
"""

from __future__ import annotations

import logging
import re
import shutil
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from drkit.common import state
from drkit.common.clock import Clock
from drkit.common.errors import DrkitError, NoRepository
from drkit.common.progress import Reporter
from drkit.common.state_files import StateFile
from drkit.common.values import Timestamp
from drkit.config.model import Config
from drkit.vault.base import Archive, Vault
from drkit.vault.local_state import missing_repository_error, record_path
from drkit.vault.points import archive_names, signing

ABANDONED_AFTER = timedelta(days=7)
"""The age at which another machine's unsealed archives are removed. A first backup can take days."""
_CONFIRMED_AGE = timedelta(days=3)
"""How much of that time the dates of sealed points must confirm, because this machine's clock may have jumped."""
_CHECKPOINT_SUFFIX = re.compile(r"\.checkpoint(\.\d+)?$")
"""Borg saves the beginning of an interrupted archive as ``NAME.checkpoint`` or ``NAME.checkpoint.1``."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class PreparedVault:
    """A vault and its contents at the start of the run."""

    vault: Vault
    archives: tuple[Archive, ...] = ()
    """Also empty if there was no need to list the vault."""
    newest: datetime | None = None
    """The time of the newest known point."""
    empty: bool = False
    """Whether the vault was listed and held no archive."""


class PreparedVaults(NamedTuple):
    """The usable vaults and the errors of the others, both by name."""

    ready: dict[str, PreparedVault]
    failed: dict[str, DrkitError]


def prepare_all_vaults(
    config: Config, vaults: Mapping[str, Vault], all_vaults: Mapping[str, Vault], clock: Clock, reporter: Reporter
) -> PreparedVaults:
    """Prepare the vaults that a run writes to. The caller must hold their locks.

    ``all_vaults`` are consulted before cleanup, because a descriptor may refer to archives in another vault.

    Raises:
        DrkitError: the first vault's error, if no vault is usable.
    """
    ready: dict[str, PreparedVault] = {}
    failed: dict[str, DrkitError] = {}
    for name, vault in vaults.items():
        try:
            ready[name] = _prepare_vault(config, vault, all_vaults, clock, reporter)
        except DrkitError as error:
            failed[name] = error

    if not ready:
        raise next(iter(failed.values()))

    return PreparedVaults(ready, failed)


def _prepare_vault(
    config: Config, vault: Vault, all_vaults: Mapping[str, Vault], clock: Clock, reporter: Reporter
) -> PreparedVault:
    cluster = archive_names.slug(config.cluster.name)
    crashed = crashed_runs(vault)
    last_sealed = last_sealed_time(vault, cluster).read()

    if last_sealed is None:
        archives = _create_or_list(vault, reporter)
    elif crashed or signing.existing_signer(config) is None:
        # The listing shows what to clean up, and whether a signing key may be created.
        archives = _list_existing(vault)
    else:
        # If the repository is missing, the first Borg call will detect that.
        _log.info("not listing vault %s: this machine has no crashed run to clean up there", vault.name)
        return PreparedVault(vault=vault, newest=last_sealed)

    other_vaults = [other for other in all_vaults.values() if other is not vault]
    _remove_orphans(cluster, vault, archives, crashed, other_vaults, clock, reporter)

    newest = _newest_point_time(cluster, archives)
    return PreparedVault(vault=vault, archives=archives, newest=newest, empty=not archives)


def _create_or_list(vault: Vault, reporter: Reporter) -> tuple[Archive, ...]:
    if vault.create():
        reporter.note(f"vault {vault.name}: created the repository")
        return ()

    return vault.archives()


def _list_existing(vault: Vault) -> tuple[Archive, ...]:
    """List a vault that had backups. If it is missing, a new repository must not hide that loss."""
    try:
        return vault.archives()
    except NoRepository as error:
        raise missing_repository_error(vault, error) from error


def _newest_point_time(cluster: str, archives: Iterable[Archive]) -> datetime | None:
    times = []
    for archive in archives:
        parts = archive_names.parse_archive_name(archive.name)
        if parts is None or parts.cluster != cluster:
            continue
        if time := archive_names.point_time(parts.point):
            times.append(time)

    return max(times, default=None)


# Archives of unfinished runs


def _remove_orphans(
    cluster: str,
    vault: Vault,
    archives: Collection[Archive],
    crashed: Collection[str],
    other_vaults: Iterable[Vault],
    clock: Clock,
    reporter: Reporter,
) -> None:
    """Remove the archives of unfinished runs, and then their markers."""
    # Listing the other vaults takes time, so it is done only if there may be something to remove.
    sealed_elsewhere: frozenset[str] | None = frozenset()
    if orphaned_archives(cluster, archives, crashed, clock.now()):
        sealed_elsewhere = _sealed_in_any(cluster, other_vaults)

    if sealed_elsewhere is None:
        reporter.note(f"vault {vault.name}: keeping unsealed archives until all vaults are reachable")
        return

    orphans = orphaned_archives(cluster, archives, crashed, clock.now(), sealed_elsewhere)
    if orphans:
        reporter.note(f"vault {vault.name}: removing {len(orphans)} unsealed archives")
        vault.delete(orphans)

    for point in crashed:
        remove_run_marker(vault, point)


def _sealed_in_any(cluster: str, vaults: Iterable[Vault]) -> frozenset[str] | None:
    """Return the ids of the points sealed in these vaults, or None if a vault cannot be listed."""
    point_ids: set[str] = set()
    for vault in vaults:
        try:
            names = [archive.name for archive in vault.archives()]
        except NoRepository:
            continue
        except DrkitError:
            return None

        point_ids |= archive_names.sealed_point_ids(cluster, names)

    return frozenset(point_ids)


def orphaned_archives(
    cluster: str,
    archives: Iterable[Archive],
    crashed: Iterable[str],
    now: datetime,
    sealed_elsewhere: Collection[str] = (),
) -> list[str]:
    """Return the names of the archives that belong neither to a sealed point nor to a run that may be active.

    This includes Borg checkpoints of sealed points, which an interrupted source leaves behind.

    Args:
        crashed: the point ids of this machine's crashed runs.
        sealed_elsewhere: points whose descriptor in another vault may refer to archives in this one.
    """
    names = {archive.name for archive in archives}
    sealed = archive_names.sealed_point_ids(cluster, names) | set(sealed_elsewhere)
    crashed_points = set(crashed)

    orphans = []
    for name in sorted(names):
        parts = archive_names.parse_archive_name(_CHECKPOINT_SUFFIX.sub("", name))
        if parts is None or parts.cluster != cluster:
            continue

        is_checkpoint = name != str(parts)
        if parts.point in sealed and not is_checkpoint:
            continue

        if parts.point in crashed_points or _is_abandoned(parts.point, now, sealed):
            orphans.append(name)

    return orphans


def _is_abandoned(point: str, now: datetime, sealed: Iterable[str]) -> bool:
    """Return whether a run started so long ago that it cannot be active, even if the clock has jumped ahead since."""
    started = archive_names.point_time(point)
    if started is None or now - started <= ABANDONED_AFTER:
        return False

    sealed_times = map(archive_names.point_time, sealed)
    sealed_since = sorted(time for time in sealed_times if time and started < time < now)

    # A jump of the clock shows as one long gap between backups, so the longest gap does not count.
    longest_gap = max(later - earlier for earlier, later in pairwise([started, *sealed_since, now]))
    return now - started - longest_gap >= _CONFIRMED_AGE


# This machine's records of a vault


def write_run_marker(vault: Vault, point: str) -> None:
    """Record that a run is about to store archives."""
    state.write_durably(_marker_directory(vault) / point, "")


def remove_run_marker(vault: Vault, point: str) -> None:
    """Record that a run has sealed its point or removed its archives."""
    (_marker_directory(vault) / point).unlink(missing_ok=True)


def crashed_runs(vault: Vault) -> list[str]:
    """Return the point ids of this machine's crashed runs. The caller must hold the vault's lock."""
    markers = _marker_directory(vault).iterdir()  # names with a leading dot are temporary files of write_durably
    return sorted(marker.name for marker in markers if not marker.name.startswith("."))


def _marker_directory(vault: Vault) -> Path:
    directory = state.state_dir() / "runs" / vault.identity
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    return directory


def last_sealed_time(vault: Vault, cluster: str) -> StateFile[datetime | None]:
    """Return the record of the date of the last point that this machine sealed in the vault; None before the first."""
    return StateFile(record_path(vault, cluster, "sealed"), Timestamp, default=None)


def last_source_names(vault: Vault, cluster: str) -> StateFile[list[str] | None]:
    """Return the record of the databases that this machine last backed up to the vault; None at first."""
    return StateFile(record_path(vault, cluster, "sources"), list[str], default=None)


def remove_vault_records(identity: str) -> None:
    """Delete the records of a deliberately removed vault, so that its address can be reused.

    Borg's replay check and encryption counter stay, in case the same repository returns.

    Args:
        identity: see ``Vault.identity``.
    """
    for path in (state.state_dir() / "vaults").glob(f"{identity}.*"):
        path.unlink(missing_ok=True)

    shutil.rmtree(state.state_dir() / "runs" / identity, ignore_errors=True)
