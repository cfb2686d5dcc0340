"""Turning the selectors of a request into full names, and finding the point that has the selected items."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from drkit.common.clock import format_timestamp
from drkit.common.errors import NoSuchPoint, UsageError
from drkit.interfaces.restorer import Contents, TableRestorer
from drkit.restore.open_backups import Backups
from drkit.sources.kinds import find_kind, kind_of
from drkit.sources.selectors import ResolvedSelector, expand_selector, known_sources, resolve_archived
from drkit.steps.request import RestoreRequest, parse_paths
from drkit.vault.points.selection import SelectedSource


def resolve_request(backups: Backups, request: RestoreRequest, *, with_removed: bool = False) -> RestoreRequest:
    """Return the request with resolved selectors, or raise ``UsageError``.

    Args:
        with_removed: a namespace also implies the data that the request's time or point does not have.
    """
    sources = known_sources(backups.catalog.points)
    request = request.replace(
        take=tuple((name, point) for text, point in request.take for name in expand_selector(text, sources)),
        give_up=tuple(name for text in request.give_up for name in expand_selector(text, sources)),
    )
    resolved = [resolve_archived(text, sources, backups.config) for text in request.only]
    implied = [prefix for selector in resolved for prefix in selector.implied]
    if implied and not with_removed:
        chosen = backups.select(request.replace(accept_data_loss=True), ()).chosen
        implied = [prefix for prefix in implied if any(choice.source.name.startswith(prefix) for choice in chosen)]
    only = tuple(dict.fromkeys((*(selector.name for selector in resolved), *implied)))
    paths = parse_paths([*request.paths, *_selected_files(resolved)])
    if paths and not (len(only) == 1 and find_kind(only[0]).restorer.has_paths(only[0])):
        raise UsageError("files need exactly one volume, and nothing else: volumes/NAMESPACE/CLAIM:PATH")
    return request.replace(only=only, paths=paths)


def _selected_files(resolved: list[ResolvedSelector]) -> Iterator[str]:
    for selector in resolved if any(selector.item for selector in resolved) else ():
        restorer = find_kind(selector.name).restorer
        name = f"{selector.name}:{selector.item}"
        if selector.item and not restorer.has_paths(selector.name):
            hint = f"select all of {selector.name}"
            if isinstance(restorer, TableRestorer):
                hint += f", or restore the table beside the live one: drkit undo {shlex.quote(name)} --as NEW_TABLE"
            raise UsageError(f"{name} cannot be restored without the rest of its source", hint)
        yield selector.item or "."


def sources_with_items(request: RestoreRequest) -> list[str]:
    """Return the sources of which a resolved request selects only some objects or files."""
    sources = {text: find_kind(text).restorer.source_selector(text) for text in request.only}
    return sorted({source for text, source in sources.items() if request.paths or source != text})


def require_items(backups: Backups, request: RestoreRequest) -> None:
    """Raise ``NoSuchPoint`` if the chosen backup does not have a selected item, and name the newest one that has."""
    for source in sources_with_items(request):
        (choice,) = backups.select(request.replace(accept_data_loss=True), [source]).chosen
        if isinstance(error := read_contents(backups, request, choice), NoSuchPoint):
            others = (other for other in backups_of_source(backups, source) if other.point.id != choice.point.id)
            having = (other for other in others if not isinstance(read_contents(backups, request, other), NoSuchPoint))
            if last := next((other.point for other in having), None):
                error.hint = f"the newest point that has it is of {format_timestamp(last.created)}: --point {last.id}"
            raise error


def backups_of_source(backups: Backups, source: str) -> list[SelectedSource]:
    """Return the backups of a source, newest first."""
    points = backups.catalog.points
    return [
        SelectedSource(entry, point) for point in points for entry in point.restorable_sources if entry.name == source
    ]


def read_contents(backups: Backups, request: RestoreRequest, choice: SelectedSource) -> Contents | NoSuchPoint:
    """Return the contents of the selected items in a backup, or the error that names a missing item."""
    copies = backups.copies([choice])
    restorer = kind_of(choice.source).restorer
    try:
        return copies.with_fallback(
            lambda: restorer.require_items(backups.vaults, copies[choice.source.name], request), backups.warnings.append
        )
    except NoSuchPoint as error:
        if error.unreadable:  # this does not show that the item is missing
            raise
        return error
