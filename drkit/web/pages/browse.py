"""Browse: the sources of a point, the objects, tables and files in them, the search, and the differences."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import ClassVar

from pydantic import NonNegativeInt

from drkit.browse.diff_points import PointDiff, diff_points
from drkit.browse.find_items import FoundItems, find_items
from drkit.browse.inspect_points import describe_state
from drkit.browse.read_backup import PrintedItem, find_backup, format_item, read_backup
from drkit.common.progress import Reporter
from drkit.common.values import Timestamp, Value
from drkit.interfaces.restorer import TableRestorer
from drkit.sources.kinds import kind_of, list_items, reads_to_list
from drkit.sources.objects.kind import Manifests
from drkit.steps.request import LATEST
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.selection import SelectedSource, select_newest
from drkit.vault.site import Site
from drkit.web.console_request import ConsoleCall, ConsoleRequest, Name

PAGE_SIZE = 300
"""The rows of one page."""
_last_read: dict[tuple[str, str, str], Mapping[str, str]] = {}
"""The items of the backup that was opened last. The next click is likely to open one of its folders."""


class PointChoice(Value):
    """A point as a list offers it. ``groups`` says whether it has the cluster, the databases or both."""

    id: str
    created: Timestamp
    state: str
    groups: str


class PointChoices(Value):
    """The points, newest first."""

    points: tuple[PointChoice, ...]


class ListPoints(ConsoleRequest[PointChoices]):
    """``drkit points``."""

    activity: ClassVar = "Reading the vaults"

    def answer(self, call: ConsoleCall) -> PointChoices:
        points = (
            PointChoice(
                id=point.id,
                created=point.created,
                state=describe_state(point),
                groups=" and ".join(sorted({source.traits.group for source in point.sources})),
            )
            for point in call.site().read_catalog().points
        )
        return PointChoices(points=tuple(points))


class BrowsedSource(Value):
    """The backup of one source. ``size`` is in bytes."""

    name: str
    created: Timestamp
    size: int
    status: str
    can_restore: bool


class BrowsedItem(Value):
    """An object, table or file, or a folder of them. ``name`` selects it in commands."""

    label: str
    name: str
    summary: str
    is_folder: bool


class ItemList(Value):
    """One page of the sources in a point or, if ``source`` is set, of the items in one of its folders."""

    sources: tuple[BrowsedSource, ...] = ()
    source: BrowsedSource | None = None
    items: tuple[BrowsedItem, ...] = ()
    total: int
    can_show: bool = False
    can_restore: bool = False


class ListItems(ConsoleRequest[ItemList]):
    """The contents of a point, of one source in it, or of a folder such as ``wiki/Secret/``."""

    activity: ClassVar = "Reading the backup from the vault"

    point: Name = LATEST
    source: Name = ""
    folder: Name = ""
    page: NonNegativeInt = 0

    def answer(self, call: ConsoleCall) -> ItemList:
        site = call.site()
        catalog = site.read_catalog()
        rows = slice(self.page * PAGE_SIZE, (self.page + 1) * PAGE_SIZE)
        if not self.source:
            sources = sorted(map(_describe_source, list_backups(catalog, self.point)), key=lambda source: source.name)
            return ItemList(sources=tuple(sources[rows]), total=len(sources))
        backup = find_backup(catalog, self.point, self.source)
        kind = kind_of(backup.source)
        name = backup.source.name
        has_objects = isinstance(kind, Manifests)
        summaries = _read_summaries(site, backup, call.reporter)
        items = list_folder(name, summaries, self.folder, is_tree=reads_to_list(backup.source))
        return ItemList(
            source=_describe_source(backup),
            items=tuple(items[rows]),
            total=len(items),
            can_show=has_objects,
            can_restore=has_objects or kind.restorer.has_paths(name) or has_tables(backup.source),
        )


class ShowItem(ConsoleRequest[PrintedItem]):
    """``drkit points show --object``, with only the values that are neither data nor credentials."""

    activity: ClassVar = "Reading the object from the vault"

    point: Name = LATEST
    name: Name

    def answer(self, call: ConsoleCall) -> PrintedItem:
        return format_item(call.site(), self.point, self.name, call.reporter, public=True)


class SearchResult(FoundItems):
    """The first page of ``total`` matches."""

    total: int


class FindItems(ConsoleRequest[SearchResult]):
    """``drkit find``."""

    activity: ClassVar = "Searching all recovery points"
    max_age: ClassVar = 300.0

    pattern: Name

    def answer(self, call: ConsoleCall) -> SearchResult:
        found = find_items(call.site(), self.pattern, call.reporter)
        return SearchResult(items=found.items[:PAGE_SIZE], not_searched=found.not_searched, total=len(found.items))


class DiffResult(PointDiff):
    """The first page of ``total`` changes."""

    total: int


class DiffPoints(ConsoleRequest[DiffResult]):
    """``drkit points diff``."""

    activity: ClassVar = "Comparing the backups"
    max_age: ClassVar = 300.0

    old: Name = ""
    new: Name = LATEST

    def answer(self, call: ConsoleCall) -> DiffResult:
        diff = diff_points(call.site(), self.old, self.new, call.reporter)
        return DiffResult(compared=diff.compared, changes=diff.changes[:PAGE_SIZE], total=len(diff.changes))


def list_backups(catalog: Catalog, point: str) -> list[SelectedSource]:
    """Return the sources of a point, or the newest backup of each source for the point ``latest``."""
    named = catalog.find(point)
    if point == LATEST:
        return list(select_newest(catalog.points).chosen)
    return [SelectedSource(source, named) for source in named.sources]


def has_tables(source: SourceEntry) -> bool:
    """Return whether single tables can be restored from a source."""
    return isinstance(kind_of(source).restorer, TableRestorer)


def list_folder(source: str, summaries: Mapping[str, str], folder: str, *, is_tree: bool) -> list[BrowsedItem]:
    """Return the subfolders of a folder, and then its items, given the summary of each item by its full name."""
    folders: Counter[str] = Counter()
    items = []
    start = len(source) + 1 + len(folder)
    for name in sorted(name for name in summaries if name.startswith(folder, len(source) + 1)):
        label, slash, _ = name[start:].partition("/") if is_tree else (name[start:], "", "")
        if slash:
            folders[name[:start] + label] += 1
        else:
            items.append(BrowsedItem(label=label, name=name, summary=summaries[name], is_folder=False))
    return [
        *(
            BrowsedItem(label=f"{name[start:]}/", name=name, summary=f"{count} item{'s' * (count > 1)}", is_folder=True)
            for name, count in folders.items()
        ),
        *items,
    ]


def _read_summaries(site: Site, backup: SelectedSource, reporter: Reporter) -> Mapping[str, str]:
    key = backup.point.id, backup.source.name, backup.source.sha256
    summaries = _last_read.get(key)
    if summaries is None:
        states = read_backup(site, backup, list_items, reporter)
        summaries = {item: state.summary for item, state in states.items()}
        _last_read.clear()
        _last_read[key] = summaries
    return summaries


def _describe_source(backup: SelectedSource) -> BrowsedSource:
    source = backup.source
    is_stored = backup.source in backup.point.stored_sources
    status = f"{source.status}: {source.error}" if source.error else source.status
    return BrowsedSource(
        name=source.name,
        created=backup.point.created,
        size=source.size,
        status="no longer in the vault" if source.stored and not is_stored else status,
        can_restore=is_stored and not kind_of(source).restorer.needs_rebuild,
    )
