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

import json
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.errors import RestoreFailed, VerificationFailed
from drkit.manifests import order
from drkit.manifests.spool import Record, Spool

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from drkit.cluster.kube import Object, Resource
    from drkit.manifests.order import Found, Phase


@dataclass(frozen=True, eq=False)
class Entry:
    """A spooled object and its phase. Entries compare by identity."""

    kind: Resource
    namespace: str
    """Empty for cluster-scoped objects."""
    name: str
    phase: Phase
    claims: bool
    """Services with explicit node ports go first, before those ports can be assigned at random."""
    record: Record

    @property
    def path(self) -> str:
        """The object's API path. Raises ``ValueError`` if the name is invalid."""
        return self.kind.object_path(self.namespace, self.name)

    def __str__(self) -> str:
        return f"{self.kind.kind} {self.namespace}/{self.name}" if self.namespace else f"{self.kind.kind} {self.name}"


@dataclass(frozen=True)
class Gathered:
    """The objects to restore. Thread-safe, and valid only inside the ``gather`` block."""

    entries: Sequence[Entry]
    _spool: Spool

    def load(self, entry: Entry) -> Object:
        obj: Object = json.loads(self._spool.get(entry.record))
        return obj

    def objects(self) -> Iterator[Found]:
        for entry in self.entries:
            yield entry.kind, self.load(entry)


@contextmanager
def gather(found: Iterable[Found]) -> Iterator[Gathered]:
    """Spool the result of ``restorable_objects`` and assign each object to a phase.

    Raises:
        RestoreFailed: the temporary directory is full.
        VerificationFailed: the objects do not match the descriptor.
    """
    with Spool() as spool:
        spooled: list[tuple[Resource, str, str, bool, Record]] = []

        def spool_objects() -> Iterator[Found]:
            for kind, obj in found:
                try:
                    spooled.append((kind, *_named(kind, obj), _claims(kind, obj), spool.put(_packed(obj))))
                except OSError as error:
                    raise RestoreFailed(
                        f"cannot buffer the objects to restore: {error.strerror}",
                        "free up space in the temporary directory",
                    ) from error
                yield kind, obj

        operators = order.operators(spool_objects())
        entries: list[Entry] = []
        for kind, namespace, name, has_node_port, record in spooled:
            obj = json.loads(spool.get(record)) if order.may_operate(kind) else {}
            entries.append(Entry(kind, namespace, name, order.phase(kind, obj, operators), has_node_port, record))
        yield Gathered(entries, spool)


def _named(kind: Resource, obj: Object) -> tuple[str, str]:
    metadata = obj.get("metadata")
    name = metadata.get("name") if isinstance(metadata, dict) else None
    namespace = metadata.get("namespace", "") if isinstance(metadata, dict) else None
    if not isinstance(name, str) or not isinstance(namespace, str):
        raise VerificationFailed(f"the manifest export contains an object without a name: {kind.plural}")
    return namespace, name


def _claims(kind: Resource, obj: Object) -> bool:
    if (kind.group, kind.plural) != ("", "services"):
        return False
    spec = obj.get("spec")
    ports: Any = spec.get("ports") if isinstance(spec, dict) else None
    return isinstance(ports, list) and any(isinstance(port, dict) and "nodePort" in port for port in ports)


def _packed(obj: Object) -> bytes:
    return json.dumps(obj, separators=(",", ":")).encode()
