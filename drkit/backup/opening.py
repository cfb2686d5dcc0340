"""The beginning of a run: reach every vault, make what is not there, clear away what dead runs left."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.backup import leftovers
from drkit.errors import DrkitError, NoRepository
from drkit.points import names, signing

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import datetime

    from drkit.clock import Clock
    from drkit.config.model import Config
    from drkit.observe.progress import Reporter
    from drkit.vault.port import Archive, Vault


@dataclass(frozen=True)
class OpenVault:
    """A vault and its contents at the start of the run."""

    vault: Vault
    archives: tuple[Archive, ...] = ()
    newest: datetime | None = None
    """The time of the newest known point."""
    empty: bool = False
    """Whether the vault was listed and held no archive."""


def open_all(
    config: Config, wanted: Mapping[str, Vault], others: Mapping[str, Vault], clock: Clock, reporter: Reporter
) -> tuple[dict[str, OpenVault], dict[str, DrkitError]]:
    """Prepare the run's vaults and return the usable ones and the errors of the others.

    ``all_vaults`` are consulted before cleanup, because a descriptor may refer to archives in another vault.

    Raises:
        DrkitError: the first vault's error, if no vault is usable.
    """
    ready: dict[str, OpenVault] = {}
    failed: dict[str, DrkitError] = {}
    for name, vault in wanted.items():
        try:
            ready[name] = _open(config, vault, others, clock, reporter)
        except DrkitError as error:
            failed[name] = error
    if not ready:
        raise next(iter(failed.values()))
    return ready, failed


def gone(vault: Vault, error: NoRepository) -> NoRepository:
    """Return the error for a repository that disappeared after this machine sealed points in it."""
    return NoRepository(
        f"vault {vault.name}: the repository no longer exists\n{error.message}",
        f"mount or restore it; to create a new one instead, remove {leftovers.record_of(vault)}",
    )


def _open(config: Config, vault: Vault, others: Mapping[str, Vault], clock: Clock, reporter: Reporter) -> OpenVault:
    cluster = names.slug(config.cluster.name)
    crashed = leftovers.dead_runs(vault)
    last_sealed = leftovers.newest_sealed(vault, cluster)
    if last_sealed is not None and not crashed and signing.existing_signer(config) is not None:
        # Nothing to clean up. Skip the listing: the first Borg call will detect a missing repository.
        return OpenVault(vault, newest=last_sealed)
    archives = _archives(vault, reporter) if last_sealed is None else _known_archives(vault)
    sealed = (
        _sealed(cluster, [other for other in others.values() if other is not vault])
        if leftovers.debris(cluster, archives, crashed, clock.now())
        else frozenset()
    )
    if sealed is None:
        reporter.note(f"vault {vault.name}: keeping unsealed archives until all vaults are reachable")
    else:
        orphans = leftovers.debris(cluster, archives, crashed, clock.now(), sealed)
        if orphans:
            reporter.note(f"vault {vault.name}: removing {len(orphans)} unsealed archives")
            vault.delete(orphans)
        for point in crashed:
            leftovers.end(vault, point)
    parsed = (names.parse(archive.name) for archive in archives)
    times = [time for parts in parsed if parts and parts.cluster == cluster and (time := names.time_of(parts.point))]
    return OpenVault(vault, archives, max(times, default=None), empty=not archives)


def _sealed(cluster: str, vaults: Iterable[Vault]) -> frozenset[str] | None:
    """Return the ids of the points sealed in these vaults, or None if a vault cannot be listed."""
    point_ids: set[str] = set()
    for vault in vaults:
        try:
            point_ids |= names.sealed(cluster, [archive.name for archive in vault.archives()])
        except NoRepository:
            continue
        except DrkitError:
            return None
    return frozenset(point_ids)


def _archives(vault: Vault, reporter: Reporter) -> tuple[Archive, ...]:
    if vault.create():
        reporter.note(f"vault {vault.name}: created the repository")
        return ()
    return vault.archives()


def _known_archives(vault: Vault) -> tuple[Archive, ...]:
    try:
        return vault.archives()
    except NoRepository as error:
        raise gone(vault, error) from error
