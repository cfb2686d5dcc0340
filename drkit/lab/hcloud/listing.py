"""Lists as the API gives them: what a query selects, page by page. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.lab.hcloud.refused import invalid
from drkit.topology import select

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from drkit.lab.hcloud.project import Raw


def listed(things: Iterable[Raw], query: Mapping[str, list[str]]) -> tuple[list[Raw], Raw]:
    """Return the requested page of the resources that match a query, and the response's ``meta``.

    Raises:
        ErrorResponse: ``page`` or ``per_page`` is invalid.
    """
    selected = [resource for resource in things if matches(resource, query)]
    try:
        page, size = (int(query.get(name, [default])[0]) for name, default in (("page", "1"), ("per_page", "25")))
    except ValueError as error:
        raise invalid("page", "is not a number") from error
    if page < 1 or not 1 <= size <= 50:  # noqa: PLR2004 - the API's maximum
        raise invalid("per_page", "must be between 1 and 50")
    last = max(1, -(-len(selected) // size))
    meta = {
        "page": page,
        "per_page": size,
        "previous_page": page - 1 if page > 1 else None,
        "next_page": page + 1 if page < last else None,
        "last_page": last,
        "total_entries": len(selected),
    }
    return selected[(page - 1) * size : page * size], {"pagination": meta}


def matches(thing: Raw, query: Mapping[str, list[str]]) -> bool:
    """Return whether the filters of a query select a resource."""
    for name in ("name", "status", "type", "architecture", "mode", "username"):
        if name in query and thing.get(name) not in query[name]:
            return False
    selector = query.get("label_selector", [""])[0]
    return select.matches(selector, thing.get("labels") or {})
