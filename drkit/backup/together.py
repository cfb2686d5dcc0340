"""Merging of parallel backup runs, each with its own vault, into one recovery point.

A ``BackupRun`` with ``part_of`` stores a signed partial descriptor next to its archives. The last run merges these
parts, stores the full descriptor in every vault and deletes the parts. Until then there is no recovery point, and
archives that are never sealed are removed like those of a crashed run.
"""

from __future__ import annotations

import hashlib
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from drkit import __version__
from drkit.backup import sealing
from drkit.backup.review import review
from drkit.backup.run import Outcome
from drkit.clock import to_text
from drkit.config.model import DATABASES, is_of
from drkit.errors import BackupFailed, DrkitError, VerificationFailed
from drkit.points import catalogue as catalogues
from drkit.points import descriptor as descriptors
from drkit.points import names, pins, signing
from drkit.points.descriptor import Descriptor, SourceEntry
from drkit.vault.lock import hold
from drkit.vault.port import Archive

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import datetime

    from drkit.config.model import Config
    from drkit.observe.progress import Reporter
    from drkit.points.signing import Verifier
    from drkit.vault.port import Vault


@dataclass
class _Parts:
    """The partial descriptors and errors, by vault."""

    found: dict[str, Descriptor] = field(default_factory=dict)
    sealed: dict[str, Archive] = field(default_factory=dict)
    """The descriptor archives that an earlier attempt has already stored."""
    whole: Descriptor | None = None
    """The earlier attempt's descriptor. The other vaults get the same one, even if parts have changed."""
    failed: dict[str, DrkitError] = field(default_factory=dict)


def seal(
    config: Config, vaults: Mapping[str, Vault], point: str, expected: Iterable[str], reporter: Reporter
) -> Outcome:
    """Merge and seal the parts of a recovery point. Safe to repeat.

    ``expected`` holds source names or name prefixes. Any that no run stored is recorded as a failed source.

    Raises:
        BackupFailed: no run stored anything; nothing was sealed.
        DrkitError: no vault could be read.
    """
    cluster = names.slug(config.cluster.name)
    with ExitStack() as stack:
        for vault in vaults.values():
            stack.enter_context(hold(vault, "drkit backup", config.vaults[vault.name].lock_wait, reporter))
        parts = _read(cluster, vaults, point, signing.verifier(config))
        if len(parts.failed) == len(vaults):
            raise next(iter(parts.failed.values()))
        merged = parts.whole or replace(
            _whole(config.cluster.name, point, parts, expected),
            earlier=pins.told((vaults[name] for name in sorted(parts.found)), cluster),
        )
        for entry in merged.sources:
            if not entry.ok:
                reporter.warn(f"{entry.name}: {entry.error}")
        if not any(entry.stored for entry in merged.sources):
            raise BackupFailed("no run stored anything; nothing was sealed", "check the logs of the Job's other pods")
        reviewed = review(config, merged, (vaults[name] for name in sorted({*parts.found, *parts.sealed})), reporter)
        merged = parts.whole or reviewed.descriptor
        return Outcome(merged, _seal(config, vaults, merged, parts, reporter), reviewed.notices)


def _read(cluster: str, vaults: Mapping[str, Vault], point: str, verifier: Verifier) -> _Parts:
    parts = _Parts()
    part_name = str(names.ArchiveName(cluster, point, names.PART))
    for name, vault in vaults.items():
        try:
            present = {archive.name: archive.archive_id for archive in vault.archives()}
            if (descriptor_name := str(names.ArchiveName(cluster, point, names.DESCRIPTOR))) in present:
                parts.whole = _opened(catalogues.read_small(vault, descriptor_name), point, cluster, name, verifier)
                parts.sealed[name] = Archive(descriptor_name, present[descriptor_name])
            if part_name in present:
                part = _opened(catalogues.read_small(vault, part_name), point, cluster, name, verifier)
                parts.found[name] = replace(part, sources=tuple(_entry(source, present) for source in part.sources))
        except DrkitError as error:
            parts.failed[name] = error
    return parts


def _opened(text: bytes, point: str, cluster: str, vault: str, verifier: Verifier) -> Descriptor:
    part = descriptors.decode(text, verifier, hashlib.sha256(text).hexdigest())
    if part.id != point or names.slug(part.cluster) != cluster:
        raise VerificationFailed(f"vault {vault}: the partial descriptor belongs to {part.id} of cluster {part.cluster}")
    return part


def _entry(entry: SourceEntry, present: Mapping[str, str]) -> SourceEntry:
    if entry.stored and present.get(entry.archive) != entry.archive_id:
        return replace(entry, status=descriptors.FAILED, error="its archive disappeared after it was stored")
    return entry


def _whole(cluster: str, point: str, parts: _Parts, expected: Iterable[str]) -> Descriptor:
    """Return the merged descriptor. The same parts always give the same bytes."""
    ordered = [parts.found[name] for name in sorted(parts.found)]
    entries = [entry for part in ordered for entry in part.sources]
    created = names.time_of(point)
    assert created is not None  # noqa: S101 - a point id contains its time
    reason = "; ".join(f"vault {name}: {error.message}" for name, error in sorted(parts.failed.items()))
    for name in sorted(set(expected)):
        if not any(is_of(entry.name, name) for entry in entries):
            entries.append(_missing(name, reason, created))
    return Descriptor(
        id=point,
        cluster=cluster,
        created=to_text(created),
        finished=max((part.finished for part in ordered), default=to_text(created)),
        sources=tuple(sorted(entries, key=lambda entry: entry.name)),
        versions={"drkit": __version__},
        warnings=tuple(warning for part in ordered for warning in part.warnings),
    )


def _missing(name: str, why: str, created: datetime) -> SourceEntry:
    return SourceEntry(
        name=name,
        kind="database",
        vault=DATABASES,
        status=descriptors.FAILED,
        ended=to_text(created),
        error=f"no run stored it{': ' if why else ''}{why}",
    )


def _seal(
    config: Config, vaults: Mapping[str, Vault], whole: Descriptor, parts: _Parts, reporter: Reporter
) -> dict[str, DrkitError]:
    """Seal each vault that has data, delete the parts if all succeed, and return errors by vault."""
    cluster, created = names.slug(whole.cluster), names.time_of(whole.id)
    assert created is not None  # noqa: S101 - a point id contains its time
    verifier = signing.verifier(config)
    seal = sealing.sign(cluster, whole, created, signing.signer(config, may_create=False))

    def seal_vault(name: str) -> None:
        # Always record the archives: an earlier attempt may have been interrupted after storing the descriptor.
        archive = parts.sealed.get(name) or sealing.store(vaults[name], seal)
        sealed = sealing.listing(name, whole, seal, archive)
        pins.add(vaults[name], cluster, sealed, config.vaults[name].keep, verifier)

    unsealed = sealing.in_each({entry.vault for entry in whole.sources if entry.stored}, seal_vault, reporter)
    if not unsealed:
        for name in parts.found:
            vaults[name].delete([str(names.ArchiveName(cluster, whole.id, names.PART))])
    return unsealed
