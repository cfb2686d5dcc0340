"""The vaults in the status: whether they can be read, have backups, and have room for more."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime

from drkit.backup.shrinkage import unaccepted_losses
from drkit.backup.verify import read_log
from drkit.common.errors import DrkitError, NoRepository, VaultLocked
from drkit.common.findings import Finding
from drkit.config.model import Config
from drkit.config.sections import DATABASES, WAL
from drkit.service.status.facts import StatusFacts, VaultFacts
from drkit.service.status.findings import loss, note, risk
from drkit.service.status.model import NO_VAULT_READABLE, VAULTS_BUSY
from drkit.service.status.space import MAKE_ROOM_HINT
from drkit.target.providers.hetzner import storage_box
from drkit.target.providers.hetzner.storage_box import StorageBoxLookup
from drkit.vault.points.catalog import Catalog, VaultListings
from drkit.vault.points.descriptor import Descriptor


def read_vault_facts(
    name: str, config: Config, listings: VaultListings, catalog: Catalog, now: datetime, lookup: StorageBoxLookup
) -> VaultFacts:
    """Return the state of a listed vault. For one on a Storage Box, also ask Hetzner how full that is."""
    settings = config.vaults.get(name)

    failure = listings.failed.get(name)
    # The first backup creates the repository, so a vault that has never had one is empty, not unreachable.
    has_no_repository = isinstance(failure, NoRepository) and name not in listings.missing
    error = failure.message if failure else ""

    coverage = None
    if settings and failure is None:
        reads = read_log.last_reads(catalog.points, name, read_log.load_read_log(config.cluster.name), now)
        coverage = read_log.measure_coverage(reads, now, read_log.PERIOD_SECONDS)

    shrunk_sources = {shrinkage.source for _, shrinkage in unaccepted_losses(catalog.points) if shrinkage.vault == name}
    vault = VaultFacts(
        name=name,
        reachable=failure is None or has_no_repository,
        error="there is no repository yet" if has_no_repository else error,
        points=sum(name in point.vaults for point in catalog.points),
        unsealed=len(catalog.unsealed.get(name, ())),
        shrunk_sources=len(shrunk_sources),
        busy=isinstance(failure, VaultLocked),
        coverage=coverage,
    )
    return _with_storage_box(vault, config, lookup)


def _with_storage_box(vault: VaultFacts, config: Config, lookup: StorageBoxLookup) -> VaultFacts:
    if vault.name not in storage_box.vault_names(config):
        return vault

    try:
        match = storage_box.storage_box_for_vault(config, vault.name, lookup)
    except DrkitError as error:
        return replace(vault, storage_box_error=error.message)
    if not match:
        return vault

    _, box = match
    return replace(vault, storage_box=box)


def find_unused_vaults(config: Config, newest: Descriptor | None) -> frozenset[str]:
    """Return the vaults that may be empty, because neither the configuration nor the cluster has a source for them."""
    if newest and newest.without_databases and not config.databases:
        return config.unused_vaults | {DATABASES}

    return config.unused_vaults


def check_vaults(facts: StatusFacts) -> Iterator[Finding]:
    """Yield a finding for vaults that are locked, unreachable or empty."""
    busy_names = [vault.name for vault in facts.vaults if vault.busy]
    unreachable = [vault for vault in facts.vaults if not vault.reachable and not vault.busy]

    if unreachable and len(unreachable) == len(facts.vaults):
        yield _no_vault_is_readable(facts)
        return

    if busy_names:
        message = f"vault {', '.join(busy_names)} is in use, possibly by a backup, and cannot be read now"
        yield risk(
            VAULTS_BUSY, message, "drkit setup schedule show  # if no job is running anywhere: drkit backups unlock"
        )
    for vault in unreachable:
        yield risk(f"vault/{vault.name}", f"the vault {vault.name} cannot be read: {vault.error}", "drkit setup check")

    if facts.points:
        yield from _check_empty_vaults(facts)
    elif not busy_names:  # a locked vault may well have points
        yield _no_vault_has_points(facts)


def _no_vault_is_readable(facts: StatusFacts) -> Finding:
    errors = "; ".join(f"{vault.name}: {vault.error}" for vault in facts.vaults)
    message = f"no vault can be read: {errors}"

    if facts.usable_copy:
        return risk(NO_VAULT_READABLE, message, "drkit setup check")
    return loss(NO_VAULT_READABLE, message, "drkit setup check")


def _no_vault_has_points(facts: StatusFacts) -> Finding:
    if facts.usable_copy:
        return risk("points", f"only the copy {facts.usable_copy} has backups", "drkit restore runbook account-lost")
    return loss("points", "there is no backup", "drkit backup")


def _check_empty_vaults(facts: StatusFacts) -> Iterator[Finding]:
    for vault in facts.vaults:
        holds_wal = vault.name == WAL and bool(facts.continuous)
        if not vault.reachable or vault.points or holds_wal or vault.name in facts.unused_vaults:
            continue

        yield risk(f"vault/{vault.name}/empty", f"the vault {vault.name} has no backups", "drkit backup")


def check_storage_boxes(facts: StatusFacts) -> Iterator[Finding]:
    """Yield a risk for each Storage Box that drkit has not measured, and that Hetzner reports as nearly full."""
    measured = {name for storage in facts.storages if storage.latest for name in storage.vaults}
    vaults = [vault for vault in facts.vaults if vault.name not in measured]

    boxes = {vault.storage_box.id: vault.storage_box for vault in vaults if vault.storage_box}
    for box in boxes.values():
        if box.nearly_full:
            yield risk(f"storage-box/{box.id}", f"Storage Box {box.name} is {box.fill_level}", MAKE_ROOM_HINT)

    for vault in vaults:
        if vault.storage_box_error:
            message = f"the fill level of vault {vault.name} is unknown: {vault.storage_box_error}"
            yield note(f"vault/{vault.name}/storage-box", message, "drkit setup check")
