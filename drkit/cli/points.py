"""``drkit backups`` with its subcommands.

A *recovery point* is all that one ``drkit backup`` has stored, and a *source* is one thing in it, such as a database.
``drop`` deletes a point. The other commands only read.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli import copy, psql, vault
from drkit.cli.common import (
    ConfigOption,
    ConfirmOption,
    JsonOption,
    confirm_by_name,
    exit_codes_help,
    handle_errors,
    is_verbose,
    print_line,
    print_table,
    reporter,
    show_json,
    shown_name,
)
from drkit.cli.restore_options import FromVaultOption
from drkit.common.clock import SystemClock, format_timestamp
from drkit.common.errors import NoSuchPoint, SourceFailed, UsageError, WrongKey
from drkit.common.text_format import format_size, printable, printable_message

if TYPE_CHECKING:
    from drkit.backup.browse.find_items import FoundItem
    from drkit.backup.browse.inspect_points import ListedPoint, PointList, ShownPoint
    from drkit.sources.interfaces.continuous_archive import ContinuousStatus
    from drkit.sources.interfaces.source_kind import PointDifference
    from drkit.vault.points.descriptor import SourceEntry
    from drkit.vault.site import Site


_EXIT_CODES = (10, 11, 12, 15)


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    group = typer.Typer(rich_markup_mode=None, epilog=exit_codes_help(*_EXIT_CODES))
    group.callback(invoke_without_command=True)(points)

    group.command("list", epilog=exit_codes_help(*_EXIT_CODES))(list_points)
    group.command("show", epilog=exit_codes_help(*_EXIT_CODES, 13))(show)
    group.command("diff", epilog=exit_codes_help(*_EXIT_CODES, 13))(diff)
    group.command("find", epilog=exit_codes_help(*_EXIT_CODES))(find)
    group.command("drop", epilog=exit_codes_help(*_EXIT_CODES, 13, 16))(drop)
    psql.add_to(group)
    copy.add_to(group)
    vault.add_to(group)

    app.add_typer(group, name="backups")


@handle_errors
def points(context: typer.Context, config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """List the backups, look inside them, and manage their vaults.

    Without a subcommand, list them.
    """
    if context.invoked_subcommand is None:
        _show_catalog(config_file, as_json=as_json)


@handle_errors
def list_points(
    from_vault: FromVaultOption = "", config_file: ConfigOption = None, as_json: JsonOption = False
) -> None:
    """List the backups, newest first."""
    _show_catalog(config_file, from_vault, as_json=as_json)


def _show_catalog(config_file: Path | None, from_vault: str = "", *, as_json: bool) -> None:

    site = _open_for_reading(config_file)
    with site.reading_ahead(from_vault):
        from drkit.backup.browse import inspect_points

    listing = inspect_points.list_points(site, reporter(), from_vault)
    if as_json:
        show_json(listing)
    else:
        _print_list(listing)

    if listing.wrong_key and not listing.points:
        raise typer.Exit(WrongKey.exit_code)


def _print_list(listing: PointList) -> None:
    if listing.points:
        rows = [_format_row(point) for point in listing.points]
        print_table(["BACKUP (UTC)", "STATE", "PARTS", "SIZE", "VERIFIED", "YOUR DATA"], rows)
    elif listing.problems:
        print_line(f"no trusted backup; {len(listing.problems)} untrusted or unreadable")
    else:
        print_line("no backup yet; create one: drkit backup")

    for point in listing.points:
        if point.manual:
            print_line(f"{point.id}: {_describe_manual(point)}")

    for status in listing.continuous:
        print_line(printable_message(f"{status.source}: {_describe_continuous_archive(status)}"))


def _format_row(point: ListedPoint) -> list[str]:
    state = point.state
    if point.shrinkage:
        state += ", SHRANK"

    # A source has an entry for each of its vaults, but counts only once.
    source_names = {source.name for source in point.sources}
    intact = f"{point.intact} of {len(source_names)}"

    return [point.id, state, intact, format_size(point.size), _describe_verification(point), _describe_kinds(point)]


def _describe_manual(point: ListedPoint | ShownPoint) -> str:
    text = "made by hand"
    if point.expires is not None:
        text += f", kept at least until {format_timestamp(point.expires)}"
    if point.note:
        text += f": {printable(point.note)}"

    return text


def _describe_verification(point: ListedPoint) -> str:
    from drkit.vault.points.descriptor import RESTORED

    verified = point.verified
    if verified is None:
        return "partial" if point.partly_verified else "no"
    if not point.complete:
        return "partial"

    level = "deep" if verified.level == RESTORED else verified.level
    return f"{verified.at:%Y-%m-%d} ({level})"


def _describe_kinds(point: ListedPoint) -> str:
    """Return the kinds of the user's data, such as ``database (2), volumes``. Without any, name the other sources."""
    from drkit.sources.kinds import content_of

    stored = {source.name: source.kind for source in point.sources if source.stored}
    counts = Counter(kind for name, kind in stored.items() if is_verbose() or content_of(name))
    if not counts:
        return ", ".join(map(shown_name, stored))

    return ", ".join(f"{kind} ({count})" if count > 1 else kind for kind, count in counts.items())


def _describe_continuous_archive(status: ContinuousStatus) -> str:
    parts = []
    if status.periods:
        periods = [f"from {format_timestamp(first)} to {format_timestamp(last)}" for first, last in status.periods]
        parts.append(f"recoverable to any second {' and '.join(periods)}")
    if status.problem:
        parts.append(status.problem)

    return "; ".join(parts)


@handle_errors
def show(
    point: Annotated[
        str, typer.Argument(metavar="BACKUP", help="The backup's id, the start of it, a time, or latest.")
    ] = "latest",
    object_name: Annotated[
        str, typer.Option("--object", metavar="NAME", help="Print this object: manifests/NAMESPACE/KIND/NAME.")
    ] = "",
    volume: Annotated[
        str, typer.Option("--files", metavar="VOLUME", help="List the files of volumes/NAMESPACE/CLAIM[:PATH].")
    ] = "",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show a backup, or an object or files in it.

    With --object or --files, latest means the newest backup of that source. The values of a Secret are masked.
    """
    from drkit.backup.browse.inspect_points import show_point

    if object_name and volume:
        raise UsageError("expected either --object or --files")

    site = _open_for_reading(config_file)
    if object_name:
        _show_object(site, point, object_name, as_json=as_json)
    elif volume:
        _show_files(site, point, volume, as_json=as_json)
    elif as_json:
        show_json(show_point(site, point))
    else:
        _print_point(show_point(site, point))


def _show_object(site: Site, point: str, name: str, *, as_json: bool) -> None:
    from drkit.backup.browse.read_backup import format_item

    item = format_item(site, point, name, reporter())
    if as_json:
        show_json(item)
    else:
        print(item.text, end="")


def _show_files(site: Site, point: str, volume: str, *, as_json: bool) -> None:
    from drkit.backup.browse.read_backup import list_files

    listing = list_files(site, point, volume, reporter())
    if as_json:
        show_json(listing)
    else:
        rows = [[file.mode, str(file.size), format_timestamp(file.modified), file.path] for file in listing.files]
        print_table(["MODE", "BYTES", "MODIFIED", "PATH"], rows)


def _print_point(point: ShownPoint) -> None:
    period = f"{format_timestamp(point.created)} to {format_timestamp(point.finished)}"
    print_line(f"{point.id} of {printable(point.cluster)}, {period}")
    print_line(point.state)
    if point.manual:
        print_line(_describe_manual(point))

    for warning in point.warnings:
        print_line(f"warning: {printable_message(warning)}")
    for loss in point.shrinkage:
        print_line(printable(f"{loss.source} shrank since {loss.last_good} in vault {loss.vault}: {loss.description}"))

    for source in point.sources:
        _print_source(point, source)


def _print_source(point: ShownPoint, source: SourceEntry) -> None:
    from drkit.sources.kinds import kind_of

    label = point.label(source)
    heading = f"{printable(label)}: {source.status}"
    if label in point.missing_archives:
        heading += f" ({point.missing_archives[label]})"
    print_line(f"\n{heading}")

    if not source.ok:
        print_line(f"  {printable_message(source.error)}")
    if not source.stored:
        return

    location = f"vault {source.vault}, archive {source.archive}"
    if source.path:
        location += f", file {source.path}"

    print_line(f"  {format_size(source.size)}, SHA-256 {source.sha256}")
    print_line(f"  {location}")
    for line in kind_of(source).describe(source):
        print_line(f"  {printable(line)}")


@handle_errors
def diff(
    old: Annotated[str, typer.Argument(help="The earlier backup. Default: the previous one of each part.")] = "",
    new: Annotated[str, typer.Argument(help="The later backup.")] = "latest",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show what changed between two backups.

    Compares objects and their fields, tables and row counts, files, versions and machines.
    """
    from drkit.backup.browse.diff_points import diff_points

    with reporter() as progress:
        result = diff_points(_open_for_reading(config_file), old, new, progress)

    if as_json:
        show_json(result)
        return

    for pair in result.compared:
        print_line(f"{pair.old} → {pair.new}")

    for part in result.not_compared:
        print_line(f"not compared: {printable_message(part)}")

    if not result.changes:
        print_line(result.no_change)
        return

    rows = [
        [shown_name(change.source), printable(change.item), change.change, printable(_format_values(change))]
        for change in result.changes
    ]
    print_table(["WHAT", "ITEM", "CHANGE", ""], rows)


def _format_values(change: PointDifference) -> str:
    if change.before is None and change.after is None:
        return ""

    if change.change == "added":
        return f"{change.after}"
    if change.change == "removed":
        return f"{change.before}"
    return f"{change.before} → {change.after}"


@handle_errors
def drop(
    point: Annotated[str, typer.Argument(metavar="BACKUP", help="The backup's id, or the start of it.")],
    confirm: ConfirmOption = "",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Delete one backup from all vaults.

    Use it for a backup that a wrong clock dated in the future. The only complete or verified backup of something is
    never deleted. Other machines that know the backup report it as missing until you run drkit status accept there.
    """
    from drkit.backup.prune.run import drop_point
    from drkit.vault.site import open_site

    site = open_site(config_file, pruning=True)  # uses the SSH key that may delete
    with reporter() as progress:
        point_id = drop_point(site, point, confirm_by_name(site, confirm), SystemClock(), progress)

    if as_json:
        show_json({"dropped": point_id})
    else:
        print_line(f"backup {point_id}: deleted")


@handle_errors
def find(
    pattern: Annotated[str, typer.Argument(help="A part of a name. It may contain * and ?.")],
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show when something last existed, and when it changed.

    Searches all backups for objects, databases, tables and files.
    """
    from drkit.backup.browse.find_items import find_items

    with reporter() as progress:
        matches = find_items(_open_for_reading(config_file), pattern, progress)
        for problem in matches.not_searched:
            progress.warn(f"not searched: {problem}")

    if matches.not_searched and not matches.items:
        raise SourceFailed(f"{pattern} is not in the backups that could be searched", "see the warnings for the others")
    if not matches.items:
        raise NoSuchPoint(f"nothing found for {pattern}", "try a shorter part of the name")

    if as_json:
        show_json(matches)
    else:
        rows = [row for item in matches.items for row in _format_versions(item)]
        print_table(["NAME", "SINCE", "LAST BACKUP", ""], rows)


def _format_versions(item: FoundItem) -> list[list[str]]:
    """Return a row for each version. An item that no longer exists starts with a row MISSING. The name appears once."""
    name = printable(item.name)

    rows: list[list[str]] = []
    if item.missing_since:
        rows.append([name, format_timestamp(item.missing_since), "", "MISSING"])

    for version in item.versions:
        label = "" if rows else name
        rows.append([label, format_timestamp(version.first_seen), version.point, version.summary])

    return rows


def _open_for_reading(config_file: Path | None) -> Site:
    """Open the site as a restore does. The user looks for a point before it, so no stale lock may be in the way."""
    from drkit.vault.borg_command import Purpose
    from drkit.vault.site import open_site

    return open_site(config_file, purpose=Purpose.RESTORE)
