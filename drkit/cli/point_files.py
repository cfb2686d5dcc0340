"""``drkit points files``."""

from __future__ import annotations

import stat
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import ConfigOption, JsonOption, handle_errors, print_table, reporter, set_up, show_json

if TYPE_CHECKING:
    from drkit.cli.common import CommandSetup
    from drkit.points.point import SourceCopies


_END_OF_YEAR_9999 = 253_402_300_799


@handle_errors
def files(
    point: Annotated[str, typer.Argument(help="The point's id, or latest for the volume's newest backup.")],
    source: Annotated[str, typer.Argument(help="The volume, as volumes/NAMESPACE/CLAIM.")],
    path: Annotated[str, typer.Option("--path", help="List only this file or directory.")] = ".",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """List the files in the backup of a volume."""
    from drkit.cluster.nodes.volume_archive import printable_name
    from drkit.common.clock import format_timestamp
    from drkit.points.volume_files import is_within, parse_paths, read_files

    paths, setup = parse_paths([path]), set_up(config_file)
    point_id, copies = _find_volume(setup, point, source)
    files_by_name = copies.with_fallback(
        lambda: read_files(setup.vaults[copies[source].vault], copies[source], paths), reporter().warn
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


def _find_volume(setup: CommandSetup, point: str, source: str) -> tuple[str, SourceCopies]:
    from drkit.common.clock import SystemClock
    from drkit.common.errors import UsageError
    from drkit.points.selection import require_configured_vaults
    from drkit.restore.plan.planner import RestorePlanner, select_sources
    from drkit.restore.request import RestoreRequest

    catalog = setup.read_catalog()
    selected = select_sources(RestoreRequest(point=point), catalog, (source,)).chosen
    names = [item.source.name for item in selected if item.source.kind == "volumes"]
    if names != [source]:
        raise UsageError(f"{source}: expected one volume, such as {next(iter(names), 'volumes/NAMESPACE/CLAIM')}")
    require_configured_vaults(selected, setup.vaults)
    planner = RestorePlanner(setup.config, setup.vaults, setup.verifier, catalog, SystemClock().now())
    return selected[0].point.id, planner.load_details(selected)
