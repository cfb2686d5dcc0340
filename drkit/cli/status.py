"""Commands that report the cluster's status: ``drkit status``, ``drkit metrics`` and ``drkit notify``."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drkit.cli.common import (
    ConfigOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    is_verbose,
    print_lines,
    read_cluster_status,
    set_up,
    show_json,
)
from drkit.cli.metrics import metrics
from drkit.cli.notify import notify
from drkit.common.redaction import mask


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    app.command("status", epilog=exit_codes_help(10, 11, 12))(status)
    app.command("metrics", epilog=exit_codes_help(12))(metrics)
    app.command("notify", epilog=exit_codes_help(12))(notify)


@handle_errors
def status(
    html: Annotated[
        Path | None, typer.Option("--html", metavar="FILE", help="Also write the status as a self-contained HTML page.")
    ] = None,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show whether the cluster could be restored right now.

    The answer is safe, at risk or would be lost, followed by what to fix. With --verbose, also shows every source,
    vault, drill, restore and job.
    """
    from drkit.common import state
    from drkit.monitor.status import status_report

    result, vault_error = read_cluster_status(set_up(config_file))
    if html is not None:
        state.write_durably(html, mask(status_report.render_status_html(result)))
    if vault_error is not None:
        raise vault_error
    if as_json:
        show_json(result.as_json())
        return
    print_lines(status_report.render_status_text(result, brief=not is_verbose()))
