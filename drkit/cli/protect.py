"""``drkit restore protect``."""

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
from drkit.cli.download_prompt import offers_downloads


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("protect", epilog=exit_codes_help(3, 16))(protect)


@handle_errors
@offers_downloads
def protect(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Protect the restored cluster from this machine.

    Points drkit.yaml at the nodes of the last restore, takes a backup, publishes the keys, starts the schedule
    and verifies the backup. A restore that moves the traffic does this by itself. It is safe to repeat.

    Without a restore, this machine takes over the configured cluster, for example after drkit setup keys open.
    """
    from drkit.common.config_location import find_config
    from drkit.restore.engine.report_output import format_adoption
    from drkit.setup.adoption.adopt_cluster import adopt_cluster

    with reporter() as progress:
        findings = adopt_cluster(find_config(config_file), progress)

    failed = any(finding.is_failure for finding in findings)
    if as_json:
        show_json({"protected": not failed, "findings": findings})
    else:
        print_lines(format_adoption(findings))

    if failed:
        raise typer.Exit(PARTIAL_FAILURE)
