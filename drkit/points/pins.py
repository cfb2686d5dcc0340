"""What this machine remembers of the points in a vault, so that it sees when one is not there any more.

A descriptor pins the archives of its sources, and lies beside them: who deletes them deletes it too. So whoever seals
or prunes keeps what it has seen, outside of the vault. Where one machine seals and another one prunes, as pods do, the
second hears of it by descriptors: each says what its machine remembered then, so a point that vanishes is named by the
next one.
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
    """The id of each, by name."""
    comments: Mapping[str, str] = field(default_factory=dict)
    """Of descriptors and verifications; signed, so that they need not be believed."""
    accepted: Mapping[str, str] = field(default_factory=dict)
    """Those that are gone or changed, by name, which the user knows of; and the id that each had."""
    removed: Sequence[str] = ()
    """The points whose part this machine has removed, as the rules of then had it: today's may keep them."""
    rollbacks: Sequence[str] = ()
    """The signed records of the rollbacks that the user accepted on this machine."""

    def listing(self, vault: str) -> VaultListing:
        """Return the recorded archives as the vault would list them."""
        return VaultListing(vault, [Archive(*pair) for pair in self.archives.items()], self.comments)


def of(cluster: str, listing: VaultListing, going: Collection[str] = (), known: Pins | None = None) -> Pins:
    """What is worth remembering of a listing. Pure.

    Args:
        cluster: as archive names spell it.
        listing: what the vault answered.
        going: archives that are about to be removed.
        known: of which goes on to be remembered what is not there any more.
    """
    present = {archive.name: archive.archive_id for archive in listing.archives if archive.name not in going}
    sealed = names.sealed(cluster, present)
    parsed = {name: parts for name in present if (parts := names.parse(name)) and parts.cluster == cluster}
    archives = {name: present[name] for name, parts in parsed.items() if parts.point in sealed}
    archives |= {name: archive_id for name, archive_id in present.items() if names.is_acceptance(cluster, name)}
    comments = {name: comment for name, comment in listing.comments.items() if name in archives}
    return replace(known or Pins(), archives=archives, comments=comments)


def added(cluster: str, pins: Pins, sealed: VaultListing, rules: Keep, verifier: Verifier) -> Pins:
    """The pins with a point that was just sealed, and without those that retention would remove by now. Pure.

    They are not missed where they are gone; so a machine that only ever seals does not remember more and more.
    """
    # Recorded ids win, so that an archive that was replaced in the vault is still noticed.
    archives = {**{archive.name: archive.archive_id for archive in sealed.archives}, **pins.archives}
    everything = Pins(archives, {**sealed.comments, **pins.comments}).listing(sealed.vault)
    points = assemble(cluster, [everything], verifier).points
    kept = retention.keep(points, rules, sealed.vault)
    going = [name for name in archives if (parts := names.parse(name)) and parts.point not in kept]
    return of(cluster, everything, going, pins)


def told(vaults: Iterable[Vault], cluster: str) -> dict[str, dict[str, list[str]]]:
    """What this machine remembers, as descriptors say it: for each vault those of earlier points, and verifications.

    Of each archive, by its name, the id and the comment, which is signed and pins the archives of the point's sources.
    """
    known = {vault.name: read(vault, cluster) for vault in vaults}
    return {
        name: {archive: [pins.archives[archive], comment] for archive, comment in pins.comments.items()}
        for name, pins in known.items()
    }


def heard(pins: Pins, said: Iterable[Mapping[str, Sequence[str]]]) -> Pins:
    """The pins with what descriptors say of the same vault; what this machine has seen itself goes first. Pure."""
    archives, comments = dict(pins.archives), dict(pins.comments)
    for each in said:
        for name, (archive_id, comment) in each.items():
            if archives.setdefault(name, archive_id) == archive_id:
                comments.setdefault(name, comment)
    return replace(pins, archives=archives, comments=comments)


def read(vault: Vault, cluster: str) -> Pins:
    """What this machine remembers of ``cluster``, as archive names spell it; nothing where it never looked."""
    known = state.read_strings(_file(vault, cluster))
    return Pins(**{each.name: json.loads(known[each.name]) for each in fields(Pins) if each.name in known})


def read_all(vaults: Mapping[str, Vault], cluster: str) -> dict[str, Pins]:
    """What this machine remembers of each vault of a cluster, whose name is as people write it."""
    return {name: read(vault, names.slug(cluster)) for name, vault in vaults.items()}


def write(vault: Vault, cluster: str, pins: Pins) -> None:
    """Remember this, and nothing else."""
    parts = {name: json.dumps(part) for name, part in vars(pins).items()}
    state.write_durably(_file(vault, cluster), json.dumps(parts))


def add(vault: Vault, cluster: str, sealed: VaultListing, rules: Keep, verifier: Verifier) -> None:
    """Remember a point that was just sealed there beside what this machine knows already; see ``added``."""
    write(vault, cluster, added(cluster, read(vault, cluster), sealed, rules, verifier))


def _file(vault: Vault, cluster: str) -> Path:
    return state.state_dir() / "vaults" / f"{vault.identity}.{cluster}.pins.json"
