"""``drkit points``: list, show, files, diff, accept, drop."""

from __future__ import annotations

import stat
from dataclasses import asdict, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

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
from drkit.common.text_format import printable

if TYPE_CHECKING:
    from drkit.steps.source_kind import PointDifference
    from drkit.vault.points.catalog import Catalog
    from drkit.vault.points.descriptor import Descriptor, Verification
    from drkit.vault.points.point import Point, SourceCopies
    from drkit.vault.site import Site


_EXIT_CODES = (10, 11, 12, 15)


_END_OF_YEAR_9999 = 253_402_300_799


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    group = typer.Typer(rich_markup_mode=None, epilog=exit_codes_help(*_EXIT_CODES))
    group.callback(invoke_without_command=True)(points)
    group.command("list", epilog=exit_codes_help(*_EXIT_CODES))(list_points)
    group.command("show", epilog=exit_codes_help(*_EXIT_CODES, 13))(show)
    group.command("files", epilog=exit_codes_help(*_EXIT_CODES, 13))(list_files)
    group.command("diff", epilog=exit_codes_help(*_EXIT_CODES, 13))(diff)
    group.command("accept", epilog=exit_codes_help(*_EXIT_CODES))(accept)
    group.command("drop", epilog=exit_codes_help(*_EXIT_CODES, 13, 16))(drop)
    app.add_typer(group, name="points")


@handle_errors
def points(context: typer.Context, config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """List, inspect and compare recovery points.

    Without a subcommand, list them.
    """
    if context.invoked_subcommand is None:
        _show_catalog(config_file, as_json=as_json)
    else:  # options before the subcommand apply to it
        context.default_map = {context.invoked_subcommand: {"config_file": config_file, "as_json": as_json}}


@handle_errors
def list_points(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """List the recovery points, newest first."""
    _show_catalog(config_file, as_json=as_json)


def _show_catalog(config_file: Path | None, *, as_json: bool) -> None:
    from drkit.common.errors import WrongKey
    from drkit.sources.postgres.wal.wal_maintenance import read_continuous_status
    from drkit.vault.site import open_site

    site = open_site(config_file)
    catalog = site.read_catalog()
    for problem in catalog.problems:
        reporter().warn(problem.message + (f" ({problem.hint})" if problem.hint else ""))
    continuous = read_continuous_status(site, reporter())
    if as_json:
        problems = [problem.message for problem in catalog.problems]
        periods = {"continuous": [vars(status) for status in continuous]} if continuous else {}
        show_json({"points": [point_as_json(point) for point in catalog.points], "problems": problems, **periods})
    elif catalog.points:
        _print_list(catalog)
    elif catalog.problems:
        print_line(f"no trusted recovery point; {len(catalog.problems)} untrusted or unreadable")
    else:
        print_line("no recovery point yet; create one: drkit backup")
    for status in () if as_json else continuous:
        covered = " and ".join(f"from {first} to {last}" for first, last in status.periods)
        lines = (covered and f"recoverable to any second {covered}", status.problem)
        print_line(printable(f"{status.source}: {'; '.join(filter(None, lines))}"))
    if not catalog.points and any(isinstance(problem, WrongKey) for problem in catalog.problems):
        raise typer.Exit(WrongKey.exit_code)


def point_as_json(point: Point) -> dict[str, Any]:
    """Return a point's entry in the output of ``points --json``."""
    verified = point.verified
    return {
        "id": point.id,
        "cluster": point.summary.cluster,
        "created": point.summary.created,
        "complete": point.complete,
        "verified": {"at": verified.at, "level": verified.level} if verified else None,
        "vaults": list(point.vaults),
        "missing": list(point.missing_sources),
        "removed": list(point.pruned_sources),
        "incomplete_in": list(point.incomplete_in),
        "shrinkage": [asdict(loss) for loss in point.shrinkage],
        "sources": [
            {key: value for key, value in asdict(source).items() if key != "details"}
            for source in point.summary.sources
        ],
    }


def _print_list(catalog: Catalog) -> None:
    from drkit.common.text_format import format_size

    rows = []
    for point in catalog.points:
        unverified = "partial" if point.verification_times() else "no"
        verified = _describe_verification(point.verified) if point.verified else unverified
        intact = point.complete_sources
        count = f"{len(intact)} of {len(point.sources)}"
        total_size = format_size(sum(source.size for source in intact))
        condition = f"{describe_state(point)}, SHRANK" if point.shrinkage else describe_state(point)
        rows.append([point.id, condition, count, total_size, verified])
    print_table(["POINT (UTC)", "STATE", "SOURCES", "SIZE", "VERIFIED"], rows)


def _describe_verification(verification: Verification) -> str:
    from drkit.vault.points.descriptor import RESTORED

    return f"{verification.at[:10]} ({'test restore' if verification.level == RESTORED else verification.level})"


def describe_state(point: Point) -> str:
    """Describe whether a point is complete, naming any vault whose copy is not."""
    if not point.complete:
        return "partly pruned" if point.partly_pruned else "INCOMPLETE"
    notes = [f"incomplete in vault {name}" for name in point.incomplete_in]
    return ", ".join(["complete", *notes])


@handle_errors
def show(
    point: Annotated[str, typer.Argument(help="The point's id, the start of it, or latest.")] = "latest",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show one recovery point's descriptor."""
    from drkit.vault.points.catalog import open_descriptor
    from drkit.vault.site import open_site

    site = open_site(config_file)
    recovery_point = site.read_catalog().find(point)
    descriptor = open_descriptor(recovery_point, site.vaults, site.verifier)
    if as_json:
        show_json(
            {
                **descriptor.as_json(),
                "complete": recovery_point.complete,
                "missing": list(recovery_point.missing_sources),
                "removed": list(recovery_point.pruned_sources),
                "incomplete_in": list(recovery_point.incomplete_in),
                "verified": point_as_json(recovery_point)["verified"],
            }
        )
    else:
        _print_descriptor(recovery_point, descriptor)


def _print_descriptor(point: Point, descriptor: Descriptor) -> None:
    from drkit.common.text_format import format_size

    print_line(f"{descriptor.id} of {printable(descriptor.cluster)}, {descriptor.created} to {descriptor.finished}")
    print_line(describe_state(point))
    for warning in descriptor.warnings:
        print_line(f"warning: {printable(warning)}")
    for loss in descriptor.shrinkage:
        print_line(printable(f"{loss.source} shrank since {loss.last_good} in vault {loss.vault}: {loss.description}"))
    for source in descriptor.sources:
        note = " (archive MISSING or changed)" if (source.name, source.vault) in point.missing_archives else ""
        note = " (removed by retention)" if note and source.vault in point.pruned_vaults else note
        print_line(f"\n{printable(descriptor.label(source))}: {source.status}{note}")
        if not source.ok:
            print_line(f"  {printable(source.error)}")
        if not source.stored:
            continue
        print_line(f"  {format_size(source.size)}, SHA-256 {source.sha256}")
        print_line(
            f"  vault {source.vault}, archive {source.archive}" + (f", file {source.path}" if source.path else "")
        )
        version = source.details.get("versions", {}).get("postgresql")
        if version:
            print_line(f"  PostgreSQL {version}")
        for name, fingerprint in source.details.get("fingerprint", {}).get("tables", {}).items():
            print_line(f"  {fingerprint['rows']:>12}  {printable(name)}")


@handle_errors
def diff(
    old: Annotated[str, typer.Argument(help="The earlier point. Default: the second newest.")] = "",
    new: Annotated[str, typer.Argument(help="The later point.")] = "latest",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show what changed between two recovery points.

    Compares objects and their fields, tables and row counts, versions and servers.
    """
    from drkit.backup.diff_points import diff_archives, diff_descriptors
    from drkit.common.errors import NoSuchPoint
    from drkit.vault.points.catalog import open_descriptor
    from drkit.vault.site import open_site

    site = open_site(config_file)
    catalog = site.read_catalog()
    later = catalog.find(new)
    if old:
        earlier = catalog.find(old)
    else:
        older = catalog.points[catalog.points.index(later) + 1 :]
        if not older:
            raise NoSuchPoint(f"there is no recovery point before {later.id}", "create another: drkit backup")
        earlier = older[0]
    descriptors = [(point, open_descriptor(point, site.vaults, site.verifier)) for point in (earlier, later)]
    best = [point.with_best_copies(descriptor) for point, descriptor in descriptors]
    copies = [replace(descriptor, sources=tuple(point.usable(descriptor.sources))) for point, descriptor in descriptors]
    with reporter() as progress:
        changes = (
            *diff_descriptors(best[0], best[1]),
            *diff_archives(copies[0], copies[1], site.vaults, progress.warn),
        )
    if as_json:
        show_json({"old": earlier.id, "new": later.id, "changes": changes})
        return
    print_line(f"{earlier.id} → {later.id}")
    if not changes:
        print_line("no difference")
        return
    rows = [
        [printable(change.source), printable(change.item), change.change, printable(_format_values(change))]
        for change in changes
    ]
    print_table(["SOURCE", "ITEM", "CHANGE", ""], rows)


def _format_values(change: PointDifference) -> str:
    if change.before is None and change.after is None:
        return ""
    return {"added": f"{change.after}", "removed": f"{change.before}"}.get(
        change.change, f"{change.before} → {change.after}"
    )


@handle_errors
def accept(
    point: Annotated[
        str,
        typer.Argument(help="The point that reported the loss: its id, or the start of it."),
    ] = "",
    accept_all: Annotated[bool, typer.Option("--all", help="Accept the losses that all points have reported.")] = False,
    confirm: ConfirmOption = "",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Accept that data shrank.

    Retention may then remove the last recovery point that still has the data.
    """
    from drkit.common.clock import SystemClock
    from drkit.common.errors import UsageError
    from drkit.vault.points import accepted_losses, retention, signing
    from drkit.vault.site import open_site

    if bool(point) == accept_all:
        raise UsageError("expected either a recovery point or --all", "see which points report a loss: drkit status")
    site = open_site(config_file)
    catalog = site.read_catalog()
    for problem in catalog.problems:
        reporter().warn(problem.message)
    selected = catalog.points if accept_all else [catalog.find(point)]
    messages = [notice.message for notice in retention.shrinkage_notices(retention.unaccepted_losses(selected))]
    if messages:
        consequence = f"this lets retention delete the only copy of lost data: {'; '.join(messages)}"
        require_cluster_name(site.config.cluster.name, confirmation=confirm, consequence=consequence)
        accepted_losses.accept_shrinkage(
            selected, site.vaults, signing.load_or_create_signer(site.config, may_create=False), SystemClock().now()
        )
    if as_json:
        show_json({"accepted": [candidate.id for candidate in selected if candidate.shrinkage]})
    else:
        print_line("\n".join(f"accepted: {message}" for message in messages) or "nothing to accept; see: drkit status")


@handle_errors
def drop(
    point: Annotated[str, typer.Argument(help="The point's id, or the start of it.")],
    confirm: ConfirmOption = "",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Delete one recovery point from all vaults.

    Use it for a point that a wrong clock dated in the future. The only complete or verified backup of a source is never
    deleted. Other machines that know the point report it as missing until you run drkit prune --accept-missing there.
    """
    from drkit.backup.prune import PruneRun
    from drkit.common.clock import SystemClock
    from drkit.steps.restore_journal import points_in_use
    from drkit.vault.site import open_site

    site = open_site(config_file, pruning=True)
    point_id = site.read_catalog().find(point).id
    consequence = f"this deletes recovery point {point_id} for good"
    require_cluster_name(site.config.cluster.name, confirmation=confirm, consequence=consequence)
    with reporter() as progress:
        PruneRun(site.config, site.vaults, site.verifier, SystemClock(), progress, points_in_use=points_in_use).drop(
            point_id
        )
    if as_json:
        show_json({"dropped": point_id})
    else:
        print_line(f"recovery point {point_id}: deleted")


@handle_errors
def list_files(
    point: Annotated[
        str,
        typer.Argument(help="The point's id, or latest for the volume's newest backup."),
    ],
    source: Annotated[str, typer.Argument(help="The volume, as volumes/NAMESPACE/CLAIM.")],
    path: Annotated[str, typer.Option("--path", help="List only this file or directory.")] = ".",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """List the files in the backup of a volume."""
    from drkit.common.clock import format_timestamp
    from drkit.sources.volumes.volume_archive import printable_name
    from drkit.sources.volumes.volume_files import is_within, list_volume_files, parse_volume_paths
    from drkit.vault.site import open_site

    paths, site = parse_volume_paths([path]), open_site(config_file)
    point_id, copies = _find_volume(site, point, source)
    files_by_name = copies.with_fallback(
        lambda: list_volume_files(site.vaults[copies[source].vault], copies[source], paths), reporter().warn
    )
    entries = [
        {
            "mode": stat.filemode(file.mode),
            "size": file.size,
            "modified": format_timestamp(datetime.fromtimestamp(min(max(file.modified, 0), _END_OF_YEAR_9999), UTC)),
            "path": printable_name(name),
        }
        for name, file in files_by_name.items()
        if name != "." and is_within(name, paths)
    ]
    if as_json:
        show_json({"point": point_id, "source": source, "files": entries})
    else:
        print_table(["MODE", "BYTES", "MODIFIED", "PATH"], [[*map(str, entry.values())] for entry in entries])


def _find_volume(site: Site, point: str, source: str) -> tuple[str, SourceCopies]:
    from drkit.common.clock import SystemClock
    from drkit.common.errors import UsageError
    from drkit.restore.plan.planner import RestorePlanner, select_sources
    from drkit.restore.request import RestoreRequest
    from drkit.vault.points.selection import require_configured_vaults

    catalog = site.read_catalog()
    selected = select_sources(RestoreRequest(point=point), catalog, (source,)).chosen
    names = [item.source.name for item in selected if item.source.kind == "volumes"]
    if names != [source]:
        raise UsageError(f"{source}: expected one volume, such as {next(iter(names), 'volumes/NAMESPACE/CLAIM')}")
    require_configured_vaults(selected, site.vaults)
    planner = RestorePlanner(site.config, site.vaults, site.verifier, catalog, SystemClock().now())
    return selected[0].point.id, planner.load_details(selected)
