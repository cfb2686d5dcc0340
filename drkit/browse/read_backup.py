"""Looking into one backup of a source: ``drkit points show --files`` and ``--object``."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeVar

from drkit.common.errors import UsageError
from drkit.common.progress import Reporter
from drkit.common.values import Value
from drkit.sources.kinds import find_kind
from drkit.sources.objects.kind import Manifests
from drkit.sources.selectors import known_sources, resolve_selector
from drkit.sources.volumes.kind import ListedFile, Volumes
from drkit.steps.request import parse_paths
from drkit.vault.base import Vault
from drkit.vault.points.catalog import Catalog, open_descriptor
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.model import SourceArchives
from drkit.vault.points.selection import SelectedSource, require_configured_vaults, select_newest, select_point
from drkit.vault.site import Site

T = TypeVar("T")


class FileList(Value):
    """The files of a source in one point."""

    point: str
    source: str
    files: list[ListedFile]


class PrintedItem(Value):
    """The text of an item in one point."""

    point: str
    name: str
    text: str


def list_files(site: Site, point: str, source: str, path: str, reporter: Reporter) -> FileList:
    """Return the entries at or below a path. The point ``latest`` is the source's newest backup."""
    paths = parse_paths([path])
    catalog = site.read_catalog()
    selector = resolve_selector(source, known_sources(catalog.points))
    backup = find_backup(catalog, point, selector.name)
    source = backup.source.name
    paths = parse_paths([f"{selector.item}/{path}"]) if selector.item else paths

    kind = find_kind(source)
    if not isinstance(kind, Volumes):
        raise UsageError(f"{source} has no list of files", "name a volume; drkit find NAMESPACE/ lists objects")

    files = read_backup(site, backup, partial(kind.list_files, paths=paths), reporter)
    return FileList(point=backup.point.id, source=source, files=files)


def format_item(site: Site, point: str, name: str, reporter: Reporter, *, public: bool = False) -> PrintedItem:
    """Return an item, named as by ``drkit find``. The point ``latest`` is its source's newest backup."""
    catalog = site.read_catalog()
    selector = resolve_selector(name, known_sources(catalog.points))
    kind = find_kind(selector.name)
    name = name if selector.item else selector.name
    backup = find_backup(catalog, point, kind.restorer.source_selector(selector.name))
    if not isinstance(kind, Manifests):
        hint = f"extract it: drkit extract --only {backup.source.name} --output DIR"
        raise UsageError(f"{name} cannot be printed", hint)

    text = read_backup(site, backup, partial(kind.format_item, name=name, public=public), reporter)
    return PrintedItem(point=backup.point.id, name=name, text=text)


def read_backup(site: Site, backup: SelectedSource, read: Callable[[SourceEntry, Vault], T], reporter: Reporter) -> T:
    """Return the result of ``read`` for the first readable copy of a backup."""
    require_configured_vaults([backup], site.vaults)
    point = backup.point
    name = backup.source.name
    copies = SourceArchives(point.usable(open_descriptor(point, site.vaults, site.verifier, reporter.warn).sources))
    return copies.with_fallback(lambda: read(copies[name], site.vaults[copies[name].vault]), reporter.warn)


def find_backup(catalog: Catalog, point: str, source: str) -> SelectedSource:
    """Return a source's backup in a point, or its newest one for the point ``latest``."""
    named = catalog.find(point)
    if point == "latest":
        chosen = select_newest(catalog.points, only=[source]).chosen
    else:
        chosen = select_point(named, only=[source], accept_data_loss=False).chosen
    names = [choice.source.name for choice in chosen]
    if names != [source]:
        raise UsageError(f"{source}: expected one source, such as {names[0]}")
    return chosen[0]
