"""Export an escrow bundle and test it, for the commands that set up a machine."""

from __future__ import annotations

from pathlib import Path

from drkit.common.clock import SystemClock
from drkit.config.model import Config
from drkit.escrow.bundle import Identity
from drkit.escrow.check_bundle import verify_bundle
from drkit.escrow.export_bundle import EscrowExport, export_escrow


def renew_bundle(config: Config, file: Path, to: Path, identity: Identity | None) -> EscrowExport:
    """Write a bundle. With an identity, also verify that it opens the vaults.

    Args:
        file: the ``drkit.yaml`` that ``config`` was read from.
        to: the file of the new bundle.

    Raises:
        DrkitError: as ``export_escrow`` and ``verify_bundle`` do. A bundle that fails the verification is kept.
    """
    exported = export_escrow(config, file, bundle_file=to, printable=None, now=SystemClock().now())

    if identity is not None:
        verify_bundle(to, identity)

    return exported
