"""Open the vaults with the files that the recovery key has fetched, and with no other key."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager

from drkit.backup.recovery_key.check import highest_number
from drkit.backup.recovery_key.fetch import OpenedConfiguration
from drkit.backup.recovery_key.install import MEMORY, extract_files
from drkit.backup.recovery_key.sealed import CONFIG
from drkit.common import process, state
from drkit.common.errors import DrkitError, NoRepository, VaultRolledBack, VerificationFailed, WrongKey
from drkit.common.progress import Reporter
from drkit.common.values import Timestamp, Value
from drkit.vault.borg_command import Purpose
from drkit.vault.points.catalog import Catalog, read_catalog
from drkit.vault.site import Site, open_site

_log = logging.getLogger(__name__)


class KeyTrial(Value):
    """A recovery key that opens every vault."""

    name: str
    published: Timestamp | None
    newest_point: str
    """Empty if there is no recovery point yet."""
    missing: tuple[str, ...]


@contextmanager
def site_in_memory(files: Mapping[str, bytes], purpose: Purpose = Purpose.ROUTINE) -> Iterator[Site]:
    """Yield the site of a new machine that has these files, by path. They are removed afterwards."""
    with state.workspace(MEMORY) as directory, ExitStack() as connections:
        extract_files(files, directory / "drkit")
        site = open_site(directory / "drkit" / CONFIG, purpose=purpose)

        for vault in site.vaults.values():
            connections.callback(vault.disconnect)
        yield site


def try_key(opened: OpenedConfiguration) -> KeyTrial:
    """Open every vault, and verify the signatures of its recovery points.

    Raises:
        VaultRolledBack: a recovery point was made with a newer configuration.
        DrkitError: a vault does not open, or a point is not trusted.
    """
    catalog = _read_points(opened)
    _require_newest(opened, catalog)
    for problem in catalog.problems:
        if not isinstance(problem, NoRepository):
            raise problem

    sealed = opened.sealed
    newest_point = catalog.points[0].id if catalog.points else ""
    return KeyTrial(
        name=opened.record.name, published=sealed.published, newest_point=newest_point, missing=sealed.missing
    )


def require_not_rolled_back(opened: OpenedConfiguration, reporter: Reporter, *, allow_data_loss: bool = False) -> None:
    """Raise ``VaultRolledBack`` if a recovery point was made with a newer configuration.

    A vault that does not open is left to the next command, which may use a locked copy instead.
    """
    if opened.address.is_bucket:  # it is as old as the copy, and its lock keeps the newest version there
        return

    try:
        catalog = _read_points(opened)
    except DrkitError as error:
        process.check_interrupt()
        _log.info("cannot compare the configuration with the recovery points: %s", error.message)
        catalog = Catalog(problems=(error,))

    try:
        _require_newest(opened, catalog)
    except VaultRolledBack as error:
        if not allow_data_loss:
            raise
        reporter.warn(f"accepted with --allow-data-loss: {error.message}")

    # This is no refusal, because an overwritten Borg key or a single forged point looks the same.
    if any(isinstance(problem, WrongKey) for problem in catalog.problems):
        reporter.warn("some backups have other keys: the configuration may have been rolled back past a rotation")


def _read_points(opened: OpenedConfiguration) -> Catalog:
    config = opened.config

    # drkit seals these as files. A thief of its machine could sign a configuration that runs a command instead.
    secrets = [config.signing_key, *(vault.passphrase for vault in config.vaults.values())]
    if any(secret.command for secret in secrets):
        raise VerificationFailed(
            "the configuration runs a command for a key", "drkit restore runbook drkit-machine-stolen"
        )

    with site_in_memory(opened.files, Purpose.RESTORE) as site:
        try:
            return read_catalog(config.cluster.name, site.vaults, site.verifier)
        except NoRepository:
            if opened.sealed.borg_keys:
                raise
            return Catalog()


def _require_newest(opened: OpenedConfiguration, catalog: Catalog) -> None:
    if highest_number(catalog.points) > opened.sealed.number:
        raise VaultRolledBack(
            f"the configuration at {opened.address.url} was rolled back: a backup names a newer one",
            "look for the newer one with `drkit restore runbook drkit-machine-lost`; to use the old one,"
            " add --allow-data-loss",
        )
