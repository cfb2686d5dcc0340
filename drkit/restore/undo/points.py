"""Which backups an undo restores from.

A mistake is often noticed after the next backup has run, so the newest backup may not have what the user wants back.
The search has two parts:

1. Objects and files come from the newest backup that has all the named ones.
2. A namespace implies its volumes and databases, as prefixes such as ``volumes/wiki/``. A prefix does not select a
   source that has been removed; only its full name does. So each source that existed when the namespace was last seen,
   or later, is added by name. One that had been removed before then stays removed.

Before that, a request without a time gets one if its namespace was lost and created again: see ``recreated_objects``.

The result is an ordinary request, with the points in ``take`` and the names in ``only``. The planner needs to know
nothing about the search.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from datetime import datetime, timedelta
from itertools import zip_longest

from drkit.common.clock import format_timestamp
from drkit.common.errors import DrkitError, NoSuchPoint, SimilarNameExists
from drkit.common.text_format import join_truncated
from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.resolve_request import backups_of_source, read_contents, require_items, sources_with_items
from drkit.sources.interfaces.restorer import Contents
from drkit.sources.kinds import expected_sources
from drkit.steps.request import LATEST, RestoreRequest
from drkit.steps.survey import Survey
from drkit.vault.points.model import Point
from drkit.vault.points.selection import SelectedSource, is_removed, is_selected

_log = logging.getLogger(__name__)

_MAX_LISTED = 5


def choose_points(backups: Backups, request: RestoreRequest) -> tuple[RestoreRequest, Survey]:
    """Return a resolved request with the points that have what it names, and what the search has found."""
    with backups.reporter.task("search", step="searching the backups"):
        if request.point != LATEST:
            is_revert = backups.catalog.find(request.point).summary.before_undo
            return _with_named_point(backups, request), Survey(is_revert=is_revert)

        before_loss = _time_before_recreation(backups, request)
        request = request.replace(at=before_loss or request.at)
        return _with_newest_points(backups, request), Survey(is_before_loss=before_loss is not None)


def _time_before_recreation(backups: Backups, request: RestoreRequest) -> datetime | None:
    """Return the last moment before a namespace or Cluster was created again, unless the user has chosen a time."""
    is_in_cluster = backups.config.cluster.is_configured and not request.paths
    if request.at or request.take or not is_in_cluster:
        return None

    from drkit.restore.undo.recreated_objects import find_recreation  # noqa: PLC0415 - slow to import

    recreation = find_recreation(backups, request)
    if recreation is None:
        return None

    backups.warnings.append(
        f"{recreation} was created again at {format_timestamp(recreation.created)}, so this is the last state before"
        " its loss; --at chooses another"
    )
    return recreation.created - timedelta(microseconds=1)


def _with_newest_points(backups: Backups, request: RestoreRequest) -> RestoreRequest:
    """Take objects and files from the newest backup that has them, and name the data that existed at that time."""
    taken = dict(request.take)
    last_seen = None  # the point that has the named items; None if the request names only entire sources

    for source in sources_with_items(request):  # at most one: the Kubernetes objects, or a volume
        (newest,) = backups.select(request, [source]).chosen
        candidates = [newest]
        if source not in taken:
            history = backups_of_source(backups, source)
            candidates = history[history.index(newest) :]

        choice = _first_with_items(backups, request, candidates)
        _log.info("choosing point %s for %s: it is the newest with the named items", choice.point.id, source)
        last_seen = choice.point

        # A source that shrank before its backup is refused, unless ``take`` names the point. For objects, even the
        # newest point is therefore named: their source has all namespaces, and a loss in another one is irrelevant.
        selects_objects = not request.paths
        if choice != newest or selects_objects:
            taken[source] = choice.point.id

    return _with_full_names(backups, request.replace(take=tuple(taken.items())), last_seen)


def _first_with_items(backups: Backups, request: RestoreRequest, choices: Sequence[SelectedSource]) -> SelectedSource:
    """Return the first backup that has all selected items. An empty namespace or directory is the last resort.

    Args:
        choices: the backups of one source, newest first.
    """
    errors = []
    empty_choices = []
    searched_checksums = set()

    for choice, previous in zip_longest(choices, choices[1:]):
        if choice.source.sha256 in searched_checksums:
            continue
        searched_checksums.add(choice.source.sha256)

        contents = read_contents(backups, request, choice)
        if isinstance(contents, NoSuchPoint):
            errors.append(contents)
        elif not all(contents.values()):  # each value has the names in one selected namespace or directory
            empty_choices.append(choice)
        else:
            # ``contents`` is empty if no namespace or directory is selected. There is nothing to compare then.
            if previous and contents and not request.at:
                _warn_of_deleted(backups, request, contents, previous)
            return choice

    if empty_choices:
        return empty_choices[0]

    # If the name of a deleted item is misspelled, only an earlier backup can suggest the right one.
    error = next((error for error in errors if isinstance(error, SimilarNameExists)), errors[0])
    error.replace_message(f"{error.message}; earlier backups were searched too")
    raise error


def _warn_of_deleted(backups: Backups, request: RestoreRequest, contents: Contents, previous: SelectedSource) -> None:
    """Name what only the backup before the chosen one has: the chosen one may contain the mistake."""
    try:
        earlier = read_contents(backups, request, previous)
    except DrkitError as error:
        if not error.unreadable:
            raise
        return

    if isinstance(earlier, NoSuchPoint):
        return

    for parent, earlier_names in earlier.items():
        deleted_names = earlier_names - contents.get(parent, earlier_names)
        if deleted_names:
            deleted = join_truncated(sorted(deleted_names), _MAX_LISTED)
            backups.warnings.append(
                f"{parent} lost {deleted} before this backup; to bring that back too: --point {previous.point.id}"
            )


def _with_named_point(backups: Backups, request: RestoreRequest) -> RestoreRequest:
    """Return the request for ``--point``. Data that the point does not have comes from other points, as of its time.

    This is needed for a namespace, whose databases are usually backed up in other points than its objects.

    Naming a point that an earlier undo has saved makes the request a *revert*. It reads only that point, and also
    deletes the files that were added since.
    """
    point = backups.catalog.find(request.point)
    stored = [source.name for source in point.stored_sources]

    if point.summary.before_undo:
        _log.info("reverting an undo: point %s has what it overwrote", point.id)
        if not request.paths:  # a file may be missing from the point, and the revert then deletes it
            require_items(backups, request)
        only = _without_unused_prefixes(request.only, stored)
        return request.replace(only=only or request.only)

    require_items(backups, request)

    # Find the sources that existed at the point's time. If it has them all, the request stays with this point.
    at_its_time = _with_full_names(backups, request.replace(point=LATEST, at=point.created), point)
    implied_sources = set(at_its_time.only) - set(request.only)
    if implied_sources.issubset(stored):
        return request.replace(only=_without_unused_prefixes(at_its_time.only, stored) or request.only)

    # Otherwise the request selects by that time, and only the named objects and files are tied to the point.
    return at_its_time.replace(take=tuple((name, point.id) for name in sources_with_items(request)))


def _with_full_names(backups: Backups, request: RestoreRequest, last_seen: Point | None) -> RestoreRequest:
    """Add the name of each source below a prefix to ``only``, unless it had been removed by ``last_seen``.

    This chooses no points. Each source still comes from its newest backup that the request allows.

    Args:
        last_seen: the point that has the named items. With None, the newest point with any of these sources counts.
    """
    prefixes = [selector for selector in request.only if selector.endswith("/")]
    if not prefixes:
        return request

    everything = backups.select(request, (), with_removed=True).chosen
    below_prefixes = [choice for choice in everything if is_selected(choice.source, prefixes)]
    names = _names_not_removed_by(backups, below_prefixes, last_seen)

    # A prefix stays beside its names. It selects the sources that only a recovery from the WAL finds, and lets the
    # planner name the removed ones.
    known = [choice.source.name for choice in below_prefixes]
    only = tuple(dict.fromkeys((*_without_unused_prefixes(request.only, known), *names)))
    return request.replace(only=only or request.only)


def _names_not_removed_by(backups: Backups, choices: Sequence[SelectedSource], last_seen: Point | None) -> list[str]:
    """Return the sources that still existed at ``last_seen``, or were backed up after it."""
    if not choices:
        return []

    points = backups.catalog.points  # newest first
    expected = expected_sources(backups.config)

    def newest_of(*candidates: Point) -> Point:
        return min(candidates, key=points.index)

    last_seen = last_seen or newest_of(*(choice.point for choice in choices))

    names = []
    for choice in choices:
        # Later points may contain the mistake, so they have no say in whether the source was removed.
        cutoff = newest_of(last_seen, choice.point)
        points_until_cutoff = points[points.index(cutoff) :]

        if is_removed(choice.source, points_until_cutoff, expected):
            _log.info("leaving out %s: it had been removed by point %s", choice.source.name, last_seen.id)
        else:
            names.append(choice.source.name)

    return names


def _without_unused_prefixes(selectors: Sequence[str], sources: Sequence[str]) -> tuple[str, ...]:
    """Drop the prefixes that match none of the sources. The planner would refuse them."""
    return tuple(
        selector
        for selector in selectors
        if not selector.endswith("/") or any(source.startswith(selector) for source in sources)
    )
