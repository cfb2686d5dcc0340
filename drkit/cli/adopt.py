"""``drkit adopt``."""

from __future__ import annotations

import typer

from drkit.cli.common import (
    PARTIAL_FAILURE,
    ConfigOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    print_lines,
    reporter,
    show_json,
)
from drkit.cli.restore_options import IdentityOption


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("adopt", epilog=exit_codes_help(3, 16))(adopt)


@handle_errors
def adopt(identity: IdentityOption = None, config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Protect the restored cluster from this machine.

    Points drkit.yaml at the nodes of the last restore, takes a backup, exports an escrow bundle, starts the schedule
    and verifies the backup. A restore that moves the traffic does this by itself. It is safe to repeat.

    Without a restore, this machine takes over the configured cluster, for example from an opened bundle.
    """
    from drkit.common.config_location import find_config
    from drkit.escrow.bundle import read_identity
    from drkit.restore.report_output import format_adoption
    from drkit.setup.adoption.adopt_cluster import adopt_cluster

    key = read_identity(identity) if identity else None
    with reporter() as progress:
        findings = adopt_cluster(find_config(config_file), key, progress)

    failed = any(finding.is_failure for finding in findings)
    if as_json:
        show_json({"adopted": not failed, "findings": findings})
    else:
        print_lines(format_adoption(findings))

    if failed:
        raise typer.Exit(PARTIAL_FAILURE)
