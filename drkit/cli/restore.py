"""``drkit restore``, ``extract``, ``restore-table`` and ``teardown``."""

from __future__ import annotations

import dataclasses
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated

import typer

from drkit.cli.common import (
    ConfigOption,
    ConfirmOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    print_line,
    print_lines,
    repeat_config_in_hints,
    reporter,
    show_json,
)
from drkit.cli.restore_options import (
    AcceptLossOption,
    AtOption,
    ExpectPointOption,
    FromVaultOption,
    IdentityOption,
    ModeOption,
    NamespaceOption,
    OnlyOption,
    PathOption,
    PlanOption,
    PointOption,
    StrictOption,
    TakeOption,
    TargetOption,
    missing_target_error,
    parse_mode,
    parse_namespace_renames,
    parse_restore_time,
    parse_taken,
)
from drkit.common.errors import UsageError


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    app.command("restore", epilog=exit_codes_help(3, 10, 11, 12, 13, 14, 15, 16))(restore)
    app.command("restore-table", epilog=exit_codes_help(10, 11, 12, 13, 14, 15, 16))(restore_table)
    app.command("extract", epilog=exit_codes_help(10, 11, 12, 13, 14, 15, 16))(extract)
    app.command("teardown", epilog=exit_codes_help(14, 16))(teardown)


@handle_errors
def restore(
    ctx: typer.Context,
    to: TargetOption = "",
    only: OnlyOption = None,
    path: PathOption = None,
    point: PointOption = "latest",
    at: AtOption = "",
    take: TakeOption = None,
    from_vault: FromVaultOption = "",
    expect_point: ExpectPointOption = None,
    accept_data_loss: AcceptLossOption = False,
    mode: ModeOption = "",
    namespace: NamespaceOption = None,
    strict: StrictOption = False,
    plan: PlanOption = False,
    volumes: Annotated[
        str,
        typer.Option(metavar="backup|existing", help="Which data wins if a volume or file still exists."),
    ] = "",
    resume: Annotated[bool, typer.Option("--resume", help="Continue the last restore to this target.")] = False,
    give_up: Annotated[
        list[str] | None,
        typer.Option(metavar="SOURCE", help="Go on without this source; its workloads stay suspended."),
    ] = None,
    replace: Annotated[
        bool,
        typer.Option("--replace", help="Power off the old servers first, and give their names to the new ones."),
    ] = False,
    old_is_dead: Annotated[
        bool,
        typer.Option(
            "--old-is-dead", help="Skip checking and fencing the old cluster. Use only if it is gone for good."
        ),
    ] = False,
    switch_off: Annotated[
        bool, typer.Option("--switch-off", help="Power off the remaining old servers once the data is restored.")
    ] = False,
    escrow: Annotated[
        Path | None, typer.Option(metavar="BUNDLE", help="Take drkit.yaml and all keys from this escrow bundle.")
    ] = None,
    identity: IdentityOption = None,
    no_adopt: Annotated[
        bool, typer.Option("--no-adopt", help="Leave drkit.yaml as it is, and take no backup of the new cluster.")
    ] = False,
    confirm: ConfirmOption = "",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Restore a cluster or databases and verify the result."""
    started = time.monotonic()
    if escrow:  # before the imports, which take seconds on a new machine
        if config_file:
            raise UsageError("--escrow and --config cannot be combined")
        reporter().note(f"opening {escrow}")
    from drkit.restore.request_checks import check_options
    from drkit.steps.request import RestoreRequest, parse_paths
    from drkit.vault.site import open_site

    request = RestoreRequest(
        target=to,
        only=tuple(only or ()),
        paths=parse_paths(path or ()),
        point=point,
        at=parse_restore_time(at),
        take=parse_taken(take or []),
        from_vault=from_vault,
        expect_points=tuple(expect_point or ()),
        accept_data_loss=accept_data_loss,
        mode=parse_mode(mode),
        namespaces=parse_namespace_renames(namespace or []),
        strict=strict,
        give_up=tuple(give_up or ()),
        volumes=volumes,
        replace_servers=replace,
        switch_off=switch_off,
        old_is_dead=old_is_dead,
    )
    check_options(request, resuming=resume)  # before an error in the configuration can hide this one
    with ExitStack() as stack:
        if escrow:
            from drkit.cli.restore_escrow import open_configuration, open_identity

            identity = open_identity(escrow, identity, stack)
            config_file = open_configuration(escrow, identity, confirm, stack, temporary=plan or not to)
            repeat_config_in_hints(ctx, config_file if to and not plan else None)
        if not to:
            raise missing_target_error(config_file)
        site = dataclasses.replace(open_site(config_file), started=started)
        with site.reading_ahead(from_vault):  # listing the vaults takes about as long as these imports
            from drkit.cli.restore_output import adopt_if_due, reporting, show_plan, show_report
            from drkit.restore import open_backups, run

            open_backups.import_restorers()
        if plan:
            with reporter() as progress:
                preview = (run.preview_resume if resume else run.preview_restore)(site, request, progress)
            show_plan(preview, as_json=as_json)
            return
        with reporting(site, confirm) as (ask, progress_bars):
            report = (run.resume if resume else run.restore)(site, request, ask, progress_bars)
        show_report(report if no_adopt else adopt_if_due(site, report, identity), as_json=as_json)


@handle_errors
def extract(
    into: Annotated[Path, typer.Option("--into", metavar="DIR", help="The directory to write to.")],
    only: OnlyOption = None,
    path: PathOption = None,
    point: PointOption = "latest",
    at: AtOption = "",
    take: TakeOption = None,
    from_vault: FromVaultOption = "",
    expect_point: ExpectPointOption = None,
    accept_data_loss: AcceptLossOption = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Write backups into a directory, as ordinary files."""
    from drkit.restore import extract_files
    from drkit.steps.request import RestoreRequest, parse_paths
    from drkit.vault.site import open_site

    request = RestoreRequest(
        only=tuple(only or ()),
        paths=parse_paths(path or ()),
        point=point,
        at=parse_restore_time(at),
        take=parse_taken(take or []),
        from_vault=from_vault,
        expect_points=tuple(expect_point or ()),
        accept_data_loss=accept_data_loss,
    )
    with reporter() as progress:
        extracted = extract_files.extract(open_site(config_file), request, into, progress)
    if as_json:
        show_json(extracted)
    else:
        print("\n".join(map(str, extracted.files)))


@handle_errors
def restore_table(
    only: Annotated[list[str], typer.Option("--only", metavar="SOURCE", help="The database: database/NAME[:TABLE].")],
    new_name: Annotated[str, typer.Option("--as", metavar="NAME", help="The name of the new table.")],
    table: Annotated[str, typer.Option(metavar="NAME", help="The table in the backup.")] = "",
    where: Annotated[str, typer.Option(metavar="SQL", help="Restore only these rows.")] = "",
    to: TargetOption = "",
    point: PointOption = "latest",
    at: AtOption = "",
    take: TakeOption = None,
    from_vault: FromVaultOption = "",
    expect_point: ExpectPointOption = None,
    accept_data_loss: AcceptLossOption = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Restore one table, or some rows, beside the live table.

    Without --to, the new table is created in the database that was backed up.
    """
    from drkit.cli.restore_output import show_table
    from drkit.restore import extract_files
    from drkit.steps.request import RestoreRequest, TableRequest
    from drkit.vault.site import open_site

    request = RestoreRequest(
        target=to,
        only=tuple(only),
        point=point,
        at=parse_restore_time(at),
        take=parse_taken(take or []),
        from_vault=from_vault,
        expect_points=tuple(expect_point or ()),
        accept_data_loss=accept_data_loss,
    )
    rows = TableRequest(table=table, new_name=new_name, where=where)
    with reporter() as progress:
        result = extract_files.restore_table(open_site(config_file), request, rows, progress)
    show_table(result, as_json=as_json)


@handle_errors
def teardown(
    to: TargetOption, confirm: ConfirmOption = "", config_file: ConfigOption = None, as_json: JsonOption = False
) -> None:
    """Delete what the last restore to a target created.

    Servers that are in production are never deleted.
    """
    from drkit.cli.restore_output import reporting
    from drkit.restore.teardown import tear_down
    from drkit.setup.adoption.switch_config import revert_config
    from drkit.vault.site import open_site

    site = open_site(config_file)
    with reporting(site, confirm) as (ask, progress):
        if confirm:  # a wrong name also stops the removal of a rehearsal
            ask("")
        result = tear_down(site, to, ask, progress)
        if revert_config(site.file, result.restore):
            progress.warn(
                f"{site.file} names the old servers again, but the newest backups are of the deleted cluster:"
                " back up the old one, or restore with --at and a time before that restore"
            )
    if as_json:
        show_json(result)
        return
    print_lines(f"{resource.kind} {resource.name}: {resource.outcome}" for resource in result.resources)
    print_line(f"restore {result.restore} to {to}: {'destroyed' if result.resources else 'nothing to remove'}")
