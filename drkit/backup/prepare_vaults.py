"""The start of a backup: open or create each vault, and remove the archives of crashed runs.

A run writes a local marker before it stores anything and removes the marker when it is done. A marker that is found
while the vault's lock is held therefore belongs to a crashed run.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Collection, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass
from datetime import datetime, timedelta
from itertools import pairwise
from pathlib import Path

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


def _marker_directory(vault: Vault) -> Path:
    directory = state.state_dir() / "runs" / vault.identity
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    return directory


def write_run_marker(vault: Vault, point: str) -> None:
    """Record that a run is about to store archives."""
    state.write_durably(_marker_directory(vault) / point, "")


def remove_run_marker(vault: Vault, point: str) -> None:
    """Record that a run has sealed its point or removed its archives."""
    (_marker_directory(vault) / point).unlink(missing_ok=True)


def last_sealed_time(vault: Vault, cluster: str) -> StateFile[datetime | None]:
    """Return the record of the date of the last point that this machine sealed in the vault."""
    return StateFile(record_path(vault, cluster, "sealed"), Timestamp, default=None)


def last_source_names(vault: Vault, cluster: str) -> StateFile[list[str] | None]:
    """Return the record of the databases that this machine last backed up to the vault."""
    return StateFile(record_path(vault, cluster, "sources"), list[str], default=None)


def remove_vault_records(identity: str) -> None:
    """Delete the records of a deliberately removed vault, so that its address can be reused.

    Borg's replay check and encryption counter stay, in case the same repository returns.
    """
    for path in (state.state_dir() / "vaults").glob(f"{identity}.*"):
        path.unlink(missing_ok=True)
    shutil.rmtree(state.state_dir() / "runs" / identity, ignore_errors=True)


def crashed_runs(vault: Vault) -> list[str]:
    """Return the point ids of this machine's crashed runs. The caller must hold the vault's lock."""
    return sorted(marker.name for marker in _marker_directory(vault).iterdir() if not marker.name.startswith("."))


def orphaned_archives(
    cluster: str,
    archives: Iterable[Archive],
    crashed: Iterable[str],
    now: datetime,
    sealed_elsewhere: Collection[str] = (),
) -> list[str]:
    """Return the archives that belong neither to a sealed point nor to a run that may be active.

    This includes Borg checkpoints of sealed points, which an interrupted source leaves behind.

    Args:
        cluster: the cluster's slug.
        crashed: the point ids of this machine's crashed runs.
        sealed_elsewhere: points whose descriptor in another vault may refer to archives in this one.
    """
    parsed = {archive.name: parts for archive in archives if (parts := _parse_archive(cluster, archive.name))}
    sealed = {
        parts.point for name, parts in parsed.items() if name == str(parts) and parts.part == archive_names.DESCRIPTOR
    }
    sealed = {*sealed, *sealed_elsewhere}
    crashed = set(crashed)
    return sorted(
        name
        for name, parts in parsed.items()
        if (parts.point not in sealed or name != str(parts))
        and (parts.point in crashed or _is_abandoned(parts.point, now, sealed))
    )


def _parse_archive(cluster: str, name: str) -> archive_names.ArchiveName | None:
    # Borg's own checkpoints of an interrupted create carry a suffix.
    parts = archive_names.parse_archive_name(re.sub(r"\.checkpoint(\.\d+)?$", "", name))
    return parts if parts and parts.cluster == cluster else None


def _is_abandoned(point: str, now: datetime, sealed: Iterable[str]) -> bool:
    started = archive_names.point_time(point)
    if started is None or now - started <= ABANDONED_AFTER:
        return False
    # A jump of the clock shows as one long gap between backups, so the longest gap does not count.
    sealed_since = sorted(time for time in map(archive_names.point_time, sealed) if time and started < time < now)
    longest_gap = max(later - earlier for earlier, later in pairwise([started, *sealed_since, now]))
    return now - started - longest_gap >= _CONFIRMED_AGE


@dataclass(frozen=True)
class PreparedVault:
    """A vault and its contents at the start of the run."""

    vault: Vault
    archives: tuple[Archive, ...] = ()
    newest: datetime | None = None
    """The time of the newest known point."""
    _: KW_ONLY
    empty: bool = False
    """Whether the vault was listed and held no archive."""


def prepare_all_vaults(
    config: Config, vaults: Mapping[str, Vault], all_vaults: Mapping[str, Vault], clock: Clock, reporter: Reporter
) -> tuple[dict[str, PreparedVault], dict[str, DrkitError]]:
    """Prepare the run's vaults and return the usable ones and the errors of the others.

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
    return ready, failed


def _prepare_vault(
    config: Config, vault: Vault, all_vaults: Mapping[str, Vault], clock: Clock, reporter: Reporter
) -> PreparedVault:
    cluster = archive_names.slug(config.cluster.name)
    crashed = crashed_runs(vault)
    last_sealed = last_sealed_time(vault, cluster).read()
    if last_sealed is not None and not crashed and signing.existing_signer(config) is not None:
        # Nothing to clean up. Skip the listing: the first Borg call will detect a missing repository.
        return PreparedVault(vault, newest=last_sealed)
    archives = _create_or_list(vault, reporter) if last_sealed is None else _list_existing(vault)
    sealed: frozenset[str] | None = frozenset()
    if orphaned_archives(cluster, archives, crashed, clock.now()):
        sealed = _sealed_in_any(cluster, [other for other in all_vaults.values() if other is not vault])
    if sealed is None:
        reporter.note(f"vault {vault.name}: keeping unsealed archives until all vaults are reachable")
    else:
        orphans = orphaned_archives(cluster, archives, crashed, clock.now(), sealed)
        if orphans:
            reporter.note(f"vault {vault.name}: removing {len(orphans)} unsealed archives")
            vault.delete(orphans)
        for point in crashed:
            remove_run_marker(vault, point)
    parsed = (archive_names.parse_archive_name(archive.name) for archive in archives)
    times = [
        time
        for parts in parsed
        if parts and parts.cluster == cluster and (time := archive_names.point_time(parts.point))
    ]
    return PreparedVault(vault, archives, max(times, default=None), empty=not archives)


def _sealed_in_any(cluster: str, vaults: Iterable[Vault]) -> frozenset[str] | None:
    """Return the ids of the points sealed in these vaults, or None if a vault cannot be listed."""
    point_ids: set[str] = set()
    for vault in vaults:
        try:
            point_ids |= archive_names.sealed_point_ids(cluster, [archive.name for archive in vault.archives()])
        except NoRepository:
            continue
        except DrkitError:
            return None
    return frozenset(point_ids)


def _create_or_list(vault: Vault, reporter: Reporter) -> tuple[Archive, ...]:
    if vault.create():
        reporter.note(f"vault {vault.name}: created the repository")
        return ()
    return vault.archives()


def _list_existing(vault: Vault) -> tuple[Archive, ...]:
    try:
        return vault.archives()
    except NoRepository as error:
        raise missing_repository_error(vault, error) from error
