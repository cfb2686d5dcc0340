"""Vault maintenance: ``drkit backups prune``, ``drkit backups unlock`` and ``drkit status accept``."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import (
    PARTIAL_FAILURE,
    ConfigOption,
    ConfirmOption,
    JsonOption,
    confirm_by_name,
    exit_codes_help,
    handle_errors,
    print_line,
    print_table,
    reporter,
    show_json,
)
from drkit.cli.forwarding import configured_release, forward_command, run_in_cluster
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, UsageError
from drkit.common.text_format import format_size, printable

if TYPE_CHECKING:
    from drkit.backup.accept.loss import LossReport
    from drkit.backup.prune.run import PruneReport


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    app.command("prune", epilog=exit_codes_help(10, 11, 12, 13, 15, 16))(prune_vaults)
    app.command("unlock", epilog=exit_codes_help(3, 10, 11))(unlock_vaults)


@handle_errors
def prune_vaults(
    plan: Annotated[bool, typer.Option("--plan", help="Show what would be removed, and change nothing.")] = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Remove backups according to the retention rules.

    Also frees their space. If archives are missing or changed, exits with 13 before changing anything, so that
    they can still be recovered from an append-only vault. A database that an undo or a restore has left, and that
    was unused for a week, is backed up and then dropped.
    """
    from drkit.backup.prune.run import prune
    from drkit.restore.repair.leftovers import expire_leftovers
    from drkit.restore.undo.expire_databases import expire_databases
    from drkit.vault.site import open_site

    with reporter() as progress:
        report = prune(open_site(config_file, pruning=True), SystemClock(), progress, plan=plan)

        site = open_site(config_file)
        expire_databases(site, SystemClock(), progress, plan=plan)
        expire_leftovers(site, SystemClock().now(), progress, plan=plan)

    if as_json:
        show_json(report)
        return

    removal = "would be removed" if plan else "removed"
    rows = []
    for vault, result in report.vaults.items():
        for point, reason in result.kept.items():
            rows.append([vault, point, f"kept: {reason}"])
        for point in result.removed:
            rows.append([vault, point, removal])

    # A point's id starts with its time, so each vault's newest point comes first.
    print_table(["VAULT", "BACKUP", ""], sorted(rows, reverse=True))
    if not plan:
        _print_space(report)


def _print_space(report: PruneReport) -> None:
    print_line("")
    for vault, result in report.vaults.items():
        print_line(f"vault {vault}: {result.describe_space()}")

    for storage in report.storages:
        before = format_size(storage.before.free)
        print_line(f"storage of {', '.join(storage.vaults)}: {storage.after}; {before} before")

        has_removed = any(report.vaults[name].removed for name in storage.vaults)
        if has_removed and storage.after.free <= storage.before.free:
            print_line("  it has no more room than before; any snapshots keep removed data until they expire")


@handle_errors
def unlock_vaults(confirm: ConfirmOption = "", config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Remove the locks that dead processes have left in the vaults.

    Shows the holders first, and covers the repositories of volumes too. A lock stays if a machine loses power during a
    backup. Make sure that no other machine, and no Borg of your own, is using the vaults. A restore needs no unlocking.
    """
    from drkit.backup.unlock import unlock
    from drkit.vault.borg_command import Purpose
    from drkit.vault.site import open_site

    forward_command(config_file, configured_release)  # only the chart's pod sees whether its jobs are running

    site = open_site(config_file, purpose=Purpose.RESTORE)  # lists the volumes although the vault is locked
    with reporter() as progress:
        report = unlock(site, confirm_by_name(site, confirm), progress)

    if as_json:
        show_json(report)
    else:
        for lock in report.removed:
            print_line(printable(f"{lock.subject}: removed the lock of {lock.holder}"))
        for failure in report.failures:
            print_line(printable(f"{failure.subject}: not examined: {failure.message}"))
        if not report.removed:
            print_line("found no lock")

    if report.failures:
        raise typer.Exit(PARTIAL_FAILURE)


@handle_errors
def accept_loss(
    losses: Annotated[
        list[str] | None, typer.Argument(metavar="LOSS", help="The losses to accept. Default: only list them.")
    ] = None,
    plan: Annotated[bool, typer.Option("--plan", help="Show what would be accepted, and change nothing.")] = False,
    revoke: Annotated[bool, typer.Option("--revoke", help="Let an accepted risk count again.")] = False,
    confirm: ConfirmOption = "",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Accept a risk, or a loss of data or backups.

    risk/NAME: the status names this risk beside its verdict, and no longer counts it. risk alone lists the names.

    smaller/ID: retention may remove the last backup that still has the data.

    missing/ID, missing/volumes/NAMESPACE/CLAIM, missing/wal: archives were deleted or changed, and pruning may
    continue. Run it where drkit prunes.

    history/SERVER: you replaced, upgraded or rolled back a PostgreSQL server, and restores may use its present data.

    rollback/VAULT: you restored the vault from a snapshot, and give up later points. Run it once, with the signing key,
    before the next backup. If you did not restore it yourself, first read: drkit restore runbook vault-rolled-back

    replaced/VAULT: you deleted or recreated the vault, or start again at another address. This machine forgets which
    repository and which backups it had. Nothing in the vault is changed. Run it on every machine that has used it.

    state: drkit could not read some of its own records, and goes on without them.

    smaller, history or rollback alone means all that this machine sees.
    """
    from drkit.backup.accept.loss import (
        accept_losses,
        is_about_own_records,
        is_needed_on_every_machine,
        list_losses,
        only_reads_vaults,
    )
    from drkit.vault.site import open_site

    names = losses or []
    if revoke or any(name.partition("/")[0] == "risk" for name in names):
        _accept_risks(config_file, names, plan=plan, revoke=revoke, as_json=as_json)
        return

    # replaced/VAULT changes only a machine's own records, so both this machine and the Helm chart have to accept it.
    on_every_machine = is_needed_on_every_machine(names)
    if not (on_every_machine or is_about_own_records(names)):
        forward_command(config_file)  # with the Helm chart, this runs the command in the cluster and exits

    # pruning selects the SSH key that is not append-only. A write with it would make earlier deletions final.
    site = open_site(config_file, pruning=only_reads_vaults(names))
    with reporter() as progress:
        if plan or not names:
            report = list_losses(site, names, progress)
        else:
            report = accept_losses(site, names, confirm_by_name(site, confirm), progress)

    if on_every_machine and report.accepted:
        _repeat_in_cluster(config_file, names, site.config.cluster.name)

    if as_json:
        show_json(report)
    else:
        _print_losses(report)


def _accept_risks(config_file: Path | None, names: list[str], *, plan: bool, revoke: bool, as_json: bool) -> None:
    from drkit.service.status.accepted_risks import RISK
    from drkit.service.status.run import accept_risks, list_risks, revoke_risks
    from drkit.vault.site import open_site

    if revoke and (plan or not names):
        raise UsageError("--revoke: expected risk/NAME, without --plan", "list the names: drkit status accept risk")

    # The chart's pod decides the verdict, so a record on this machine would have no effect.
    if release := configured_release(config_file):
        raise typer.Exit(run_in_cluster(release))

    site = open_site(config_file, uses_records=True)
    result: dict[str, object]
    if revoke:
        revoke_risks(site, names, reporter())
        result = {"revoked": names}
        lines = [f"no longer accepted: {name}" for name in names]
    elif plan or names == [RISK]:
        risks = list_risks(site, names, reporter())
        result = {"accepted": False, "risks": risks}
        lines = [f"{risk.subject}: {risk.message}" for risk in risks] or ["there is no risk to accept"]
    else:
        risks = accept_risks(site, names, reporter())
        result = {"accepted": True, "risks": risks}
        lines = [f"accepted: {risk.subject}: {risk.message}" for risk in risks]

    if as_json:
        show_json(result)
        return

    for line in lines:
        print_line(printable(line))


def _repeat_in_cluster(config_file: Path | None, names: list[str], cluster: str) -> None:
    """Accept the same losses in the Helm chart, if there is one. It has its own records of the vaults."""
    release = configured_release(config_file)
    if release is None:
        return

    answer = release.run(["status", "accept", *names, "--confirm", cluster])
    if answer.status:
        raise DrkitError(f"drkit in the cluster has not forgotten the vault: {answer.stderr}")


def _print_losses(report: LossReport) -> None:
    from drkit.backup.accept.loss import REPLACED, ROLLBACK

    prefix = "accepted: " if report.accepted else ""
    for loss in report.losses:
        print_line(printable(f"{prefix}{loss.subject}: {loss.message}"))

    causes = {loss.code for loss in report.losses}
    if not report.losses:
        print_line("nothing to accept; if you restored a vault, name it: drkit status accept rollback/VAULT")
    elif not report.accepted:
        print_line(f"next: if you know the cause: drkit status accept {report.losses[0].subject}")
    elif ROLLBACK in causes:
        print_line("next: drkit verify, then drkit backup")
    elif REPLACED in causes:
        print_line("next: drkit backup")
