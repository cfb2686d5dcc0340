"""Browse: the sources of a point, the objects, tables and files in them, the search, and the differences.

The web console sends these requests to its *worker*, the process that has the keys and runs ``answer``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import ClassVar

from pydantic import NonNegativeInt

from drkit.backup.browse.diff_points import PointDiff, diff_points
from drkit.backup.browse.find_items import FoundItems, find_items
from drkit.backup.browse.inspect_points import describe_state
from drkit.backup.browse.read_backup import PrintedItem, find_backup, format_item, read_backup
from drkit.common.progress import Reporter
from drkit.common.values import Timestamp, Value
from drkit.service.console.request import ConsoleCall, ConsoleRequest, Name
from drkit.sources.interfaces.restorer import TableRestorer
from drkit.sources.kinds import content_of, kind_of, list_items, reads_to_list
from drkit.sources.objects.kind import Manifests
from drkit.steps.request import LATEST
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.selection import SelectedSource, select_newest
from drkit.vault.site import Site

PAGE_SIZE = 300
"""The rows of one page."""
_last_read: dict[tuple[str, str, str], Mapping[str, str]] = {}
"""A cache of ``_read_summaries`` for the backup that was opened last. The next click often opens a folder in it."""


class PointChoice(Value):
    """A point as a list offers it. ``groups`` says whether it has the cluster, the databases or both."""

    id: str
    created: Timestamp
    state: str
    groups: str
    note: str


class PointChoices(Value):
    """The points, newest first."""

    points: tuple[PointChoice, ...]


class ListPoints(ConsoleRequest[PointChoices]):
    """``drkit backups``."""

    activity: ClassVar = "Reading the vaults"

    def answer(self, call: ConsoleCall) -> PointChoices:
        catalog = call.site().read_catalog()

        choices = []
        for point in catalog.points:
            groups = " and ".join(sorted({source.traits.group for source in point.sources}))
            state = describe_state(point)
            note = point.summary.note
            choices.append(PointChoice(id=point.id, created=point.created, state=state, groups=groups, note=note))

        return PointChoices(points=tuple(choices))


class BrowsedSource(Value):
    """The backup of one source. ``size`` is in bytes."""

    name: str
    created: Timestamp
    size: int
    status: str
    can_restore: bool
    is_data: bool
    """Whether it has rows, files or Kubernetes objects, and is not only needed by a rebuild."""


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
    """The number of rows on all pages."""
    can_show: bool = False
    """Whether ``ShowItem`` can show the items."""
    can_restore: bool = False
    """Whether a single item can be restored."""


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
            sources = [_describe_source(backup) for backup in list_backups(catalog, self.point)]
            sources.sort(key=lambda source: source.name)
            return ItemList(sources=tuple(sources[rows]), total=len(sources))

        backup = find_backup(catalog, self.point, self.source)
        name = backup.source.name
        kind = kind_of(backup.source)
        has_objects = isinstance(kind, Manifests)

        # Objects and files have folders. They are also the items that are listed from the archive, unlike tables.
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
    """``drkit backups show --object``, with only the values that are neither data nor credentials."""

    activity: ClassVar = "Reading the object from the vault"

    point: Name = LATEST
    name: Name

    def answer(self, call: ConsoleCall) -> PrintedItem:
        return format_item(call.site(), self.point, self.name, call.reporter, public=True)


class SearchResult(FoundItems):
    """The first page of ``total`` matches."""

    total: int


class FindItems(ConsoleRequest[SearchResult]):
    """``drkit backups find``."""

    activity: ClassVar = "Searching all recovery points"
    max_age: ClassVar = 300.0

    pattern: Name

    def answer(self, call: ConsoleCall) -> SearchResult:
        matches = find_items(call.site(), self.pattern, call.reporter)
        first_page = matches.items[:PAGE_SIZE]
        return SearchResult(items=first_page, not_searched=matches.not_searched, total=len(matches.items))


class DiffResult(PointDiff):
    """The first page of ``total`` changes."""

    total: int


class DiffPoints(ConsoleRequest[DiffResult]):
    """``drkit backups diff``."""

    activity: ClassVar = "Comparing the backups"
    max_age: ClassVar = 300.0

    old: Name = ""
    """A point's id. If it is empty, each source is compared with its own previous backup."""
    new: Name = LATEST

    def answer(self, call: ConsoleCall) -> DiffResult:
        diff = diff_points(call.site(), self.old, self.new, call.reporter)
        return DiffResult(**dict(diff, changes=diff.changes[:PAGE_SIZE]), total=len(diff.changes))


def list_backups(catalog: Catalog, point: str) -> list[SelectedSource]:
    """Return the sources of a point, or the newest backup of each source for the point ``latest``."""
    named_point = catalog.find(point)  # also for "latest": if there is no point, its error says why
    if point == LATEST:
        return list(select_newest(catalog.points).chosen)

    return [SelectedSource(source, named_point) for source in named_point.sources]


def has_tables(source: SourceEntry) -> bool:
    """Return whether single tables can be restored from a source."""
    return isinstance(kind_of(source).restorer, TableRestorer)


def list_folder(source: str, summaries: Mapping[str, str], folder: str, *, is_tree: bool) -> list[BrowsedItem]:
    """Return the subfolders of a folder, and then its items.

    Args:
        summaries: of all items in the source, by full name. That is the source's name, one separator and a path, as in
            ``volumes/wiki/data:uploads/logo.png``.
        folder: such as ``uploads/``, or empty for the top.
        is_tree: whether a slash separates folders. In the name of a table it does not.
    """
    path_start = len(source) + 1
    label_start = path_start + len(folder)
    names = sorted(name for name in summaries if name.startswith(folder, path_start))

    items = []
    counts_by_subfolder: Counter[str] = Counter()
    for name in names:
        label = name[label_start:]
        if is_tree and "/" in label:
            subfolder, _, _ = label.partition("/")
            counts_by_subfolder[name[:label_start] + subfolder] += 1
        else:
            items.append(BrowsedItem(label=label, name=name, summary=summaries[name], is_folder=False))

    subfolders = []
    for name, count in counts_by_subfolder.items():
        summary = "1 item" if count == 1 else f"{count} items"
        subfolders.append(BrowsedItem(label=f"{name[label_start:]}/", name=name, summary=summary, is_folder=True))

    return subfolders + items


def _read_summaries(site: Site, backup: SelectedSource, reporter: Reporter) -> Mapping[str, str]:
    """Return the summary of each item in a backup, by its full name."""
    key = (backup.point.id, backup.source.name, backup.source.sha256)
    cached = _last_read.get(key)
    if cached is not None:
        return cached

    states = read_backup(site, backup, list_items, reporter)
    summaries = {name: state.summary for name, state in states.items()}

    _last_read.clear()
    _last_read[key] = summaries
    return summaries


def _describe_source(backup: SelectedSource) -> BrowsedSource:
    source = backup.source
    is_in_vault = source in backup.point.stored_sources

    if source.stored and not is_in_vault:
        status = "no longer in the vault"
    elif source.error:
        status = f"{source.status}: {source.error}"
    else:
        status = source.status

    return BrowsedSource(
        name=source.name,
        created=backup.point.created,
        size=source.size,
        status=status,
        can_restore=is_in_vault and not kind_of(source).restorer.needs_rebuild,
        is_data=bool(content_of(source.name)) or isinstance(kind_of(source), Manifests),
    )
