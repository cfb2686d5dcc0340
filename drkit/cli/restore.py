"""``drkit restore``."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drkit.cli.common import ConfigOption, ConfirmOption, JsonOption, exit_codes_help, handle_errors
from drkit.cli.completion import complete_modes, complete_targets, complete_vaults


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("restore", epilog=exit_codes_help(3, 10, 11, 12, 13, 14, 15, 16))(restore)


@handle_errors
def restore(
    to: Annotated[
        str,
        typer.Option(
            "--to", metavar="TARGET", autocompletion=complete_targets, help="A name under targets in drkit.yaml."
        ),
    ] = "",
    into: Annotated[
        Path | None, typer.Option("--into", metavar="DIR", help="Write the archives into this directory instead.")
    ] = None,
    point: Annotated[
        str,
        typer.Option(
            "--point",
            metavar="ID",
            help="A recovery point's id, or latest for the newest backup of each source.",
        ),
    ] = "latest",
    at: Annotated[
        str,
        typer.Option("--at", metavar="TIME", help="Restore the newest state at or before this time (ISO 8601, UTC)."),
    ] = "",
    mode: Annotated[
        str,
        typer.Option(
            "--mode",
            metavar="MODE",
            autocompletion=complete_modes,
            help="etcd keeps the cluster's identity; manifests creates a new one.",
        ),
    ] = "",
    only: Annotated[
        list[str] | None,
        typer.Option(
            "--only",
            metavar="SOURCE",
            help="Restore only KIND, KIND/NAME or manifests/NAMESPACE/KIND/NAME; may be repeated.",
        ),
    ] = None,
    path: Annotated[
        list[str] | None,
        typer.Option("--path", help="Restore only this file or directory of the selected volume; may be repeated."),
    ] = None,
    volumes: Annotated[
        str,
        typer.Option(metavar="backup|existing", help="Which data wins if a volume or file still exists."),
    ] = "",
    namespace: Annotated[
        list[str] | None,
        typer.Option("--namespace", metavar="OLD=NEW", help="Rename a namespace; may be repeated."),
    ] = None,
    from_vault: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            autocompletion=complete_vaults,
            help="Use only this vault's copy of the sources that are backed up to it.",
        ),
    ] = "",
    expect_point: Annotated[
        list[str] | None,
        typer.Option(metavar="ID", help="Stop unless the vaults have this point: detects a rollback; may be repeated."),
    ] = None,
    plan: Annotated[
        bool, typer.Option("--plan", help="Only show the steps. Exit with 16 if they would be refused.")
    ] = False,
    resume: Annotated[bool, typer.Option("--resume", help="Continue the last restore to this target.")] = False,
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
    accept_incomplete: Annotated[
        bool, typer.Option("--accept-incomplete", help="Continue even if sources, WAL or extensions are missing.")
    ] = False,
    accept_data_loss: Annotated[
        bool,
        typer.Option(
            "--accept-data-loss", help="Start workloads without their data, or overwrite data that cannot be saved."
        ),
    ] = False,
    strict: Annotated[
        bool, typer.Option("--strict", help="Restore a database completely or not at all, instead of exiting with 3.")
    ] = False,
    table: Annotated[
        str, typer.Option(metavar="NAME", help="Restore one table of the --only database, beside the live table.")
    ] = "",
    new_name: Annotated[str, typer.Option("--as", metavar="NAME", help="The new name of the --table.")] = "",
    where: Annotated[str, typer.Option(metavar="SQL", help="Restore only these rows of the --table.")] = "",
    destroy: Annotated[
        bool,
        typer.Option("--destroy", help="Delete what the last restore to this target created, unless in production."),
    ] = False,
    rehearsal: Annotated[
        str,
        typer.Option(
            metavar="TIME",
            help="Restore an isolated copy next to the live cluster that expires after TIME, such as 24h.",
        ),
    ] = "",
    reap: Annotated[bool, typer.Option("--reap", help="Only remove expired rehearsals.")] = False,
    confirm: ConfirmOption = "",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Restore a cluster or databases and verify the result."""
    from concurrent.futures import ThreadPoolExecutor

    from drkit.cli import restore_options
    from drkit.common.config.loader import find_config, load_config
    from drkit.restore.request import RestoreRequest
    from drkit.sources.volumes.volume_files import parse_volume_paths
    from drkit.vault.site import open_site

    request = RestoreRequest(
        replace=replace,
        switch_off=switch_off,
        old_is_dead=old_is_dead,
        point=point,
        at=restore_options.parse_restore_time(at),
        only=tuple(only or ()),
        paths=parse_volume_paths(path or ()),
        volumes=volumes,
        from_vault=from_vault,
        expect_points=tuple(expect_point or ()),
        mode=mode,
        namespaces=restore_options.parse_namespace_renames(namespace or []),
        expires=restore_options.parse_expiry(rehearsal),
        accept_incomplete=accept_incomplete,
        accept_data_loss=accept_data_loss,
        strict=strict,
    )
    if table or new_name or where:
        from drkit.cli.restore_command import RestoreCommand, check_table_options, run_table_restore
        from drkit.sources.postgres.restore.single_table import TableRequest

        table_request = TableRequest(table=table, new_name=new_name, where=where)
        check_table_options(request, table_request, has_other_action=any((into, plan, resume, destroy, reap)))
        with RestoreCommand(open_site(config_file), to, as_json=as_json, confirm=confirm).open_backups(
            request
        ) as planner:
            run_table_restore(planner, request, table_request, to=to, as_json=as_json)
        return
    restore_options.reject_conflicts(request, to=to, into=into, plan=plan, resume=resume, destroy=destroy, reap=reap)
    if not (to or into or reap):
        raise restore_options.missing_target_error(config_file)
    if reap:
        from drkit.cli.restore_command import run_reap

        run_reap(load_config(find_config(config_file)), to, as_json=as_json)
        return
    site = open_site(config_file)
    with ThreadPoolExecutor(1) as pool:  # listing the vaults takes about as long as these imports
        listing = None if destroy else pool.submit(restore_options.list_backups, site, request)
        import psycopg  # noqa: F401 - see above

        from drkit.cli.restore_command import RestoreCommand
    command = RestoreCommand(site, to, as_json=as_json, confirm=confirm, listing=listing)
    if into is not None:
        command.extract(request, into)
    elif destroy:
        command.destroy()
    elif plan:
        command.show_plan(request, resume=resume)
    else:
        command.execute(request, resume=resume)
