"""Select the objects to restore, and spool them for random access.

The spool is encrypted, so no secret reaches the disk in plaintext. Nothing is applied until the entire archive is
verified. ``--only`` accepts these selectors::

    manifests                          everything
    manifests/NAMESPACE                a namespace and its contents
    manifests/NAMESPACE/KIND           its objects of one kind
    manifests/NAMESPACE/KIND/NAME      one object
    manifests/-[/KIND[/NAME]]          cluster-scoped objects

KIND is case-insensitive: ``Deployment``, ``deployments``, or with its group, ``clusters.postgresql.cnpg.io``.
"""

from __future__ import annotations

import difflib
import json
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING, Any, Final

from drkit.cluster.manifests import apply_order
from drkit.cluster.manifests.list_objects import Spool, SpooledItem
from drkit.common.errors import NoSuchPoint, RestoreFailed, UsageError, VerificationFailed

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from drkit.cluster.kube.api import Object, Resource
    from drkit.cluster.manifests.apply_order import ApplyPhase, TypedObject


SOURCE: Final = "manifests"
NO_NAMESPACE: Final = "-"
_MAX_SEGMENTS: Final = 4
_SUGGESTIONS: Final = 3


@dataclass(frozen=True, eq=False)
class ObjectEntry:
    """A spooled object and its phase. Entries compare by identity."""

    kind: Resource
    namespace: str
    """Empty for cluster-scoped objects."""
    name: str
    phase: ApplyPhase
    _: KW_ONLY
    has_node_port: bool
    """Services with explicit node ports go first, before those ports can be assigned at random."""
    record: SpooledItem

    @property
    def path(self) -> str:
        """The object's API path. Raises ``ValueError`` if the name is invalid."""
        return self.kind.object_path(self.namespace, self.name)

    def __str__(self) -> str:
        return f"{self.kind.kind} {self.namespace}/{self.name}" if self.namespace else f"{self.kind.kind} {self.name}"


@dataclass(frozen=True)
class SpooledObjects:
    """The objects to restore. Thread-safe, and valid only inside the ``gather`` block."""

    entries: Sequence[ObjectEntry]
    _spool: Spool

    def load(self, entry: ObjectEntry) -> Object:
        obj: Object = json.loads(self._spool.get(entry.record))
        return obj

    def objects(self) -> Iterator[TypedObject]:
        for entry in self.entries:
            yield entry.kind, self.load(entry)


@contextmanager
def gather(objects: Iterable[TypedObject]) -> Iterator[SpooledObjects]:
    """Spool the result of ``restorable_objects`` and assign each object to a phase.

    Raises:
        RestoreFailed: the temporary directory is full.
        VerificationFailed: the objects do not match the descriptor.
    """
    with Spool() as spool:
        spooled: list[tuple[Resource, str, str, bool, SpooledItem]] = []

        def spool_objects() -> Iterator[TypedObject]:
            for kind, obj in objects:
                try:
                    spooled.append(
                        (kind, *_require_name(kind, obj), _has_node_port(kind, obj), spool.put(_serialize(obj)))
                    )
                except OSError as error:
                    raise RestoreFailed(
                        f"cannot buffer the objects to restore: {error.strerror}",
                        "free up space in the temporary directory",
                    ) from error
                yield kind, obj

        operators = apply_order.detect_operators(spool_objects())
        entries: list[ObjectEntry] = []
        for kind, namespace, name, has_node_port, record in spooled:
            obj = json.loads(spool.get(record)) if apply_order.can_be_operator(kind) else {}
            entries.append(
                ObjectEntry(
                    kind,
                    namespace,
                    name,
                    apply_order.assign_phase(kind, obj, operators),
                    has_node_port=has_node_port,
                    record=record,
                )
            )
        yield SpooledObjects(entries, spool)


def _require_name(kind: Resource, obj: Object) -> tuple[str, str]:
    metadata = obj.get("metadata")
    name = metadata.get("name") if isinstance(metadata, dict) else None
    namespace = metadata.get("namespace", "") if isinstance(metadata, dict) else None
    if not isinstance(name, str) or not isinstance(namespace, str):
        raise VerificationFailed(f"the manifest export contains an object without a name: {kind.plural}")
    return namespace, name


def _has_node_port(kind: Resource, obj: Object) -> bool:
    if (kind.group, kind.plural) != ("", "services"):
        return False
    spec = obj.get("spec")
    ports: Any = spec.get("ports") if isinstance(spec, dict) else None
    return isinstance(ports, list) and any(isinstance(port, dict) and "nodePort" in port for port in ports)


def _serialize(obj: Object) -> bytes:
    return json.dumps(obj, separators=(",", ":")).encode()


@dataclass(frozen=True)
class ObjectSelector:
    """One ``--only manifests/…`` argument. Empty fields match everything."""

    namespace: str = ""
    """``-`` selects cluster-scoped objects."""
    kind: str = ""
    name: str = ""

    def __str__(self) -> str:
        return "/".join(segment for segment in (SOURCE, self.namespace, self.kind, self.name) if segment)

    def matches(self, kind: Resource, obj: Object) -> bool:
        namespace, name = _namespaced_name(obj)
        if self.kind and not _matches_kind(kind, self.kind):
            return False
        if self.name:
            return self._matches_namespace(namespace) and name == self.name
        is_the_namespace = (kind.group, kind.plural) == ("", "namespaces") and name == self.namespace and not self.kind
        return self._matches_namespace(namespace) or is_the_namespace

    def _matches_namespace(self, namespace: str) -> bool:
        return not self.namespace or namespace == ("" if self.namespace == NO_NAMESPACE else self.namespace)


def parse_selector(text: str) -> ObjectSelector:
    """Parse an ``--only`` argument.

    Raises:
        UsageError: the selector is invalid.
    """
    segments = text.split("/")
    if segments[0] != SOURCE or len(segments) > _MAX_SEGMENTS or not all(segments):
        raise UsageError(
            f"--only {text}: expected {SOURCE}/NAMESPACE, {SOURCE}/NAMESPACE/KIND or {SOURCE}/NAMESPACE/KIND/NAME",
            f"for cluster-scoped objects: {SOURCE}/{NO_NAMESPACE}/ClusterRole/NAME",
        )
    return ObjectSelector(*segments[1:])


def select_objects(objects: Iterable[TypedObject], selectors: Sequence[ObjectSelector]) -> Iterator[TypedObject]:
    """Yield the objects that match any selector. Errors are raised after the last object.

    Raises:
        NoSuchPoint: a selector matched nothing.
        UsageError: a kind is ambiguous.
    """
    kinds: dict[ObjectSelector, set[Resource]] = {selector: set() for selector in selectors}
    suggestions: dict[ObjectSelector, list[str]] = {selector: [] for selector in selectors}
    for kind, obj in objects:
        matching = [selector for selector in selectors if selector.matches(kind, obj)]
        for selector in matching:
            kinds[selector].add(kind)
        for selector in selectors:
            if not kinds[selector]:
                suggestions[selector] += _suggest(selector, kind, obj)
        if matching:
            yield kind, obj
    for selector in selectors:
        _check_matches(selector, kinds[selector], suggestions[selector])


def _check_matches(selector: ObjectSelector, kinds: set[Resource], suggestions: list[str]) -> None:
    if not kinds:
        raise NoSuchPoint(
            f"the recovery point has no {selector}",
            f"did you mean {', or '.join(suggestions[:_SUGGESTIONS])}?"
            if suggestions
            else "inspect its contents: drkit restore --into DIR",
        )
    if selector.kind and len(kinds) > 1:
        choices = ", ".join(sorted(f"{kind.plural}.{kind.group}" if kind.group else kind.plural for kind in kinds))
        raise UsageError(f"--only {selector}: {selector.kind} may be any of {choices}", "use one of these full names")


def _suggest(selector: ObjectSelector, kind: Resource, obj: Object) -> list[str]:
    """Return this object's selector if it resembles the one that the user typed."""
    if not selector.name or not _matches_kind(kind, selector.kind):
        return []
    namespace, name = _namespaced_name(obj)
    candidate = str(ObjectSelector(namespace or NO_NAMESPACE, selector.kind, name))
    return [candidate] if name == selector.name or difflib.get_close_matches(selector.name, [name], 1, 0.8) else []


def _matches_kind(kind: Resource, text: str) -> bool:
    names = {kind.kind, kind.plural, f"{kind.plural}.{kind.group}" if kind.group else kind.plural}
    return text.lower() in {name.lower() for name in names}


def _namespaced_name(obj: Object) -> tuple[str, str]:
    metadata = obj.get("metadata")
    metadata = metadata if isinstance(metadata, dict) else {}
    return str(metadata.get("namespace") or ""), str(metadata.get("name") or "")
