"""``drkit restore``."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drkit.cli.common import ConfigOption, JsonOption, exits, handled, set_up
from drkit.cli.confirm import ConfirmOption


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("restore", epilog=exits(10, 11, 12, 13, 14, 15, 16))(restore)


@handled
def restore(
    to: Annotated[str, typer.Option("--to", help="The target, as drkit.yaml names it under clusters.")] = "",
    into: Annotated[Path | None, typer.Option("--into", help="Write the archives into this directory instead.")] = None,
    point: Annotated[
        str, typer.Option("--point", help="One point's id; or latest: the newest of each source.")
    ] = "latest",
    at: Annotated[
        str, typer.Option("--at", help="The newest of each source at or before this time (ISO 8601, UTC).")
    ] = "",
    mode: Annotated[
        str,
        typer.Option("--mode", help="Of a cluster: etcd (the same identity) or manifests (a fresh one)."),
    ] = "",
    only: Annotated[
        list[str] | None,
        typer.Option("--only", help="KIND or KIND/NAME, or manifests/NAMESPACE/KIND/NAME; may be repeated."),
    ] = None,
    namespace: Annotated[
        list[str] | None,
        typer.Option("--namespace", help="Give a namespace another name: OLD=NEW; may be repeated."),
    ] = None,
    from_vault: Annotated[
        str,
        typer.Option(metavar="NAME", help="Use only this vault's copy of the sources that are backed up to it."),
    ] = "",
    expect_point: Annotated[
        list[str] | None,
        typer.Option(metavar="ID", help="Stop unless the vaults have this point: detects a rollback; may be repeated."),
    ] = None,
    plan: Annotated[bool, typer.Option("--plan", help="Show the steps, and do nothing.")] = False,
    resume: Annotated[bool, typer.Option("--resume", help="Go on with the last restore to this target.")] = False,
    replace: Annotated[
        bool,
        typer.Option(
            "--replace", help="New servers take over the names of the old ones, which are switched off first."
        ),
    ] = False,
    old_is_dead: Annotated[
        bool,
        typer.Option(
            "--old-is-dead", help="Skip checking and fencing the old cluster. Use only if it is gone for good."
        ),
    ] = False,
    switch_off: Annotated[
        bool, typer.Option("--switch-off", help="Switch off what is left of the old cluster when all data is back.")
    ] = False,
    accept_incomplete: Annotated[
        bool, typer.Option("--accept-incomplete", help="Do without what an incomplete point or a registry lacks.")
    ] = False,
    accept_data_loss: Annotated[
        bool, typer.Option("--accept-data-loss", help="Start workloads whose volumes no source has, empty.")
    ] = False,
    destroy: Annotated[
        bool,
        typer.Option("--destroy", help="Delete what the last restore to this target created, unless in production."),
    ] = False,
    rehearsal: Annotated[
        str,
        typer.Option(
            metavar="TIME", help="Rehearse beside the living cluster: quarantined, and over after so long, as in 24h."
        ),
    ] = "",
    reap: Annotated[
        bool, typer.Option("--reap", help="Remove what rehearsals made and whose time is over, and nothing else.")
    ] = False,
    confirm: ConfirmOption = "",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Bring back what was backed up, and prove that it is the same."""
    from drkit.cli.restore_options import contradictions, lifetime, moment, renamed
    from drkit.cli.restore_reap import remove_outlived
    from drkit.cli.restore_work import Restoring
    from drkit.config.load import find, load
    from drkit.errors import UsageError
    from drkit.restore.planning import Asked

    chosen = bool(at or only or point != "latest" or mode or namespace or replace or rehearsal)
    of_clusters = bool(mode or namespace or replace or old_is_dead or switch_off or accept_data_loss or rehearsal)
    more = bool(plan or resume or old_is_dead or switch_off or accept_data_loss or accept_incomplete)
    more = more or bool(from_vault or expect_point)
    if reap:
        if chosen or into or more or destroy:
            raise UsageError("--reap removes what has outlived its time; give at most --to with it")
        remove_outlived(load(find(config_file)), to, as_json=as_json)
        return
    if bool(to) == bool(into):
        raise UsageError("say where to: either --to TARGET or --into DIR")
    contradictions(
        {
            "--point and --at exclude each other": point != "latest" and bool(at),
            "--resume takes up the plan of the restore that was interrupted; give no other choice with it": resume
            and (chosen or bool(into)),
            "--into only writes archives out: what is for clusters makes no sense with it": bool(into) and of_clusters,
            "--destroy removes what the last restore to a target made; give only --to with it": destroy
            and (chosen or bool(into) or more),
            "--old-is-dead: nothing is switched off then; leave out --switch-off": old_is_dead and switch_off,
            f"--mode {mode}: expected etcd or manifests": mode not in {"", "etcd", "manifests"},
        }
    )
    asked = Asked(
        point,
        moment(at),
        tuple(only or ()),
        accept_incomplete,
        mode,
        renamed(namespace or []),
        replace,
        old_is_dead,
        switch_off,
        lifetime(rehearsal),
        from_vault=from_vault,
        expect_points=tuple(expect_point or ()),
    )
    work = Restoring(set_up(config_file), to, as_json=as_json, confirm=confirm)
    if into is not None:
        work.write_out(asked, into)
    elif destroy:
        work.destroy()
    elif plan:
        work.show(asked, resume=resume)
    else:
        work.execute(asked, resume=resume, accept_data_loss=accept_data_loss)
