"""What changed between two JSON documents, path by path. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

NAMES = ("name", "key", "type", "id")
"""List entries are matched by the first of these fields that is present and unique in all entries."""


def values(document: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each leaf value with its path, such as ``nodes[k3s-w1].labels.zone``."""
    if isinstance(document, dict) and document:
        for key in sorted(document):
            yield from values(document[key], f"{path}.{key}" if path else str(key))
    elif isinstance(document, list) and document:
        for name, entry in _named(document):
            yield from values(entry, f"{path}[{name}]")
    else:
        yield path, document


def _named(entries: list[Any]) -> Iterator[tuple[str, Any]]:
    for field in NAMES:
        names = [str(entry.get(field, "")) if isinstance(entry, dict) else "" for entry in entries]
        if all(names) and len(set(names)) == len(names):
            yield from zip(names, entries, strict=True)
            return
    for position, entry in enumerate(entries):
        yield str(position), entry


def things(document: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Group a document's values by the first list entry on their path.

    ``nodes[k3s-w1].labels.zone`` is ``labels.zone`` of ``nodes[k3s-w1]``. Values outside any list have the key ``""``.
    """
    resources: dict[str, dict[str, Any]] = {}
    for path, value in values(document):
        head, bracket, rest = path.partition("]")
        resource, field = (head + bracket, rest.lstrip(".")) if bracket else ("", path)
        resources.setdefault(resource, {})[field] = value
    return resources
