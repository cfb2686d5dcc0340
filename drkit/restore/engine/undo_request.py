"""What the names and options of ``drkit undo`` may select: items to bring back in their place, or one table.

``resolve_request`` calls these functions once the user's names are written out in full. ``new_name`` is the value of
``--as``. A selector's ``item`` is the part after the colon, as in ``database/shop:public.orders``.
"""

from __future__ import annotations

from collections.abc import Sequence

from drkit.common.errors import UsageError
from drkit.config.sections import LIVE_TARGET
from drkit.restore.engine.request_checks import check_table_names
from drkit.sources.interfaces.restorer import TableRestorer
from drkit.sources.kinds import find_kind
from drkit.sources.selectors import ResolvedSelector
from drkit.steps.policies import Operation
from drkit.steps.request import RestoreRequest


def is_one_table(selectors: Sequence[ResolvedSelector]) -> bool:
    """Return whether the selectors name a single table and nothing else."""
    if len(selectors) != 1:
        return False

    (selector,) = selectors
    return bool(selector.item) and isinstance(find_kind(selector.name).restorer, TableRestorer)


def as_table_request(request: RestoreRequest, table: ResolvedSelector) -> RestoreRequest:
    """Return the request for one table. A malformed name raises ``UsageError`` now, before any WAL is replayed."""
    check_table_names(table.name, table.item, request.new_name)
    return request.replace(operation=Operation.TABLE, only=(table.name,), table=table.item)


def as_live_request(request: RestoreRequest) -> RestoreRequest:
    """Return a resolved request with the live cluster as its target, or raise ``UsageError`` if no undo can do it."""
    if request.where:
        raise UsageError(
            "--where needs one table and its new name",
            "such as: drkit undo database/shop:public.orders --as orders_old",
        )

    for name in request.only:
        # An unknown kind has an empty name. A plural, such as "databases", counts as its kind too.
        starts_with_kind = find_kind(name).name or find_kind(name.removesuffix("s")).name
        if starts_with_kind and "/" not in name:
            raise UsageError(
                f"{name} selects an entire kind of source",
                f"name one source from `drkit backups show`; for a namespace of this name, use namespace/{name}",
            )

    first, *others = request.only
    is_one_source = not others and not first.endswith("/")  # a prefix such as volumes/wiki/ may match several
    if request.new_name and not (is_one_source and find_kind(first).restorer.restores_beside):
        raise UsageError(
            "--as needs one PostgreSQL database or table",
            "clone objects and their data with: drkit restore --to here --only NAMESPACE --namespace OLD=NEW",
        )

    return request.replace(target=LIVE_TARGET)
