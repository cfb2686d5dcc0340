"""Sealing: one signed descriptor into each vault that has something of the point, and what this machine keeps of it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.backup import leftovers
from drkit.errors import BackupFailed, DrkitError
from drkit.points import catalogue as catalogues
from drkit.points import descriptor as descriptors
from drkit.points import names
from drkit.points.catalogue import VaultListing
from drkit.sources.port import MemoryStream
from drkit.vault.port import Archive

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from datetime import datetime

    from drkit.observe.progress import Reporter
    from drkit.points.descriptor import Descriptor
    from drkit.points.signing import Signer
    from drkit.vault.port import Vault


@dataclass(frozen=True)
class Seal:
    """A signed descriptor, ready to store. ``comment`` is its signed summary."""

    name: names.ArchiveName
    created: datetime
    full_text: bytes
    comment: str


def sign(cluster: str, descriptor: Descriptor, created: datetime, signer: Signer, part: str = names.DESCRIPTOR) -> Seal:
    """Sign a descriptor. The same descriptor and key always give the same result.

    Args:
        cluster: the cluster's slug.
        part: the last part of the archive name; ``PART`` if another run seals the point.
    """
    full_text = descriptors.encode(descriptor, signer)
    comment = descriptors.encode_summary(descriptor, full_text, signer)
    return Seal(names.ArchiveName(cluster, descriptor.id, part), created, full_text, comment)


def store(vault: Vault, seal: Seal) -> Archive:
    """Store a signed descriptor, record it locally and return its archive."""
    with MemoryStream(seal.full_text) as stream:
        stored = vault.store(str(seal.name), stream, file_name=descriptors.FILE, comment=seal.comment)
    leftovers.remember_sealed(vault, seal.name.cluster, seal.created)
    if seal.name.part == names.DESCRIPTOR:
        catalogues.remember(vault, stored.archive, seal.comment, seal.full_text)
    return stored.archive


def listing(vault: str, descriptor: Descriptor, seal: Seal, archive: Archive) -> VaultListing:
    """Return the listing that a vault would give for a newly sealed point."""
    sources = (source for source in descriptor.sources if source.stored and source.vault == vault)
    archives = [archive, *(Archive(source.archive, source.archive_id) for source in sources)]
    return VaultListing(vault, archives, {archive.name: seal.comment})


def in_each(touched: Iterable[str], put: Callable[[str], None], reporter: Reporter) -> dict[str, DrkitError]:
    """Call ``seal_vault`` for every vault name, even after a failure, and return the errors by vault.

    Raises:
        BackupFailed: sealing failed in every vault.
    """
    vault_names = sorted(touched)
    unsealed: dict[str, DrkitError] = {}
    for name in vault_names:
        try:
            put(name)
        except DrkitError as error:
            unsealed[name] = error
            reporter.warn(f"vault {name}: the recovery point could not be sealed there: {error.message}")
    if len(unsealed) == len(vault_names):
        first = next(iter(unsealed.values()))
        raise BackupFailed(f"nothing was sealed: the descriptor could not be stored\n{first.message}", first.hint)
    return unsealed
