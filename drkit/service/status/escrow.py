"""The escrow bundle in the status: whether the user could decrypt the vaults after losing this machine."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from pathlib import Path

from drkit.common.errors import ConfigurationError
from drkit.common.findings import Finding
from drkit.config.loader import read_config_text
from drkit.config.model import Config
from drkit.escrow import export_bundle
from drkit.escrow.bundle import CONFIG
from drkit.escrow.collect_keys import collect_local_key_material
from drkit.service.in_cluster.published_escrow import read_published_escrow
from drkit.service.status.facts import EscrowFacts
from drkit.service.status.findings import risk
from drkit.service.status.storage_location import is_on_same_disk_as_keys

ESCROW = "escrow"
"""The subjects of the findings start with this."""


def read_escrow_facts(config: Config, file: Path) -> EscrowFacts:
    """Return the state of the last escrow bundle from the local record, without contacting a vault.

    ``drkit check`` also compares the Borg keys.

    Args:
        file: the configuration file.
    """
    if config.is_in_pod:
        return read_published_escrow(file)

    export = export_bundle.last_export(config.cluster.name).read()
    if export is None:
        return EscrowFacts(exported_at=None)

    try:
        current_keys = collect_local_key_material(config, read_config_text(file))
        changed = export_bundle.outdated_items(export, current_keys)
    except ConfigurationError as error:
        return EscrowFacts(exported_at=export.created, error=error.message)

    private_key = export_bundle.generated_key_path(config, file)
    return EscrowFacts(
        exported_at=export.created,
        outdated_keys=tuple(name for name in changed if name != CONFIG),
        missing=export.missing,
        local_file=export.file if is_on_same_disk_as_keys(config, Path(export.file)) else "",
        has_old_config=CONFIG in changed,
        was_opened=export.opened is not None,
        local_key=str(private_key) if private_key.exists() else "",
    )


def check_escrow_facts(escrow: EscrowFacts) -> Iterator[Finding]:
    """Yield what would keep the escrow bundle from helping in a disaster."""
    yield from _check_bundle(escrow)

    if escrow.has_other_values:
        message = "the cluster runs with another drkit.yaml than the escrow bundle has"
        yield risk(f"{ESCROW}/values", message, "drkit init  # then: helm upgrade")

    if escrow.local_key:
        message = "the key that opens the escrow bundle is still on this machine"
        yield risk(f"{ESCROW}/key", message, f"mv {shlex.quote(escrow.local_key)} /media/OTHER_DRIVE/")


def _check_bundle(escrow: EscrowFacts) -> Iterator[Finding]:
    """Yield only the user's next step: export a complete bundle, then test it, then move it away."""
    if escrow.exported_at is None:
        message = (
            "there is no escrow bundle (a file with all keys): if this machine is lost, the vaults cannot be decrypted"
        )
        yield risk(ESCROW, message, "drkit init")

    elif escrow.error:
        yield risk(ESCROW, f"the escrow bundle cannot be compared with the keys: {escrow.error}", "drkit check")

    elif escrow.outdated_keys or escrow.has_old_config:
        changed = ", ".join(escrow.outdated_keys) or "drkit.yaml"
        yield risk(ESCROW, f"the escrow bundle is older than {changed}", "drkit keys export")

    elif escrow.missing:
        hint = "drkit init --ssh-key FILE" if "cluster.ssh.key" in escrow.missing else "drkit keys export"
        yield risk(ESCROW, f"the escrow bundle is missing {', '.join(escrow.missing)}", hint)

    elif not escrow.was_opened:
        bundle = shlex.quote(escrow.local_file or "FILE")
        private_key = shlex.quote(escrow.local_key or "PRIVATE_KEY")
        message = "the escrow bundle was never opened: it may be damaged, or its private key lost"
        yield risk(ESCROW, message, f"drkit keys check --bundle {bundle} --identity {private_key}")

    elif escrow.local_file:
        hint = f"mv {shlex.quote(escrow.local_file)} /media/DRIVE/"
        yield risk(ESCROW, "the escrow bundle is on the same disk as the keys", hint)
