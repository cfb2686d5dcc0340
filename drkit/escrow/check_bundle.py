"""``drkit keys check``: whether the last export is up to date, and whether a bundle opens the vaults.

An escrow bundle is an encrypted file with the configuration and all keys. Without its private key, the *identity*,
``check_last_export`` compares the current keys with the hashes that the export has recorded. With the identity,
``verify_bundle`` decrypts the bundle in memory and uses it as a new machine would.
"""

from __future__ import annotations

import hashlib
from contextlib import ExitStack
from pathlib import Path

from drkit.common.clock import format_timestamp
from drkit.common.errors import NoRepository, UsageError, VerificationFailed, WrongKey
from drkit.common.values import Timestamp, Value
from drkit.config import loader
from drkit.config.model import Config
from drkit.escrow.bundle import Bundle, Identity, MissingItem
from drkit.escrow.export_bundle import compare_escrow, last_export
from drkit.escrow.open_bundle import decrypt_bundle, load_config_in_memory, read_encrypted_bundle, record_opened
from drkit.vault.borg import BorgVault, open_vaults
from drkit.vault.points import archive_names, catalog, descriptor
from drkit.vault.points.signing import Verifier


class BundleCheck(Value):
    """The result of opening one vault with a bundle."""

    vault: str
    url: str
    message: str
    point: str = ""
    """The id of the vault's newest recovery point, whose descriptor was verified. Empty if it has none."""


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


def check_last_export(config: Config, config_file: Path, bundle_file: Path | None) -> CurrentExport:
    """Check that the last export from this machine has all current keys. This needs no private key.

    Args:
        bundle_file: a bundle that is expected to be that export.

    Raises:
        VerificationFailed: there is no export, it is outdated or incomplete, or ``bundle_file`` is another one.
        DrkitError: a vault cannot be reached or opened.
    """
    last = last_export(config.cluster.name).read()
    finding = compare_escrow(config, loader.read_config_text(config_file))

    if bundle_file and last:
        sha256 = hashlib.sha256(read_encrypted_bundle(bundle_file)).hexdigest()
        if sha256 != last.sha256:
            raise VerificationFailed(
                f"{bundle_file} is not the last export, which was created at {format_timestamp(last.created)}",
                "to verify its contents, add --identity FILE",
            )

    if last is None or finding.is_failure:
        raise VerificationFailed(finding.message, finding.hint)

    return CurrentExport(created=last.created, file=last.file, sha256=last.sha256, message=finding.message)


def last_bundle_file(config: Config) -> Path:
    """Return the file that the last export on this machine wrote. The user may have moved it away since.

    Raises:
        UsageError: no export is recorded.
    """
    last = last_export(config.cluster.name).read()
    if last is None:
        raise UsageError("no export is recorded on this machine", "specify the bundle: --bundle FILE")
    return Path(last.file)


def verify_bundle(file: Path, identity: Identity) -> VerifiedBundle:
    """Open every vault and verify its newest descriptor, using only the keys in the bundle.

    If the bundle is the last export from this machine, the success is recorded for ``drkit status``.

    Raises:
        WrongKey: a passphrase, Borg key or public key no longer matches a vault.
        VerificationFailed: a descriptor has a bad signature, or a vault is older than the bundle.
        DrkitError: a vault cannot be reached with the bundle's SSH key and host keys.
    """
    escrow = decrypt_bundle(file, identity)

    checks = _check_vaults(escrow)
    for check in checks:
        _require_not_rolled_back(check, escrow)

    record_opened(escrow)
    return VerifiedBundle(created=escrow.manifest.created, vaults=checks, missing=escrow.manifest.missing)


def _check_vaults(escrow: Bundle) -> list[BundleCheck]:
    checks = []
    with load_config_in_memory(escrow) as config, ExitStack() as connections:
        vaults = open_vaults(config)
        for vault in vaults.values():
            connections.callback(vault.disconnect)

        cluster = archive_names.slug(config.cluster.name)
        verifier = Verifier(frozenset(config.trusted_keys) | escrow.public_keys)
        for name, vault in vaults.items():
            bundled_key = escrow.borg_keys.get(name, "")
            checks.append(_check_vault(vault, bundled_key, cluster, verifier))

    return checks


def _check_vault(vault: BorgVault, bundled_key: str, cluster: str, verifier: Verifier) -> BundleCheck:
    url = vault.repository.url
    try:
        info = vault.info()
    except NoRepository:
        return BundleCheck(vault=vault.name, url=url, message="there is no repository yet")

    if vault.export_key().split() != bundled_key.split():
        raise WrongKey(
            f"vault {vault.name} ({url}): the Borg key in the bundle differs from the vault's current key",
            "the passphrase was changed after the export; run: drkit keys export",
        )

    point = _verify_newest_descriptor(vault, cluster, verifier)
    contents = "its newest descriptor is intact and signed" if point else "it holds no recovery point yet"
    message = f"opened by the bundle's passphrase and key ({info.encryption}); {contents}"
    return BundleCheck(vault=vault.name, url=url, message=message, point=point)


def _verify_newest_descriptor(vault: BorgVault, cluster: str, verifier: Verifier) -> str:
    """Verify the newest descriptor, bypassing the cache. Return its point's id, or an empty string without points."""
    points = archive_names.sealed_point_ids(cluster, (archive.name for archive in vault.archives()))
    if not points:
        return ""

    newest_point = max(points)
    archive_name = archive_names.descriptor_name(cluster, newest_point)

    # The archive's comment is a signed summary, which has the digest of the full descriptor.
    comment = vault.comments([archive_name]).get(archive_name, "")
    summary = descriptor.decode_summary(comment, verifier)
    descriptor.decode_descriptor(catalog.read_descriptor_text(vault, archive_name), verifier, summary.sha256)

    return newest_point


def _require_not_rolled_back(check: BundleCheck, escrow: Bundle) -> None:
    point_at_export = escrow.newest_points.get(check.vault, "")
    if check.point < point_at_export:  # the ids of points sort by time, and "" (no point) comes before all
        raise VerificationFailed(
            f"vault {check.vault} had recovery point {point_at_export} when the bundle was exported;"
            f" its newest one is now {check.point or 'none'}",
            "if you rolled it back or dropped the point: drkit keys export; else: drkit runbook vault-rolled-back",
        )
