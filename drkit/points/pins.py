"""Local records of sealed archives, and detection of archives that are missing or were replaced.

An attacker who deletes a point's archives can delete its descriptor too, so every machine that seals or prunes keeps
its own record. Each new descriptor includes that record, which informs a different machine that prunes.

An append-only repository accepts deletions, but keeps the data until a client with full access writes to it or compacts
it (Borg, "Append-only mode"). Such a client must therefore check for missing archives first.

Unless stated otherwise, ``cluster`` is the cluster's slug.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, fields, replace
from typing import TYPE_CHECKING

from drkit import state
from drkit.points import names, retention
from drkit.points.catalogue import VaultListing, assemble
from drkit.vault.port import Archive

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from pathlib import Path

    from drkit.config.model import Keep
    from drkit.points.signing import Verifier
    from drkit.vault.port import Vault


@dataclass(frozen=True)
class Pins:
    """Archives of sealed points in one vault, as they were last seen."""

    archives: Mapping[str, str] = field(default_factory=dict)
    """Archive ids by name."""
    comments: Mapping[str, str] = field(default_factory=dict)
    """The signed comments of descriptors and verification records."""
    accepted: Mapping[str, str] = field(default_factory=dict)
    """The ids of missing or replaced archives that the user has acknowledged, by name."""
    removed: Sequence[str] = ()
    """The points that this machine has pruned. The current rules might keep them."""
    rollbacks: Sequence[str] = ()
    """The signed records of the rollbacks that the user accepted on this machine."""

    def listing(self, vault: str) -> VaultListing:
        """Return the recorded archives as the vault would list them."""
        return VaultListing(vault, [Archive(*pair) for pair in self.archives.items()], self.comments)


def of(cluster: str, listing: VaultListing, going: Collection[str] = (), known: Pins | None = None) -> Pins:
    """Return a record of the sealed archives in a listing, except those in ``to_delete``.

    Acknowledged, pruned and rollback entries are carried over from ``previous``.
    """
    present = {archive.name: archive.archive_id for archive in listing.archives if archive.name not in going}
    sealed = names.sealed(cluster, present)
    parsed = {name: parts for name in present if (parts := names.parse(name)) and parts.cluster == cluster}
    archives = {name: present[name] for name, parts in parsed.items() if parts.point in sealed}
    archives |= {name: archive_id for name, archive_id in present.items() if names.is_acceptance(cluster, name)}
    comments = {name: comment for name, comment in listing.comments.items() if name in archives}
    return replace(known or Pins(), archives=archives, comments=comments)


def added(cluster: str, pins: Pins, sealed: VaultListing, rules: Keep, verifier: Verifier) -> Pins:
    """Add a new point to a record, and drop the points that retention no longer keeps.

    This bounds the record on a machine that never prunes.
    """
    # Recorded ids win, so that an archive that was replaced in the vault is still noticed.
    archives = {**{archive.name: archive.archive_id for archive in sealed.archives}, **pins.archives}
    combined = Pins(archives, {**sealed.comments, **pins.comments}).listing(sealed.vault)
    points = assemble(cluster, [combined], verifier).points
    kept = retention.keep(points, rules, sealed.vault)
    expired = [name for name in archives if (parts := names.parse(name)) and parts.point not in kept]
    return of(cluster, combined, expired, pins)


def told(vaults: Iterable[Vault], cluster: str) -> dict[str, dict[str, list[str]]]:
    """Return ``Descriptor.earlier``: the id and signed comment of recorded archives, by vault and name."""
    records = {vault.name: read(vault, cluster) for vault in vaults}
    return {
        name: {archive: [recorded.archives[archive], comment] for archive, comment in recorded.comments.items()}
        for name, recorded in records.items()
    }


def heard(pins: Pins, said: Iterable[Mapping[str, Sequence[str]]]) -> Pins:
    """Add the archives that descriptors report for the same vault. Local entries take precedence."""
    archives, comments = dict(pins.archives), dict(pins.comments)
    for report in said:
        for name, (archive_id, comment) in report.items():
            if archives.setdefault(name, archive_id) == archive_id:
                comments.setdefault(name, comment)
    return replace(pins, archives=archives, comments=comments)


def read(vault: Vault, cluster: str) -> Pins:
    """Return this machine's record of a vault; an empty one if there is none."""
    stored = state.read_strings(_file(vault, cluster))
    return Pins(**{attribute.name: json.loads(stored[attribute.name]) for attribute in fields(Pins) if attribute.name in stored})


def read_all(vaults: Mapping[str, Vault], cluster: str) -> dict[str, Pins]:
    """Return the record of each vault. Here ``cluster`` is the configured name, not the slug."""
    return {name: read(vault, names.slug(cluster)) for name, vault in vaults.items()}


def write(vault: Vault, cluster: str, pins: Pins) -> None:
    """Replace this machine's record of a vault."""
    parts = {name: json.dumps(part) for name, part in vars(pins).items()}
    state.write_durably(_file(vault, cluster), json.dumps(parts))


def add(vault: Vault, cluster: str, sealed: VaultListing, rules: Keep, verifier: Verifier) -> None:
    """Add a newly sealed point to this machine's record of a vault."""
    write(vault, cluster, added(cluster, read(vault, cluster), sealed, rules, verifier))


def _file(vault: Vault, cluster: str) -> Path:
    return state.state_dir() / "vaults" / f"{vault.identity}.{cluster}.archives.json"
