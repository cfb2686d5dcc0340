"""``drkit backup``."""

from __future__ import annotations

from datetime import timedelta
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import (
    PARTIAL_FAILURE,
    ConfigOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    is_verbose,
    print_line,
    print_table,
    reporter,
    show_json,
    shown_name,
)
from drkit.cli.download_prompt import offers_downloads
from drkit.common.clock import format_timestamp
from drkit.common.errors import UsageError
from drkit.common.text_format import format_size, join_truncated, printable

if TYPE_CHECKING:
    from drkit.backup.browse.inspect_points import PublicDescriptor
    from drkit.backup.create_point import ManualBackup
    from drkit.backup.run import BackupReport

_MAX_NOTE_LENGTH = 200
_MAX_NAMED = 5


class BackupScope(StrEnum):
    """A group of sources that can be backed up separately."""

    CLUSTER = "cluster"
    DATABASES = "databases"
    MANIFESTS = "manifests"


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("backup", epilog=exit_codes_help(3, 10, 11, 12))(backup)


@handle_errors
@offers_downloads
def backup(
    what: Annotated[BackupScope | None, typer.Argument(help="Back up only this group. Default: everything.")] = None,
    keep: Annotated[
        str | None,
        typer.Option("--keep", metavar="DURATION", help="Keep the backup this long, such as 90d. Default: 14d."),
    ] = None,
    note: Annotated[str, typer.Option("--note", metavar="TEXT", help="A name to show in the list of backups.")] = "",
    scheduled: Annotated[bool, typer.Option("--scheduled", hidden=True)] = False,  # only the scheduler sends alerts
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Take a backup now."""
    from drkit.backup import run as backup_run
    from drkit.restore.engine.previous_runs import find_unadopted
    from drkit.steps.leftovers import node_leftovers
    from drkit.vault.site import open_site

    describes_point = keep is not None or bool(note)
    if describes_point and scheduled:
        raise UsageError("expected --keep and --note only for a backup by hand, without --scheduled")

    manual = None if scheduled else _manual_backup(keep, note)

    # This machine files its records under cluster.name. Claiming the name keeps other configurations from using it.
    site = open_site(config_file, claim_name=True)
    request = backup_run.BackupRequest(scope=what or "", manual=manual)
    with reporter() as progress:
        # A restore may have replaced the cluster that drkit.yaml still names. This is only a warning, because the old
        # nodes or other sources may still be in use.
        if restored := find_unadopted(site.config):
            progress.warn(
                f"the cluster has moved to {restored.plan.target}; to back it up there, run: drkit restore protect"
            )
        report = backup_run.backup(site, request, progress)

        if node_leftovers(site.config.cluster.name).read():
            from drkit.restore.repair.leftovers import save_replaced_nodes

            save_replaced_nodes(site, progress)

    if as_json:
        show_json(report)
    else:
        _print_report(report, site.config.cluster.name)

    if report.has_failures:
        raise typer.Exit(PARTIAL_FAILURE)


def _manual_backup(keep: str | None, note: str) -> ManualBackup:
    from drkit.backup.create_point import ManualBackup

    if len(note) > _MAX_NOTE_LENGTH or not note.isprintable():
        raise UsageError(
            f"--note: expected one line of up to {_MAX_NOTE_LENGTH} characters, without control characters"
        )

    return ManualBackup(keep=None if keep is None else _parse_keep(keep), note=note)


def _parse_keep(text: str) -> timedelta:
    from drkit.config.sections import MIN_KEEP_SECONDS
    from drkit.config.time_formats import parse_duration

    refusal = f"--keep: expected hours or days from 1h to 366d, such as 90d, but found {text!r}"
    try:
        seconds = parse_duration(text)
    except ValueError as error:
        raise UsageError(refusal) from error

    if seconds < MIN_KEEP_SECONDS:
        raise UsageError(refusal)
    return timedelta(seconds=round(seconds))


def _print_report(report: BackupReport, cluster: str) -> None:
    from drkit.vault.points.applications import uncovered_volumes

    if report.point is None:
        print_line(f"nothing to back up: cluster {cluster} has no databases")
        return

    _print_sources(report.point)
    _print_totals(report.point)
    for item in uncovered_volumes(report.point.applications):
        print_line(printable(f"not backed up: volume {item.volume}: {item.reason}"))
    for finding in report.news:
        print_line(finding.message)

    # A point is complete if each source is in at least one vault, even if another vault has failed to store it.
    if report.complete:
        defects = [f"incomplete in vault {name}" for name in report.incomplete_in]
    else:
        defects = ["INCOMPLETE"]
    condition = ", ".join(defects) or "complete"
    print_line(f"backup {report.id}: {condition}")
    if report.point.keep_until is not None:
        print_line(f"kept at least until {format_timestamp(report.point.keep_until)}")

    deleted_applications = [finding for finding in report.news if finding.hint]  # a new source needs no hint
    for finding in (*report.shrinkage, *deleted_applications):
        print_line(f"warning: {finding.message}\nhint: {finding.hint}")

    if defects:
        print_line("next: remove the causes above, and then: drkit backup")
    if not report.incomplete_in:
        print_line("next: test a restore: drkit verify --deep")


def _print_sources(point: PublicDescriptor) -> None:
    """Print a line for each source that has failed or, with ``--verbose``, a table of all sources."""
    from drkit.sources.kinds import kind_of

    rows = []
    for source in point.sources:
        label = printable(point.label(source))
        first_error_line, _, _ = source.error.partition("\n")
        detail = kind_of(source).summarize(source) or printable(first_error_line)

        if is_verbose():
            size = format_size(source.size) if source.stored else ""
            rows.append([label, source.status, size, detail])
        elif not source.ok:
            print_line(f"{label.replace(source.name, shown_name(source.name), 1)}: {source.status}: {detail}")

    if is_verbose():
        print_table(["SOURCE", "STATUS", "SIZE", ""], rows)


def _print_totals(point: PublicDescriptor) -> None:
    from drkit.sources.kinds import content_of

    # A source has an entry for each of its vaults, but counts only once.
    names = {source.name for source in point.sources}
    complete_sizes = {source.name: source.size for source in point.sources if source.ok}

    total = format_size(sum(complete_sizes.values()))
    added = format_size(sum(source.added for source in point.sources if source.stored))
    print_line(f"backed up {len(complete_sizes)} of {len(names)} parts: {total}, {added} new in the vaults")

    if with_data := [name for name in complete_sizes if content_of(name)]:
        print_line(printable(f"your data: {join_truncated(with_data, _MAX_NAMED)}"))
