"""Proves that a bundle opens the vaults: by its own keys, from memory, down to one descriptor of each."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from drkit.errors import NoRepository, VerificationFailed, WrongKey
from drkit.keys.opened import in_memory
from drkit.points import catalogue, descriptor, names
from drkit.points.signing import Verifier
from drkit.vault.configured import vaults

if TYPE_CHECKING:
    from drkit.keys.bundle import Bundle
    from drkit.vault.borg import BorgVault

_NOTHING = "there is no repository yet"


@dataclass(frozen=True)
class Proof:
    """The result of opening one vault with a bundle, and the point whose descriptor was verified."""

    vault: str
    url: str
    said: str
    point: str = ""

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


def prove(opened: Bundle) -> list[Proof]:
    """Open every vault and verify its newest descriptor, using only the keys in the bundle.

    Raises:
        WrongKey: a passphrase, Borg key or public key no longer matches a vault.
        VerificationFailed: a descriptor has a bad signature, or a vault is older than the bundle.
        DrkitError: a vault cannot be reached with the bundle's SSH key and host keys.
    """
    with in_memory(opened) as config:
        cluster = names.slug(config.cluster.name)
        verifier = Verifier(frozenset(config.trusted_keys) | opened.public_keys)
        checks = [
            _proof(vault, opened.borg_keys.get(name, ""), cluster, verifier) for name, vault in vaults(config).items()
        ]
    for check in checks:
        expected = opened.newest_points.get(check.vault, "")
        if check.point < expected:
            raise VerificationFailed(
                f"vault {check.vault} had recovery point {expected} when the bundle was exported;"
                f" its newest one is now {check.point or 'none'}",
                "if you rolled it back or dropped the point: drkit keys export; else: drkit runbook vault-rolled-back",
            )
    return checks


def _proof(vault: BorgVault, key: str, cluster: str, believed: Verifier) -> Proof:
    url = vault.repository.url
    try:
        info = vault.opened()
    except NoRepository:
        return Proof(vault.name, url, _NOTHING)
    if vault.export_key().split() != key.split():
        raise WrongKey(
            f"vault {vault.name} ({url}): the Borg key in the bundle differs from the vault's current key",
            "the passphrase was changed after the export; run: drkit keys export",
        )
    point = _descriptor(vault, cluster, believed)
    result = "its newest descriptor is intact and signed" if point else "it holds no recovery point yet"
    return Proof(vault.name, url, f"opened by the bundle's passphrase and key ({info.encryption}); {result}", point)


def _descriptor(vault: BorgVault, cluster: str, believed: Verifier) -> str:
    """Verify the newest descriptor, bypassing the cache, and return its point id or an empty string."""
    sealed = {
        archive.name: parts.point
        for archive in vault.archives()
        if (parts := names.parse(archive.name)) and parts.cluster == cluster and parts.part == names.DESCRIPTOR
    }
    if not sealed:
        return ""
    name = max(sealed)
    summary = descriptor.decode_summary(vault.comments([name]).get(name, ""), believed)
    descriptor.decode(catalogue.read_small(vault, name), believed, summary.sha256)
    return sealed[name]
