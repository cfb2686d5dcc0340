"""``drkit backup``."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import (
    ConfigOption,
    ConfirmOption,
    JsonOption,
    confirm_by_name,
    exit_codes_help,
    handle_errors,
    is_verbose,
    print_line,
    print_lines,
    print_table,
    reporter,
    show_json,
)
from drkit.common.errors import UsageError
from drkit.common.text_format import format_size, printable

if TYPE_CHECKING:
    from drkit.backup.run import BackupReport
    from drkit.browse.inspect_points import PublicDescriptor


class BackupScope(StrEnum):
    """A group of sources that can be backed up separately."""

    CLUSTER = "cluster"
    DATABASES = "databases"
    MANIFESTS = "manifests"


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("backup", epilog=exit_codes_help(3, 10, 11, 12))(backup)


@handle_errors
def backup(
    what: Annotated[BackupScope | None, typer.Argument(help="Back up only this group. Default: everything.")] = None,
    final: Annotated[
        bool, typer.Option("--final", help="Before a move: make all databases read-only, so that no write is lost.")
    ] = False,
    reopen: Annotated[bool, typer.Option("--reopen", help="Only make the databases writable after --final.")] = False,
    confirm: ConfirmOption = "",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Back up the cluster or database as a signed recovery point."""
    from drkit.backup import run as backup_run
    from drkit.restore.previous_runs import find_unadopted
    from drkit.vault.site import open_site

    if (final and reopen) or ((final or reopen) and what not in {None, BackupScope.DATABASES}):
        raise UsageError("expected either --final or --reopen, for everything or for databases")
    if reopen:
        _reopen(config_file, as_json=as_json)
        return
    site = open_site(config_file, claim_name=True)
    request = backup_run.BackupRequest(scope=what or "", final=final)
    with reporter() as progress:
        if restored := find_unadopted(site.config):  # no refusal: the old servers or other sources may still be in use
            progress.warn(f"the cluster has moved to {restored.plan.target}; to back it up there, run: drkit adopt")
        report = backup_run.backup(site, request, confirm_by_name(site, confirm), progress)
    if as_json:
        show_json(report)
    else:
        print_backup(report, site.config.cluster.name)
        if report.point and not report.incomplete_in:
            print_line("next: test a restore: drkit verify --deep")
    if report.has_failures:
        raise typer.Exit(3)


def _reopen(config_file: Path | None, *, as_json: bool) -> None:
    from drkit.backup.run import reopen_sources
    from drkit.vault.site import read_own_config

    names = reopen_sources(read_own_config(config_file, claim_name=True)[0])
    if as_json:
        show_json({"reopened": names})
    else:
        print_line(printable(f"writable again: {', '.join(names)}") if names else "no database was made read-only")


def print_backup(report: BackupReport, cluster: str) -> None:
    """Print the result of a backup."""
    if report.point is None:
        print_line(f"nothing to back up: cluster {cluster} has no databases")
        return
    _print_sources(report.point)
    for volume in report.point.volumes:
        print_line(printable(f"not backed up: volume {volume}"))
    defects = [f"incomplete in vault {name}" for name in report.incomplete_in] if report.complete else ["INCOMPLETE"]
    print_line(f"recovery point {report.id}: {', '.join(['sealed with a signature', *defects])}")
    for finding in report.shrinkage:
        print_line(f"warning: {finding.message}\nhint: {finding.hint}")
    if defects:
        print_line("next: find the cause: drkit check")


def _print_sources(point: PublicDescriptor) -> None:
    """Print the failed sources and the totals, or with ``--verbose`` every source."""
    from drkit.sources.kinds import kind_of

    rows = []
    for source in point.sources:
        size = format_size(source.size) if source.stored else ""
        detail = kind_of(source).summarize(source) or printable(source.error.partition("\n")[0])
        if not source.ok and not is_verbose():
            print_lines([f"{printable(point.label(source))}: {source.status}: {detail}"])
        rows.append([printable(point.label(source)), source.status, size, detail])
    if is_verbose():
        print_table(["SOURCE", "STATUS", "SIZE", ""], rows)
    complete = {source.name: source.size for source in point.sources if source.ok}
    count = f"{len(complete)} of {len({source.name for source in point.sources})} sources"
    added = sum(source.added for source in point.sources if source.stored)
    print_line(f"backed up {count}: {format_size(sum(complete.values()))}, {format_size(added)} new in the vaults")
