"""Parse and evaluate ``--only manifests/…``."""

from __future__ import annotations

import difflib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from drkit.errors import NoSuchPoint, UsageError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from drkit.cluster.kube import Object, Resource
    from drkit.manifests.order import Found

SOURCE: Final = "manifests"
NO_NAMESPACE: Final = "-"
_MOST_WORDS: Final = 4
_SUGGESTIONS: Final = 3


@dataclass(frozen=True)
class Part:
    """One ``--only manifests/…`` argument. Empty fields match everything."""

    namespace: str = ""
    """``-`` selects cluster-scoped objects."""
    kind: str = ""
    name: str = ""

    def __str__(self) -> str:
        return "/".join(segment for segment in (SOURCE, self.namespace, self.kind, self.name) if segment)

    def has(self, kind: Resource, obj: Object) -> bool:
        namespace, name = _named(obj)
        if self.kind and not _is_called(kind, self.kind):
            return False
        if self.name:
            return self._is_there(namespace) and name == self.name
        is_the_namespace = (kind.group, kind.plural) == ("", "namespaces") and name == self.namespace and not self.kind
        return self._is_there(namespace) or is_the_namespace

    def _is_there(self, namespace: str) -> bool:
        return not self.namespace or namespace == ("" if self.namespace == NO_NAMESPACE else self.namespace)


def parse(text: str) -> Part:
    """Parse an ``--only`` argument.

    Raises:
        UsageError: the selector is invalid.
    """
    segments = text.split("/")
    if segments[0] != SOURCE or len(segments) > _MOST_WORDS or not all(segments):
        raise UsageError(
            f"--only {text}: expected {SOURCE}/NAMESPACE, {SOURCE}/NAMESPACE/KIND or {SOURCE}/NAMESPACE/KIND/NAME",
            f"for cluster-scoped objects: {SOURCE}/{NO_NAMESPACE}/ClusterRole/NAME",
        )
    return Part(*segments[1:])


def select(found: Iterable[Found], parts: Sequence[Part]) -> Iterator[Found]:
    """Yield the objects that match any selector. Errors are raised after the last object.

    Raises:
        NoSuchPoint: a selector matched nothing.
        UsageError: a kind is ambiguous.
    """
    kinds: dict[Part, set[Resource]] = {selector: set() for selector in parts}
    suggestions: dict[Part, list[str]] = {selector: [] for selector in parts}
    for kind, obj in found:
        matching = [selector for selector in parts if selector.has(kind, obj)]
        for selector in matching:
            kinds[selector].add(kind)
        for selector in parts:
            if not kinds[selector]:
                suggestions[selector] += _nearly(selector, kind, obj)
        if matching:
            yield kind, obj
    for selector in parts:
        _see(selector, kinds[selector], suggestions[selector])


def _see(part: Part, kinds: set[Resource], near: list[str]) -> None:
    if not kinds:
        raise NoSuchPoint(
            f"the recovery point has no {part}",
            f"did you mean {', or '.join(near[:_SUGGESTIONS])}?"
            if near
            else "inspect its contents: drkit restore --into DIR",
        )
    if part.kind and len(kinds) > 1:
        choices = ", ".join(sorted(f"{kind.plural}.{kind.group}" if kind.group else kind.plural for kind in kinds))
        raise UsageError(f"--only {part}: {part.kind} may be any of {choices}", "use one of these full names")


def _nearly(part: Part, kind: Resource, obj: Object) -> list[str]:
    """Return this object's selector if it resembles the one that the user typed."""
    if not part.name or not _is_called(kind, part.kind):
        return []
    namespace, name = _named(obj)
    candidate = str(Part(namespace or NO_NAMESPACE, part.kind, name))
    return [candidate] if name == part.name or difflib.get_close_matches(part.name, [name], 1, 0.8) else []


def _is_called(kind: Resource, text: str) -> bool:
    names = {kind.kind, kind.plural, f"{kind.plural}.{kind.group}" if kind.group else kind.plural}
    return text.lower() in {name.lower() for name in names}


def _named(obj: Object) -> tuple[str, str]:
    metadata = obj.get("metadata")
    metadata = metadata if isinstance(metadata, dict) else {}
    return str(metadata.get("namespace") or ""), str(metadata.get("name") or "")
