"""``drkit points files``: the files in the backup of a volume."""

from __future__ import annotations

import stat
from datetime import UTC, datetime

from drkit.common.errors import UsageError
from drkit.common.progress import Reporter
from drkit.common.values import Timestamp, Value
from drkit.sources.volumes.volume_archive import printable_name
from drkit.sources.volumes.volume_files import is_within, list_volume_files
from drkit.steps.request import parse_paths
from drkit.vault.points.catalog import open_descriptor
from drkit.vault.points.point import Point, SourceCopies
from drkit.vault.points.selection import require_configured_vaults, select_newest, select_point
from drkit.vault.site import Site

_END_OF_YEAR_9999 = 253_402_300_799


class ListedFile(Value):
    """One entry of a volume. ``mode`` is as in ``ls -l``."""

    mode: str
    size: int
    modified: Timestamp
    path: str


class FileList(Value):
    """The files of a source in one point."""

    point: str
    source: str
    files: list[ListedFile]


def list_files(site: Site, point: str, source: str, path: str, reporter: Reporter) -> FileList:
    """Return the entries at or below a path. The point ``latest`` is the volume's newest backup."""
    paths = parse_paths([path])
    found = _find_backup(site, point, source)
    copies = SourceCopies(found.usable(open_descriptor(found, site.vaults, site.verifier, reporter.warn).sources))
    by_name = copies.with_fallback(
        lambda: list_volume_files(site.vaults[copies[source].vault], copies[source], paths), reporter.warn
    )
    files = [
        ListedFile(
            mode=stat.filemode(file.mode),
            size=file.size,
            modified=datetime.fromtimestamp(min(max(file.modified, 0), _END_OF_YEAR_9999), UTC),
            path=printable_name(name),
        )
        for name, file in by_name.items()
        if name != "." and is_within(name, paths)
    ]
    return FileList(point=found.id, source=source, files=files)


def _find_backup(site: Site, point: str, source: str) -> Point:
    catalog = site.read_catalog()
    named = catalog.find(point)
    if point == "latest":
        chosen = select_newest(catalog.points, only=[source]).chosen
    else:
        chosen = select_point(named, only=[source], accept_incomplete=False).chosen
    names = [choice.source.name for choice in chosen if choice.source.kind == "volumes"]
    if names != [source]:
        raise UsageError(f"{source}: expected one volume, such as {next(iter(names), 'volumes/NAMESPACE/CLAIM')}")
    require_configured_vaults(chosen, site.vaults)
    return chosen[0].point
