"""Turning the selectors of a request into full names, and finding the point that has the selected items.

A *selector* is a name given to ``--only``, ``drkit undo`` or ``drkit extract``. An *item* is a part of a source: a
Kubernetes object, a file or a table. This runs after the vaults are opened, because the sources in the backups decide
what a short name means.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator

from drkit.common.clock import format_timestamp
from drkit.common.errors import NoSuchPoint, UsageError
from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.undo_request import as_live_request, as_table_request, is_one_table
from drkit.sources.interfaces.restorer import Contents, TableRestorer
from drkit.sources.kinds import find_kind, kind_of
from drkit.sources.selectors import ResolvedSelector, expand_selector, known_sources, resolve_archived, resolve_database
from drkit.steps.policies import Operation
from drkit.steps.request import RestoreRequest, parse_paths
from drkit.vault.points.selection import SelectedSource


def resolve_request(backups: Backups, request: RestoreRequest) -> RestoreRequest:
    """Return the request with full names in place of the user's short forms, or raise ``UsageError``.

    For example, ``wiki/pages:uploads`` becomes the source ``volumes/wiki/pages`` and the path ``uploads``.
    """
    sources = known_sources(backups.catalog.points)
    request = request.replace(
        take=tuple((name, point) for text, point in request.take for name in expand_selector(text, sources)),
        give_up=tuple(name for text in request.give_up for name in expand_selector(text, sources)),
    )
    selectors = [_resolve_name(backups, request, text, sources) for text in request.only]

    if request.operation is not Operation.UNDO:
        return _with_selection(backups, request, selectors)
    if request.new_name and is_one_table(selectors):
        return as_table_request(request, selectors[0])
    return as_live_request(_with_selection(backups, request, selectors))


def _resolve_name(backups: Backups, request: RestoreRequest, text: str, sources: Collection[str]) -> ResolvedSelector:
    """Resolve a selector. A single word is a namespace if any backup has one of that name, and otherwise a database."""
    selector = resolve_archived(text, sources, backups.config)

    may_be_database = any(source.endswith(f"/{text}") for source in sources)
    if not may_be_database:
        return selector

    database = resolve_database(text, sources)
    if not _has_backup(backups, request, selector):
        return database or selector

    if request.new_name and database:
        raise UsageError(
            f"{text} is both a namespace and a database",
            f"for a copy of the database, name it as {database.name}\n"
            f"for one of the namespace: drkit restore --to here --only {text} --namespace {text}={request.new_name}",
        )
    return selector


def _has_backup(backups: Backups, request: RestoreRequest, selector: ResolvedSelector) -> bool:
    if selector.implied:
        return True

    selected = request.replace(only=(selector.name,), paths=())
    choices = [choice for source in sources_with_items(selected) for choice in backups_of_source(backups, source)]
    return any(not isinstance(read_contents(backups, selected, choice), NoSuchPoint) for choice in choices)


def _with_selection(backups: Backups, request: RestoreRequest, selectors: list[ResolvedSelector]) -> RestoreRequest:
    # A namespace implies its volumes and databases, as prefixes such as volumes/wiki/. A prefix that matches no source
    # at the requested time is dropped. An undo keeps all prefixes, because it also searches earlier backups.
    implied = [prefix for selector in selectors for prefix in selector.implied]
    if implied and not request.policies.searches_for_deleted:
        existing = [choice.source.name for choice in backups.select(request, ()).chosen]
        implied = [prefix for prefix in implied if any(name.startswith(prefix) for name in existing)]

    named = [selector.name for selector in selectors]
    only = tuple(dict.fromkeys(named + implied))

    paths = parse_paths([*request.paths, *_selected_files(selectors)])
    if paths and not (len(only) == 1 and find_kind(only[0]).restorer.has_paths(only[0])):
        raise UsageError("files need exactly one volume, and nothing else: volumes/NAMESPACE/CLAIM:PATH")

    return request.replace(only=only, paths=paths)


def _selected_files(selectors: list[ResolvedSelector]) -> Iterator[str]:
    if not any(selector.item for selector in selectors):
        return

    for selector in selectors:
        restorer = find_kind(selector.name).restorer
        if selector.item and not restorer.has_paths(selector.name):
            name = f"{selector.name}:{selector.item}"
            hint = f"select all of {selector.name}"
            if isinstance(restorer, TableRestorer):
                hint += f", or restore the table beside the live one: drkit undo {shlex.quote(name)} --as NEW_TABLE"
            raise UsageError(f"{name} cannot be restored without the rest of its source", hint)

        yield selector.item or "."  # a volume that is also named without a path is selected entirely


def source_selectors(request: RestoreRequest) -> list[str]:
    """Return what selects the source for each name in the request, such as ``manifests`` for ``manifests/shop``."""
    return [find_kind(selector).restorer.source_selector(selector) for selector in request.only]


def sources_with_items(request: RestoreRequest) -> list[str]:
    """Return the sources of which a resolved request selects only some objects or files."""
    selectors = zip(source_selectors(request), request.only, strict=True)
    return sorted({source for source, selector in selectors if request.paths or source != selector})


def require_items(backups: Backups, request: RestoreRequest) -> None:
    """Raise ``NoSuchPoint`` if the chosen backup does not have a selected item, and name the newest one that has."""
    for source in sources_with_items(request):
        (choice,) = backups.select(request, [source]).chosen
        outcome = read_contents(backups, request, choice)
        if not isinstance(outcome, NoSuchPoint):
            continue

        for other in backups_of_source(backups, source):
            point = other.point
            if point.id != choice.point.id and not isinstance(read_contents(backups, request, other), NoSuchPoint):
                created = format_timestamp(point.created)
                outcome.hint = f"the newest backup that has it is of {created}: --point {point.id}"
                break

        raise outcome


def backups_of_source(backups: Backups, source: str) -> list[SelectedSource]:
    """Return the backups of a source, newest first."""
    choices = []
    for point in backups.catalog.points:
        choices += [SelectedSource(entry, point) for entry in point.restorable_sources if entry.name == source]
    return choices


def read_contents(backups: Backups, request: RestoreRequest, choice: SelectedSource) -> Contents | NoSuchPoint:
    """Return the contents of the selected items in a backup, or the error that names a missing item."""
    archives = backups.archives([choice])
    restorer = kind_of(choice.source).restorer

    def read() -> Contents:
        return restorer.require_items(backups.vaults, archives[choice.source.name], request)

    try:
        return archives.with_fallback(read, backups.warnings.append)
    except NoSuchPoint as error:
        if error.unreadable:  # an archive that cannot be read does not show that the item is missing
            raise
        return error
