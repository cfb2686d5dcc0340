"""``drkit keys check``: whether the last export is up to date, and whether a bundle opens the vaults."""

from __future__ import annotations

import hashlib
from contextlib import ExitStack
from pathlib import Path

from drkit.common.clock import format_timestamp
from drkit.common.errors import NoRepository, UsageError, VerificationFailed, WrongKey
from drkit.common.values import Timestamp, Value
from drkit.config import loader
from drkit.config.model import Config
from drkit.escrow.bundle import Identity, MissingItem
from drkit.escrow.export_bundle import compare_escrow, last_export
from drkit.escrow.open_bundle import decrypt_bundle, load_config_in_memory, read_encrypted_bundle, record_opened
from drkit.vault.borg import BorgVault, open_vaults
from drkit.vault.points import archive_names, catalog, descriptor
from drkit.vault.points.signing import Verifier


class BundleCheck(Value):
    """The result of opening one vault with a bundle, and the point whose descriptor was verified."""

    vault: str
    url: str
    message: str
    point: str = ""


class VerifiedBundle(Value):
    """A bundle that opens every vault."""

    ok: bool = True
    created: Timestamp
    vaults: list[BundleCheck]
    missing: tuple[MissingItem, ...]


class CurrentExport(Value):
    """An export that has all current keys."""

    ok: bool = True
    created: Timestamp
    file: str
    sha256: str
    message: str


def check_last_export(config: Config, config_file: Path, copy: Path | None) -> CurrentExport:
    """Return the last export. Raise ``VerificationFailed`` if it is outdated, or if ``copy`` is another one."""
    last = last_export(config.cluster.name).read()
    finding = compare_escrow(config, loader.read_config_text(config_file))
    if copy and last and hashlib.sha256(read_encrypted_bundle(copy)).hexdigest() != last.sha256:
        raise VerificationFailed(
            f"{copy} is not the last export, which was created at {format_timestamp(last.created)}",
            "to verify its contents, add --identity FILE",
        )
    if last is None or finding.is_failure:
        raise VerificationFailed(finding.message, finding.hint)
    return CurrentExport(created=last.created, file=last.file, sha256=last.sha256, message=finding.message)


def last_bundle_file(config: Config) -> Path:
    """Return the file that the last export on this machine wrote."""
    last = last_export(config.cluster.name).read()
    if last is None:
        raise UsageError("no export is recorded on this machine", "specify the bundle: --bundle FILE")
    return Path(last.file)


def verify_bundle(file: Path, identity: Identity) -> VerifiedBundle:
    """Open every vault and verify its newest descriptor, using only the keys in the bundle.

    Raises:
        WrongKey: a passphrase, Borg key or public key no longer matches a vault.
        VerificationFailed: a descriptor has a bad signature, or a vault is older than the bundle.
        DrkitError: a vault cannot be reached with the bundle's SSH key and host keys.
    """
    escrow = decrypt_bundle(file, identity)
    with load_config_in_memory(escrow) as config, ExitStack() as connections:
        vaults = open_vaults(config)
        for vault in vaults.values():
            connections.callback(vault.disconnect)
        cluster = archive_names.slug(config.cluster.name)
        verifier = Verifier(frozenset(config.trusted_keys) | escrow.public_keys)
        checks = [
            _check_vault(vault, escrow.borg_keys.get(name, ""), cluster, verifier) for name, vault in vaults.items()
        ]
    for check in checks:
        expected = escrow.newest_points.get(check.vault, "")
        if check.point < expected:
            raise VerificationFailed(
                f"vault {check.vault} had recovery point {expected} when the bundle was exported;"
                f" its newest one is now {check.point or 'none'}",
                "if you rolled it back or dropped the point: drkit keys export; else: drkit runbook vault-rolled-back",
            )
    record_opened(escrow)
    return VerifiedBundle(created=escrow.manifest.created, vaults=checks, missing=escrow.manifest.missing)


def _check_vault(vault: BorgVault, key: str, cluster: str, verifier: Verifier) -> BundleCheck:
    url = vault.repository.url
    try:
        info = vault.info()
    except NoRepository:
        return BundleCheck(vault=vault.name, url=url, message="there is no repository yet")
    if vault.export_key().split() != key.split():
        raise WrongKey(
            f"vault {vault.name} ({url}): the Borg key in the bundle differs from the vault's current key",
            "the passphrase was changed after the export; run: drkit keys export",
        )
    point = _verify_newest_descriptor(vault, cluster, verifier)
    result = "its newest descriptor is intact and signed" if point else "it holds no recovery point yet"
    return BundleCheck(
        vault=vault.name,
        url=url,
        message=f"opened by the bundle's passphrase and key ({info.encryption}); {result}",
        point=point,
    )


def _verify_newest_descriptor(vault: BorgVault, cluster: str, verifier: Verifier) -> str:
    """Verify the newest descriptor, bypassing the cache, and return its point id or an empty string."""
    sealed = archive_names.sealed_point_ids(cluster, (archive.name for archive in vault.archives()))
    if not sealed:
        return ""
    newest = max(sealed)
    name = archive_names.descriptor_name(cluster, newest)
    summary = descriptor.decode_summary(vault.comments([name]).get(name, ""), verifier)
    descriptor.decode_descriptor(catalog.read_descriptor_text(vault, name), verifier, summary.sha256)
    return newest
