"""Which backups an undo restores from."""

from __future__ import annotations

from collections.abc import Sequence

from drkit.common.errors import DrkitError, NoSuchPoint, SimilarNameExists
from drkit.common.text_format import join_truncated
from drkit.interfaces.restorer import Contents
from drkit.restore.open_backups import Backups
from drkit.restore.resolve_request import backups_of_source, read_contents, require_items, sources_with_items
from drkit.sources.kinds import expected_sources
from drkit.steps.request import LATEST, RestoreRequest
from drkit.vault.points.model import Point
from drkit.vault.points.selection import SelectedSource, is_removed, is_selected

_MAX_LISTED = 5


def choose_points(backups: Backups, request: RestoreRequest) -> RestoreRequest:
    """Return a resolved request with the points that have what it names."""
    with backups.reporter.task("searching the backups"):
        return (_with_newest_points if request.point == LATEST else _with_named_point)(backups, request)


def _with_newest_points(backups: Backups, request: RestoreRequest) -> RestoreRequest:
    """Take objects and files from the newest backup that has them, and name the data that existed at that time."""
    taken = dict(request.take)
    last_seen = None
    for source in sources_with_items(request):
        (newest,) = backups.select(request, [source]).chosen
        choices = backups_of_source(backups, source)
        found = _first_with_items(backups, request, [newest] if source in taken else choices[choices.index(newest) :])
        last_seen = found.point
        if found != newest or not request.paths:  # other namespaces may have shrunk, which does not concern this one
            taken[source] = found.point.id
    return _with_full_names(backups, request.replace(take=tuple(taken.items())), last_seen)


def _first_with_items(backups: Backups, request: RestoreRequest, choices: Sequence[SelectedSource]) -> SelectedSource:
    """Return the first backup that has all selected items. An empty namespace or directory is the last resort."""
    errors = []
    empty = []
    seen = set()
    for index, choice in enumerate(choices):
        if choice.source.sha256 in seen:
            continue
        seen.add(choice.source.sha256)
        contents = read_contents(backups, request, choice)
        if isinstance(contents, NoSuchPoint):
            errors.append(contents)
        elif not all(contents.values()):
            empty.append(choice)
        else:
            for previous in choices[index + 1 : index + 2] if contents and not request.at else ():
                _warn_of_deleted(backups, request, contents, previous)
            return choice
    if empty:
        return empty[0]

    # What was deleted can be suggested only by an earlier backup.
    error = next((error for error in errors if isinstance(error, SimilarNameExists)), errors[0])
    error.replace_message(f"{error.message}; earlier points were searched too")
    raise error


def _warn_of_deleted(backups: Backups, request: RestoreRequest, contents: Contents, previous: SelectedSource) -> None:
    """Name what only the backup before the chosen one has: the chosen one may contain the mistake."""
    try:
        earlier = read_contents(backups, request, previous)
    except DrkitError as error:
        if not error.unreadable:
            raise
        return
    for parent, names in () if isinstance(earlier, NoSuchPoint) else earlier.items():
        if deleted := join_truncated(sorted(names - contents.get(parent, names)), _MAX_LISTED):
            backups.warnings.append(
                f"{parent} lost {deleted} before this backup; to bring that back too: --point {previous.point.id}"
            )


def _with_named_point(backups: Backups, request: RestoreRequest) -> RestoreRequest:
    """Complete a point with the state at its time: a namespace's databases usually have points of their own."""
    point = backups.catalog.find(request.point)
    if not (point.summary.before_undo and request.paths):  # a revert deletes the files that did not exist
        require_items(backups, request)
    own = [source.name for source in point.stored_sources]
    if point.summary.before_undo:
        only = [text for text in request.only if not text.endswith("/") or any(name.startswith(text) for name in own)]
        return request.replace(only=tuple(only) or request.only, is_revert=True)
    at_its_time = _with_full_names(backups, request.replace(point=LATEST, at=point.created), point)
    if set(at_its_time.only) <= {*request.only, *own}:
        return request.replace(only=at_its_time.only)
    return at_its_time.replace(take=tuple((name, point.id) for name in sources_with_items(request)))


def _with_full_names(backups: Backups, request: RestoreRequest, last_seen: Point | None) -> RestoreRequest:
    """Add the sources below each prefix that existed at ``last_seen``. Only its name selects a removed source."""
    prefixes = [text for text in request.only if text.endswith("/")]
    if not prefixes:
        return request
    chosen = backups.select(request, (), with_removed=True).chosen
    below = [choice for choice in chosen if is_selected(choice.source, prefixes)]
    points = backups.catalog.points
    expected = expected_sources(backups.config)
    names = []
    for choice in below:
        then = last_seen or min((other.point for other in below), key=points.index)
        if not is_removed(choice.source, points[min(points.index(then), points.index(choice.point)) :], expected):
            names.append(choice.source.name)
    # A prefix stays for the sources that only a recovery finds.
    only = [text for text in request.only if text not in prefixes or any(name.startswith(text) for name in names)]
    return request.replace(only=tuple(dict.fromkeys((*only, *names))) or request.only)
