"""Vault maintenance: ``drkit prune`` and ``drkit vault``."""

from __future__ import annotations

from typing import Annotated

import typer

from drkit.cli.common import (
    ConfigOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    print_table,
    reporter,
    set_up,
    show_json,
)
from drkit.cli.completion import complete_points


def add_to(app: typer.Typer) -> None:
    """Register ``drkit prune``."""
    app.command("prune", epilog=exit_codes_help(10, 11, 12, 13, 15, 16))(prune)


@handle_errors
def prune(
    plan: Annotated[bool, typer.Option("--plan", help="Show what would be removed, and change nothing.")] = False,
    accept_missing: Annotated[
        list[str] | None,
        typer.Option(
            metavar="POINT",
            autocompletion=complete_points,
            help="Accept that archives of this point are missing or changed.",
        ),
    ] = None,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Remove recovery points according to the retention rules.

    Also frees their space. If sealed archives are missing or changed, exits with 13 before changing anything, so that
    they can still be recovered from an append-only vault.
    """
    from drkit.backup.prune import PruneRun
    from drkit.common.clock import SystemClock
    from drkit.restore.engine.journal import points_in_use

    setup = set_up(config_file, pruning=True)
    with reporter() as progress:
        pruner = PruneRun(
            setup.config, setup.vaults, setup.verifier, SystemClock(), progress, points_in_use=points_in_use
        )
        results = pruner.execute(carry_out=not plan, accepted=accept_missing or ())
    if as_json:
        show_json(
            {
                "plan": plan,
                "vaults": {result.vault: {"kept": result.kept, "removed": result.removed} for result in results},
            }
        )
        return
    rows = [[result.vault, point, f"kept: {reason}"] for result in results for point, reason in result.kept.items()]
    rows += [
        [result.vault, point, "would be removed" if plan else "removed"]
        for result in results
        for point in result.removed
    ]
    print_table(["VAULT", "POINT", ""], sorted(rows, key=lambda row: (row[0], row[1]), reverse=True))
