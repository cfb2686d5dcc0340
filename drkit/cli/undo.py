"""``drkit undo``.

This is a restore into the live cluster, for something that was deleted or changed by mistake. The user approves the
changes first. A single table needs no approval, because it is created beside the live one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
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
    print_lines,
    print_notice,
    reporter,
    show_json,
    shown_name,
)
from drkit.cli.download_prompt import offers_downloads
from drkit.cli.restore_options import (
    NAMES_HELP,
    AllowDataLossOption,
    AtOption,
    ExpectPointOption,
    FromVaultOption,
    NoSaveOption,
    PointOption,
    TakeOption,
    parse_point_or_time,
    parse_taken,
)
from drkit.common.config_option import add_config_option
from drkit.common.errors import SourceFailed
from drkit.common.redaction import mask
from drkit.common.text_format import format_age, format_table, printable, printable_message

if TYPE_CHECKING:
    from drkit.common.progress import Reporter
    from drkit.restore.undo.run import UndoPreview, UndoResult
    from drkit.sources.interfaces.restorer import RestoredTable
    from drkit.steps.request import RestoreRequest
    from drkit.vault.site import Site

_NO_CHANGE = "nothing to restore from this backup; drkit backups find NAME shows earlier versions, and --at chooses one"


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("undo", epilog=exit_codes_help(3, 10, 11, 12, 13, 14, 15, 16))(undo)


@handle_errors
@offers_downloads
def undo(
    names: Annotated[list[str], typer.Argument(help=NAMES_HELP)],
    at: AtOption = "",
    point: PointOption = "latest",
    new_name: Annotated[
        str, typer.Option("--as", metavar="NAME", help="Restore a database or table beside the live one.")
    ] = "",
    where: Annotated[str, typer.Option(metavar="SQL", help="Restore only these rows of the table.")] = "",
    plan: Annotated[bool, typer.Option("--plan", help="Only show what would change.")] = False,
    confirm: ConfirmOption = "",
    take: TakeOption = None,
    from_vault: FromVaultOption = "",
    expect_point: ExpectPointOption = None,
    no_save: NoSaveOption = False,
    keep_added: Annotated[
        bool, typer.Option("--keep-added", help="Keep the files and objects that were added since the backup.")
    ] = False,
    allow_data_loss: AllowDataLossOption = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Bring back a namespace, object, file, database or table.

    Finds the newest backup that has it, shows what will change, asks, and saves what it overwrites or deletes.
    """
    from drkit.restore.undo import run as undo_run
    from drkit.steps.request import RestoreRequest
    from drkit.vault.borg_command import Purpose
    from drkit.vault.site import open_site

    point, moment = parse_point_or_time(point, at)
    request = RestoreRequest(
        only=tuple(names),
        at=moment,
        point=point,
        take=parse_taken(take or []),
        from_vault=from_vault,
        expect_points=tuple(expect_point or ()),
        new_name=new_name,
        where=where,
        no_save=no_save,
        keep_added=keep_added,
        allow_data_loss=allow_data_loss,
    )
    site = open_site(config_file, purpose=Purpose.RESTORE)

    if plan:
        with reporter() as progress:
            preview = undo_run.preview_undo(site, request, progress)
        _show_preview(preview, as_json=as_json)
        return

    with approving(site, request, confirm) as (approve, progress):
        result = undo_run.undo(site, request, approve, progress)

    if result.table:
        _show_table(result.table, as_json=as_json)
    else:
        _show_result(result, as_json=as_json)


@contextmanager
def approving(
    site: Site, request: RestoreRequest, confirmation: str
) -> Iterator[tuple[Callable[[UndoPreview], None], Reporter]]:
    """Yield a function that shows the changes and requires the cluster's name, and the progress reporter."""
    progress = reporter()
    with ExitStack() as shown:

        def approve(preview: UndoPreview) -> None:
            shown.close()  # progress bars would overwrite the prompt
            print_notice("\n".join(_format_preview(preview)))
            saving = "is not saved" if request.no_save else "is saved first"
            confirm_by_name(site, confirmation)(f"this changes live data; what it overwrites {saving}")
            shown.enter_context(progress)

        shown.enter_context(progress)
        yield approve, progress


def _format_preview(preview: UndoPreview) -> Iterator[str]:
    rows = [[shown_name(source.source), source.point, format_age(source.age)] for source in preview.sources]
    yield from format_table(["WHAT", "FROM BACKUP", "AGE"], rows)

    for warning in preview.warnings:
        yield f"warning: {printable_message(warning)}"

    if preview.changes:
        yield "changes:"
        for change in preview.changes:
            yield f"  {printable(change.description)}"
    elif preview.sources:  # a database that has yet to be recovered from its WAL has no source to compare
        yield _NO_CHANGE


def _show_preview(preview: UndoPreview, *, as_json: bool) -> None:
    if as_json:
        show_json(preview)
    else:
        print_lines(_format_preview(preview))


def _show_result(result: UndoResult, *, as_json: bool) -> None:
    from drkit.restore.engine.report_output import format_report

    # A result is a preview with further fields. It has no report if there was nothing to change.
    if as_json or result.report is None:
        _show_preview(result, as_json=as_json)
    else:
        print_lines(format_report(result.report, brief=not is_verbose()))
        if result.revert:  # on one line, to be copied
            print(add_config_option(mask(f"to revert: {printable(result.revert)}")))

        # These come last: a claim that is deleted while its pod runs would block the undo above.
        for command in result.remove:
            print(mask(f"to revert, delete what was created: {printable(command)}"))

    if result.report and result.report.partial:
        raise typer.Exit(SourceFailed.exit_code)  # partial failure


def _show_table(table: RestoredTable, *, as_json: bool) -> None:
    if as_json:
        show_json(table)
    else:
        print_lines([printable(f"restored {table.rows} rows from {table.point} as {table.table} in {table.database}")])
