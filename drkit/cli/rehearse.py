"""``drkit rehearse``, which runs a rehearsal, and ``drkit rehearse``, which manages those that were kept.

A *rehearsal* is a rebuild on other machines that gets no traffic. It uses the code of ``drkit restore``: a
request with ``expires`` is a rehearsal. After that time, ``drkit rehearse stop --expired`` removes it.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import (
    ConfigOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    is_verbose,
    print_line,
    print_lines,
    print_table,
    reporter,
    show_json,
    write_report,
)
from drkit.cli.download_prompt import offers_downloads
from drkit.cli.restore_options import (
    AllowDataLossOption,
    ExpectPointOption,
    FromVaultOption,
    ModeOption,
    PlanOption,
    PointOption,
    TargetOption,
    parse_mode,
    parse_point_or_time,
)
from drkit.common.clock import SystemClock, format_timestamp
from drkit.common.errors import UsageError
from drkit.common.text_format import printable

if TYPE_CHECKING:
    from drkit.restore.rehearsal.run import RehearsalRequest
    from drkit.steps.request import RestoreRequest
    from drkit.vault.site import Site

_UPGRADE_OPTIONS = frozenset(
    {"--k3s", "--apply", "--timeout", "--to", "--point", "--keep", "--for", "--config", "--json"}
)
_MIN_LIFETIME_SECONDS = 60.0

LifetimeOption = Annotated[str, typer.Option("--for", metavar="TIME", help="The rehearsal expires after this time.")]


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    group = typer.Typer(rich_markup_mode=None, epilog=exit_codes_help(3, 10, 11, 12, 13, 14, 15, 16, 20, 21, 22))
    group.callback(invoke_without_command=True)(rehearse)

    group.command("list", epilog=exit_codes_help())(list_active)
    group.command("stop", epilog=exit_codes_help(14, 16))(stop)
    group.command("report", epilog=exit_codes_help(16))(last_report)
    group.command("run-due", hidden=True, epilog=exit_codes_help(13, 14, 16))(run_due)

    app.add_typer(group, name="rehearse")


@handle_errors
@offers_downloads
def rehearse(
    context: typer.Context,
    to: TargetOption = "",
    keep: Annotated[bool, typer.Option("--keep", help="Keep the rehearsal until it expires.")] = False,
    lifetime: LifetimeOption = "4h",
    k3s: Annotated[str, typer.Option("--k3s", metavar="VERSION", help="Upgrade to this k3s, or to a binary.")] = "",
    file: Annotated[Path | None, typer.Option("--apply", metavar="FILE", help="Apply these objects.")] = None,
    timeout: Annotated[str, typer.Option(metavar="TIME", help="Override rehearsal.timeout.")] = "",
    drills: Annotated[bool, typer.Option("--drills", help="Take its nodes down, and measure the failover.")] = False,
    failover: Annotated[
        str, typer.Option("--failover", metavar="TIME", help="Drill, harden it for this goal, and drill again.")
    ] = "",
    point: PointOption = "latest",
    from_vault: FromVaultOption = "",
    expect_point: ExpectPointOption = None,
    allow_data_loss: AllowDataLossOption = False,
    mode: ModeOption = "",
    plan: PlanOption = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Prove that the cluster comes back, or try an upgrade.

    Rebuilds the cluster on new, isolated machines, judges each application, removes the machines, and writes a report.
    Production is not touched. The provider bills the machines.

    With --k3s or --apply: upgrades the rebuilt cluster under probes, and compares it before and after.
    """
    if context.invoked_subcommand:
        return

    from drkit.restore.rehearsal.run import RehearsalRequest
    from drkit.steps.request import RestoreRequest
    from drkit.vault.site import open_site

    is_upgrade = bool(k3s or file)
    if is_upgrade:
        _require_only_upgrade_options(context)

    given_seconds = _parse_seconds("--timeout", timeout) if timeout else None
    goal = _parse_seconds("--failover", failover) if failover else None
    point, moment = parse_point_or_time(point, at="")
    restore = RestoreRequest(
        expires=_parse_expiry(lifetime),
        temporary=not keep,
        point=point,
        at=moment,
        from_vault=from_vault,
        expect_points=tuple(expect_point or ()),
        allow_data_loss=allow_data_loss,
        mode=parse_mode(mode),
    )

    site = open_site(config_file, uses_records=True)
    restore = restore.replace(target=to or _default_target(site))
    seconds = given_seconds or site.config.rehearsal.timeout

    if is_upgrade:
        _rehearse_upgrade(site, restore, k3s=k3s, file=file, seconds=seconds, as_json=as_json)
    elif plan:
        _show_plan(site, restore, as_json=as_json)
    else:
        request = RehearsalRequest(restore=restore, seconds=seconds, drills=drills or bool(failover), failover=goal)
        _rehearse_rebuild(site, request, as_json=as_json)


def _default_target(site: Site) -> str:
    target = site.config.rehearsal_target
    if target is None:
        raise UsageError(
            "no target has a provider that creates machines",
            "add one with `HCLOUD_TOKEN=… drkit init`, or use your own machines: drkit rehearse --keep --to TARGET",
        )

    return target


def _require_only_upgrade_options(context: typer.Context) -> None:
    """Refuse options that an upgrade would ignore. Ignoring ``--plan``, for example, would order machines."""
    for option in context.command.params:
        source = context.get_parameter_source(option.name or "")
        was_given = source is not None and source.name == "COMMANDLINE"
        if was_given and _UPGRADE_OPTIONS.isdisjoint(option.opts):
            raise UsageError(f"{option.opts[0]} cannot be combined with --k3s or --apply")


def _show_plan(site: Site, request: RestoreRequest, *, as_json: bool) -> None:
    from drkit.cli.restore_output import preview_restore, show_plan

    show_plan(preview_restore(site, request, resume=False), as_json=as_json)


def _rehearse_rebuild(site: Site, request: RehearsalRequest, *, as_json: bool) -> None:
    from drkit.cli.rehearse_output import format_rehearsal
    from drkit.restore.rehearsal import run
    from drkit.service.in_cluster.remote_history import share_rehearsal

    with reporter() as progress:
        record = run.rehearse(site, request, progress)
        share_rehearsal(site.config, progress)

    if as_json:
        show_json(record)
    else:
        print_lines(format_rehearsal(record))

    raise typer.Exit(record.exit_code)


def _rehearse_upgrade(
    site: Site, restore: RestoreRequest, *, k3s: str, file: Path | None, seconds: float, as_json: bool
) -> None:
    from drkit.cli.rehearse_output import format_upgrade
    from drkit.restore.rehearsal.upgrade.k3s_release import parse_release
    from drkit.restore.rehearsal.upgrade.manifest_file import read_manifests
    from drkit.restore.rehearsal.upgrade.run import UpgradeRequest, rehearse_upgrade

    changes = []
    if k3s:
        changes.append(f"k3s {Path(k3s).name}")
    if file:
        changes.append(file.name)

    request = UpgradeRequest(
        restore=restore,
        title=" and ".join(changes),
        k3s=parse_release(k3s) if k3s else None,
        objects=read_manifests(file) if file else (),
        seconds=seconds,
    )
    with reporter() as progress:
        report = rehearse_upgrade(site, request, progress)

    if as_json:
        show_json(report)
    else:
        print_lines(format_upgrade(report, verbose=is_verbose()))

    raise typer.Exit(report.exit_code)


@handle_errors
def run_due(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Rehearse if that is due. This is the job rehearsal."""
    from drkit.restore.rehearsal.scheduled import rehearse_if_due
    from drkit.vault.site import open_site

    with reporter() as progress:
        result = rehearse_if_due(open_site(config_file, uses_records=True), progress)

    if as_json:
        show_json(result)
    else:
        print_line(printable(result.summary))

    raise typer.Exit(result.exit_code)


@handle_errors
def last_report(
    output: Annotated[Path, typer.Option("--output", metavar="FILE", help="Where to write the HTML page.")],
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Write the report of the last rehearsal.

    This is the rehearsal that drkit status shows, also if the Helm chart has run it.
    """
    from drkit.restore.rehearsal.report import render_report
    from drkit.service.status.run import read_last_rehearsal
    from drkit.vault.site import open_site

    record = read_last_rehearsal(open_site(config_file, uses_records=True), reporter())
    write_report(output, render_report(record))

    if as_json:
        show_json(record)
    else:
        print_line(printable(record.summary))


@handle_errors
def list_active(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """List the rehearsals that were started on this machine."""
    from drkit.common.config_location import find_config
    from drkit.config.loader import load_config
    from drkit.restore.rehearsal.removal import list_rehearsals

    config = load_config(find_config(config_file))
    result = list_rehearsals(config)

    if as_json:
        show_json(result)
    elif result.rehearsals:
        rows = []
        for rehearsal in result.rehearsals:
            state = "restored" if rehearsal.finished else "unfinished"
            rows.append([rehearsal.restore, rehearsal.target, state, format_timestamp(rehearsal.expires)])
        print_table(["REHEARSAL", "TARGET", "STATE", "EXPIRES"], rows)
    else:
        print_line("no rehearsals")


@handle_errors
def stop(
    to: TargetOption = "",
    expired: Annotated[
        bool, typer.Option("--expired", help="Remove only the expired ones, and those of a killed process.")
    ] = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Delete the machines of rehearsals."""
    from drkit.common.config_location import find_config
    from drkit.config.loader import load_config
    from drkit.restore.rehearsal.removal import stop_expired_rehearsals, stop_rehearsals
    from drkit.vault.site import open_site

    if not (to or expired):
        raise UsageError("expected --to TARGET or --expired", "list the rehearsals: drkit rehearse list")

    with reporter() as progress:
        if expired:
            config = load_config(find_config(config_file))
            result = stop_expired_rehearsals(config, to, SystemClock().now(), progress)
        else:
            result = stop_rehearsals(open_site(config_file), to, progress)

    if as_json:
        show_json(result)
    elif any(result.reaped.values()):
        for target, resources in result.reaped.items():
            print_lines(f"{target}: {resource.kind} {resource.name}: {resource.outcome}" for resource in resources)
    elif not result.failed:
        print_line("no expired rehearsals" if expired else "nothing to remove")

    raise typer.Exit(result.exit_code)


def _parse_seconds(option: str, text: str) -> float:
    from drkit.config.time_formats import parse_duration

    try:
        return parse_duration(text)
    except ValueError as error:
        raise UsageError(f"{option} {text}: {error}") from error


def _parse_expiry(text: str) -> datetime:
    """Return when a rehearsal with a lifetime such as ``4h`` expires, in whole seconds."""
    seconds = _parse_seconds("--for", text)
    if seconds < _MIN_LIFETIME_SECONDS:
        raise UsageError(f"--for {text}: expected at least one minute")

    now = SystemClock().now().replace(microsecond=0)
    return now + timedelta(seconds=round(seconds))
