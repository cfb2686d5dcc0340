"""Export an escrow bundle and test it, for ``drkit init`` and ``drkit adopt``."""

from __future__ import annotations

from pathlib import Path

from drkit.common.clock import SystemClock
from drkit.config.model import Config
from drkit.escrow.bundle import Identity
from drkit.escrow.check_bundle import verify_bundle
from drkit.escrow.export_bundle import EscrowExport, export_escrow


def renew_bundle(config: Config, file: Path, to: Path, identity: Identity | None) -> EscrowExport:
    """Write the configuration and all keys to an encrypted bundle, and record it as the last export.

    Args:
        file: the ``drkit.yaml`` that ``config`` was read from.
        to: the file of the new bundle.
        identity: a private key of the bundle, to verify that the bundle opens the vaults. None skips that.

    Raises:
        DrkitError: as ``export_escrow`` and ``verify_bundle`` do. A bundle that fails the verification is kept.
    """
    exported = export_escrow(config, file, bundle_file=to, printable=None, now=SystemClock().now())

    if identity is not None:
        verify_bundle(to, identity)

    return exported
