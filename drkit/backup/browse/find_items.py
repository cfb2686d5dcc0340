"""``drkit backups find``: when a source, an object, a table or a file last existed, and when it changed.

The search lists the matching items in each backup of a source. Consecutive backups in which an item has the same state
form one *version* of it. The name of an item starts with that of its source, as ``database/shop:public.orders`` and
``volumes/wiki/pages:uploads/logo.png`` do.
"""

from __future__ import annotations

import fnmatch
import logging
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain, groupby
from typing import Final, NamedTuple

from drkit.backup.browse.listing_cache import ListingCache, listing_name
from drkit.common import process
from drkit.common.errors import DrkitError, UsageError
from drkit.common.progress import Reporter
from drkit.common.text_format import format_size
from drkit.common.values import Timestamp, Value
from drkit.sources.interfaces.browsable_source import ItemState
from drkit.sources.kinds import expected_sources, reads_to_list
from drkit.sources.selectors import known_sources, resolve_selector
from drkit.vault.points.model import Point
from drkit.vault.points.selection import ExpectedSources, SelectedSource, is_removed
from drkit.vault.site import Site

_MAX_UNASKED_BYTES: Final = 2 * 10**9
"""The backups of a source are read beyond this size only if the pattern points into it, as ``SOURCE:ITEM`` does."""
_PARALLEL_SOURCES: Final = 3
"""Reading a backup mostly waits for Borg to start, but each one has all its items in memory."""

_log = logging.getLogger(__name__)


class ItemVersion(Value):
    """A period in which the backups show no change of an item. ``point`` is the id of the last one."""

    first_seen: Timestamp
    last_seen: Timestamp
    point: str
    summary: str


class FoundItem(Value):
    """The versions of an item, newest first. ``missing_since`` is the first backup without it, unless it is back."""

    name: str
    source: str
    versions: tuple[ItemVersion, ...]
    missing_since: Timestamp | None


class FoundItems(Value):
    """The matches by name, and a message for each part of the backups that was not searched."""

    items: tuple[FoundItem, ...]
    not_searched: tuple[str, ...]


class _Listing(NamedTuple):
    """The matching items of one source in one point."""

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
    catalog.find("latest")  # raises if there is none
    points = catalog.points

    full_pattern = _with_full_name(pattern, known_sources(points))
    backups_by_source = _backups_by_source(points).values()
    cache = ListingCache(site, chain.from_iterable(backups_by_source), reporter)
    expected = expected_sources(site.config)
    positions = {point.id: position for position, point in enumerate(points)}

    def search_source(backups: Sequence[SelectedSource]) -> FoundItems:
        search = _Search(cache, full_pattern)
        listings = [*search.list_backups(backups), *_list_absences(backups, points, expected)]
        listings.sort(key=lambda listing: positions[listing.point.id])

        names = {name for listing in listings for name in listing.items}
        found = tuple(_trace_item(name, backups[0].source.name, listings) for name in names)
        return FoundItems(items=found, not_searched=tuple(search.problems))

    items: list[FoundItem] = []
    not_searched = [problem.message for problem in catalog.problems]
    with (
        reporter.task(f"searching {len(points)} backups"),
        process.thread_pool(_PARALLEL_SOURCES, "find") as pool,
    ):
        for result in pool.map(search_source, backups_by_source):
            items += result.items
            not_searched += result.not_searched

    items.sort(key=lambda item: item.name)
    return FoundItems(items=tuple(items), not_searched=tuple(not_searched))


def _with_full_name(pattern: str, sources: set[str]) -> str:
    """Replace a short name of a source, such as ``database/docfast``, with the full one if it would not match that."""
    try:
        selector = resolve_selector(pattern, sources)
    except UsageError:
        return pattern

    full_name = f"{selector.name}:{selector.item}" if selector.item else selector.name
    would_match = pattern.removesuffix("/") in full_name
    if selector.name in sources and not would_match:
        return full_name
    return pattern


def _backups_by_source(points: Sequence[Point]) -> dict[str, list[SelectedSource]]:
    """Return the backups of each source, newest first."""
    backups: dict[str, list[SelectedSource]] = {}
    for point in points:
        for source in point.restorable_sources:
            backups.setdefault(source.name, []).append(SelectedSource(source, point))

    return backups


def _list_absences(
    backups: Sequence[SelectedSource], points: Sequence[Point], expected: ExpectedSources
) -> Iterator[_Listing]:
    """Yield an empty listing for each point whose backup looked for the source, and did not find it."""
    source = backups[0].source
    backed_up_in = {backup.point.id for backup in backups}

    for point in points:
        if point.id not in backed_up_in and is_removed(source, [point], expected):
            yield _Listing(point, items={})


def _trace_item(name: str, source: str, listings: Sequence[_Listing]) -> FoundItem:
    """Return the history of an item, given the listings of its source, newest first."""
    conclusive = [listing for listing in listings if listing.is_complete or name in listing.items]

    versions: list[ItemVersion] = []
    missing_since = None
    for state, period in groupby(conclusive, key=lambda listing: listing.items.get(name)):
        points = [listing.point for listing in period]
        newest = points[0]
        oldest = points[-1]

        if state is not None:
            versions.append(
                ItemVersion(first_seen=oldest.created, last_seen=newest.created, point=newest.id, summary=state.summary)
            )
        elif not versions:  # the item is absent in this period, and no newer backup has it
            missing_since = oldest.created

    return FoundItem(name=name, source=source, versions=tuple(versions), missing_since=missing_since)


def _compile(pattern: str) -> Callable[[str], object]:
    """Return a test for names that contain the pattern. Only ``*`` and ``?`` are special."""
    literal_brackets = pattern.replace("[", "[[]")
    return re.compile(fnmatch.translate(f"*{literal_brackets}*"), re.IGNORECASE).match


class _Search:
    """Searches the backups of one source. ``problems`` gets a message for each part that is not searched."""

    def __init__(self, cache: ListingCache, pattern: str) -> None:
        self.problems: list[str] = []

        self._cache = cache
        self._pattern = pattern
        self._matches = _compile(pattern)

    def list_backups(self, backups: Sequence[SelectedSource]) -> Iterator[_Listing]:
        """Yield the matching items in each readable backup of one source."""
        name = backups[0].source.name
        should_read = self._should_read(backups)

        # The backups of an unchanged source have the same items.
        matching: dict[str, Mapping[str, ItemState]] = {}
        for backup in backups:
            listing = listing_name(backup)
            try:
                if listing not in matching:
                    items = self._cache.items(backup) if should_read else {}
                    matching[listing] = self._select(name, items, backup.source.sha256)
            except DrkitError as error:
                self.problems.append(f"{name} in {backup.point.id}: {error.message}")
                continue

            yield _Listing(backup.point, matching[listing], is_complete=backup.source.ok)

    def _select(self, source: str, items: Mapping[str, ItemState], sha256: str) -> dict[str, ItemState]:
        if not self._matches(source):
            return {item: state for item, state in items.items() if self._matches(item)}

        # The name of an item starts with that of its source, so all items would match. Instead, the source itself
        # is one result, which changes whenever one of its items does.
        matching = {item: state for item, state in items.items() if self._matches(item.removeprefix(source))}
        digest = hash(frozenset(items.items())) if items else sha256
        matching[source] = ItemState(summary="", digest=digest)
        return matching

    def _should_read(self, backups: Sequence[SelectedSource]) -> bool:
        """Return whether to list the items of a source: always if that is cheap, and otherwise only on request."""
        source = backups[0].source
        sizes_by_checksum = {backup.source.sha256: backup.source.size for backup in backups}
        size = sum(sizes_by_checksum.values())
        if not reads_to_list(source) or size <= _MAX_UNASKED_BYTES:
            return True

        if self._matches(source.name):
            _log.info("not reading %s: its backups are large, and the pattern matches the source itself", source.name)
            return False

        if self._points_into(source.name):
            return True

        command = shlex.join(["drkit", "backups", "find", f"{source.name}*{self._pattern}"])
        self.problems.append(f"{source.name}: its backups have {format_size(size)}; to read them: {command}")
        return False

    def _points_into(self, source: str) -> bool:
        """Return whether the pattern starts with the name of a source, or with a match for it and a colon."""
        if self._pattern.startswith(source):
            return True

        prefix, colon, _ = self._pattern.partition(":")
        if not colon:
            return False

        matches_prefix = _compile(prefix)
        return bool(matches_prefix(source))
