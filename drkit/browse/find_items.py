"""``drkit find``: when a source, an object, a table or a file last existed, and when it changed."""

from __future__ import annotations

import fnmatch
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Final, NamedTuple

from drkit.browse.read_backup import read_backup
from drkit.browse.renamed_sources import current_names
from drkit.common.errors import DrkitError, UsageError
from drkit.common.progress import Reporter
from drkit.common.text_format import format_size
from drkit.common.values import Timestamp, Value
from drkit.interfaces.browsable_source import ItemState
from drkit.sources.kinds import expected_sources, list_items, reads_to_list
from drkit.sources.selectors import known_sources, resolve_selector
from drkit.vault.points.model import Point
from drkit.vault.points.selection import SelectedSource, is_removed
from drkit.vault.site import Site

_MAX_UNASKED_BYTES: Final = 2 * 10**9
"""The backups of a source are read beyond this size only if the pattern names the source."""


class ItemVersion(Value):
    """A period in which the backups show no change of an item. ``point`` is the id of the last one."""

    first_seen: Timestamp
    last_seen: Timestamp
    point: str
    summary: str


class FoundItem(Value):
    """The versions of an item, newest first. ``missing_since`` is the first backup without it, unless it is back."""

    name: str
    versions: tuple[ItemVersion, ...]
    missing_since: Timestamp | None


class FoundItems(Value):
    """The matches by name, and a message for each part of the backups that was not searched."""

    items: tuple[FoundItem, ...]
    not_searched: tuple[str, ...]


class _Listing(NamedTuple):
    point: Point
    items: Mapping[str, ItemState]
    is_complete: bool = True
    """A partial backup does not show that an item is missing."""


def find_items(site: Site, pattern: str, reporter: Reporter) -> FoundItems:
    """Search all recovery points. The pattern matches any part of a name, in any case, and may have ``*`` and ``?``.

    Raises:
        NoSuchPoint: there is no recovery point.
    """
    catalog = site.read_catalog()
    catalog.find("latest")
    search = _Search(
        site,
        _with_full_name(pattern, known_sources(catalog.points)),
        reporter,
        [problem.message for problem in catalog.problems],
    )
    backups: dict[str, list[SelectedSource]] = {}
    current = current_names(catalog.points)
    for point in catalog.points:
        for source in point.restorable_sources:
            backups.setdefault(current[source.name], []).append(SelectedSource(source, point))
    found: list[FoundItem] = []
    expected = expected_sources(site.config)
    with reporter.task(f"searching {len(catalog.points)} recovery points"):
        for of_source in backups.values():
            having = {backup.point.id for backup in of_source}
            others = (point for point in catalog.points if point.id not in having)
            without = [point for point in others if is_removed(of_source[0].source, [point], expected)]
            listings = [*search.list_backups(of_source), *(_Listing(point, {}) for point in without)]
            found += _trace_items(sorted(listings, key=lambda listing: catalog.points.index(listing.point)))
    return FoundItems(items=tuple(sorted(found, key=lambda item: item.name)), not_searched=tuple(search.problems))


def _trace_items(listings: Sequence[_Listing]) -> Iterator[FoundItem]:
    """Yield the history of each item, given the listings of one source, newest first."""
    for name in {name for listing in listings for name in listing.items}:
        states = [(items.get(name), point) for point, items, is_complete in listings if is_complete or name in items]
        versions: list[ItemVersion] = []
        missing_since = None
        for state, period in groupby(states, key=lambda pair: pair[0]):
            points = [point for _, point in period]
            last = points[0]
            first = points[-1]
            if state is not None:
                versions.append(
                    ItemVersion(first_seen=first.created, last_seen=last.created, point=last.id, summary=state.summary)
                )
            elif not versions:
                missing_since = first.created
        yield FoundItem(name=name, versions=tuple(versions), missing_since=missing_since)


def _with_full_name(pattern: str, sources: set[str]) -> str:
    """Expand a selector that is no part of the name that it stands for, such as ``database/docfast``."""
    with suppress(UsageError):
        selector = resolve_selector(pattern, sources)
        name = f"{selector.name}:{selector.item}" if selector.item else selector.name
        if selector.name in sources and pattern.removesuffix("/") not in name:
            return name
    return pattern


def _compile(pattern: str) -> Callable[[str], object]:
    return re.compile(fnmatch.translate(f"*{pattern.replace('[', '[[]')}*"), re.IGNORECASE).match


class _Search:
    def __init__(self, site: Site, pattern: str, reporter: Reporter, problems: list[str]) -> None:
        self._site = site
        self._pattern = pattern
        self._reporter = reporter
        self.problems = problems
        self._matches = _compile(pattern)
        self._last_read: dict[tuple[str, str], Mapping[str, ItemState]] = {}

    def list_backups(self, backups: Sequence[SelectedSource]) -> Iterator[_Listing]:
        """Yield the matching items in each readable backup of one source."""
        name = backups[0].source.name
        should_read = self._should_read(backups)
        for backup in backups:
            try:
                items = self._read(backup) if should_read else {}
            except DrkitError as error:
                self.problems.append(f"{name} in {backup.point.id}: {error.message}")
                continue
            if self._matches(name):  # the source stands for the items that match only through its name
                content = hash(frozenset(items.items())) if items else backup.source.sha256
                matching = {item: state for item, state in items.items() if self._matches(item.removeprefix(name))}
                matching[name] = ItemState("", content)
            else:
                matching = {item: state for item, state in items.items() if self._matches(item)}
            yield _Listing(backup.point, matching, is_complete=backup.source.ok)

    def _should_read(self, backups: Sequence[SelectedSource]) -> bool:
        source = backups[0].source
        size = sum({backup.source.sha256: backup.source.size for backup in backups}.values())
        if not reads_to_list(source) or size <= _MAX_UNASKED_BYTES:
            return True
        if self._matches(source.name):
            return False
        prefix, colon, _ = self._pattern.partition(":")
        if self._pattern.startswith(source.name) or (colon and _compile(prefix)(source.name)):
            return True
        command = shlex.join(["drkit", "find", f"{source.name}*{self._pattern}"])
        self.problems.append(f"{source.name}: its backups have {format_size(size)}; to read them: {command}")
        return False

    def _read(self, backup: SelectedSource) -> Mapping[str, ItemState]:
        archive = (backup.source.name, backup.source.sha256)
        if not (reads_to_list(backup.source) and archive in self._last_read):
            self._last_read = {archive: read_backup(self._site, backup, list_items, self._reporter)}
        return self._last_read[archive]
