"""``drkit points files``: the files in the backup of a source."""

from __future__ import annotations

from drkit.common.errors import UsageError
from drkit.common.progress import Reporter
from drkit.common.values import Value
from drkit.sources.kinds import find_kind
from drkit.steps.request import parse_paths
from drkit.steps.source_kind import ListedFile
from drkit.vault.points.catalog import open_descriptor
from drkit.vault.points.point import Point, SourceCopies
from drkit.vault.points.selection import require_configured_vaults, select_newest, select_point
from drkit.vault.site import Site


class FileList(Value):
    """The files of a source in one point."""

    point: str
    source: str
    files: list[ListedFile]


def list_files(site: Site, point: str, source: str, path: str, reporter: Reporter) -> FileList:
    """Return the entries at or below a path. The point ``latest`` is the source's newest backup."""
    paths = parse_paths([path])
    found = _find_backup(site, point, source)
    copies = SourceCopies(found.usable(open_descriptor(found, site.vaults, site.verifier, reporter.warn).sources))
    files = copies.with_fallback(
        lambda: find_kind(source).list_files(copies[source], site.vaults[copies[source].vault], paths), reporter.warn
    )
    return FileList(point=found.id, source=source, files=files)


def _find_backup(site: Site, point: str, source: str) -> Point:
    catalog = site.read_catalog()
    named = catalog.find(point)
    if point == "latest":
        chosen = select_newest(catalog.points, only=[source]).chosen
    else:
        chosen = select_point(named, only=[source], accept_data_loss=False).chosen
    names = [choice.source.name for choice in chosen]
    if names != [source]:
        raise UsageError(f"{source}: expected one source, such as {names[0]}")
    require_configured_vaults(chosen, site.vaults)
    return chosen[0].point
