"""Vault maintenance: ``drkit prune`` and ``drkit vault``."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

import typer

from drkit.cli.common import (
    ConfigOption,
    ConfirmOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    print_line,
    print_table,
    reporter,
    require_cluster_name,
    show_json,
)
from drkit.cli.completion import complete_vaults


def add_prune_to(app: typer.Typer) -> None:
    """Register ``drkit prune``."""
    app.command("prune", epilog=exit_codes_help(10, 11, 12, 13, 15, 16))(prune)


@handle_errors
def prune(
    plan: Annotated[bool, typer.Option("--plan", help="Show what would be removed, and change nothing.")] = False,
    accept_missing: Annotated[
        list[str] | None,
        typer.Option(
            metavar="POINT",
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
    from drkit.steps.restore_journal import points_in_use
    from drkit.vault.site import open_site

    site = open_site(config_file, pruning=True)
    with reporter() as progress:
        pruner = PruneRun(site.config, site.vaults, site.verifier, SystemClock(), progress, points_in_use=points_in_use)
        results = pruner.execute(apply=not plan, accepted_missing=accept_missing or ())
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


def add_to(app: typer.Typer) -> None:
    """Register ``drkit vault``."""
    epilog = exit_codes_help(3, 10, 11, 12, 13)
    group = typer.Typer(
        help="Accept a vault that was restored or recreated.",
        rich_markup_mode=None,
        epilog=epilog,
        no_args_is_help=True,
    )
    group.command("accept-rollback", epilog=epilog)(accept_rollback)
    group.command("forget", epilog=exit_codes_help(11))(forget)
    app.add_typer(group, name="vault")


@handle_errors
def accept_rollback(
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="VAULT",
            autocompletion=complete_vaults,
            help="Default: every vault that is older than this machine has seen it.",
        ),
    ] = None,
    plan: Annotated[bool, typer.Option("--plan", help="Show the lost recovery points, and change nothing.")] = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Accept a vault that you restored from a snapshot.

    The recovery points created after the snapshot are given up. Run this once, on any machine with the signing key,
    before the next backup. If you did not restore the vault yourself, first read: drkit runbook vault-rolled-back
    """
    from drkit.backup.accept_rollback import accept_vault_rollback, is_rolled_back
    from drkit.common.clock import SystemClock
    from drkit.vault.site import open_site

    site = open_site(config_file)
    vaults = [site.vault(name) for name in names] if names else list(filter(is_rolled_back, site.vaults.values()))
    with reporter() as progress:
        outcomes = [accept_vault_rollback(site.config, vault, SystemClock(), progress, plan=plan) for vault in vaults]
    if as_json:
        show_json({"plan": plan, "vaults": [asdict(outcome) for outcome in outcomes]})
        return
    for outcome in outcomes:
        print_line(f"vault {outcome.vault}: rollback {'would be accepted' if plan else 'accepted'}")
        print_line(f"  newest recovery point: {outcome.newest or 'none'}")
        print_line(f"  lost, as far as this machine knows: {', '.join(outcome.lost) or 'none'}")
    if not outcomes:
        print_line("this machine sees no rollback; if you restored a vault, name it: drkit vault accept-rollback VAULT")
    elif not plan:
        print_line("next: drkit verify, then drkit backup")


@handle_errors
def forget(
    name: Annotated[str, typer.Argument(metavar="VAULT", autocompletion=complete_vaults, help="The vault's name.")],
    confirm: ConfirmOption = "",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Accept that you deleted or recreated a vault.

    This machine forgets which repository and which recovery points were at the vault's address. Nothing in the vault
    is changed. Run this on every machine that has used the vault.
    """
    from drkit.backup.prepare_vaults import forget_vault
    from drkit.vault.local_state import acquire_vault_lock
    from drkit.vault.site import open_site

    site = open_site(config_file)
    vault = site.vault(name)
    consequence = f"this machine will no longer notice that vault {name} was replaced or has lost recovery points"
    require_cluster_name(site.config.cluster.name, confirmation=confirm, consequence=consequence)
    with reporter() as progress, acquire_vault_lock(vault, "drkit vault forget", vault.repository.lock_wait, progress):
        forget_vault(vault.identity)
    if as_json:
        show_json({"forgotten": name})
    else:
        print_line(f"vault {name}: forgotten; next: drkit backup, then drkit keys export")
