"""Verify a cluster's objects against a recovery point, kind by kind.

Missing and changed objects are reported, and cluster-managed ones are listed separately. Extra objects are listed but
are not errors, since a new cluster creates objects of its own.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from drkit.manifests import diff, paths
from drkit.manifests.skip import reason as skipped
from drkit.manifests.strip import strip
from drkit.restore.objects import kept
from drkit.restore.objects.there import digest, named

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from drkit.cluster.kube import Object, Resource
    from drkit.manifests.diff import ObjectChange
    from drkit.restore.objects.kept import Own

    Key = tuple[str, str]


@dataclass(frozen=True)
class KindProof:
    """The result for one kind. Names are ``NAMESPACE/NAME`` or ``NAME``.

    Attributes:
        kind: for example ``apps/deployments``.
        sealed: the number of restorable objects in the backup.
        left_out: how many of those were excluded.
        found: how many of those exist in the cluster.
        kept: cluster-managed objects that are missing or differ.
    """

    kind: str
    sealed: int
    left_out: int = 0
    found: int = 0
    missing: tuple[str, ...] = ()
    different: tuple[ObjectChange, ...] = ()
    kept: tuple[str, ...] = ()
    extra: tuple[str, ...] = ()


@dataclass(frozen=True)
class Proof:
    """The results for all kinds that have objects."""

    kinds: tuple[KindProof, ...]

    @property
    def complete(self) -> bool:
        """Whether nothing is missing."""
        return not any(kind.missing for kind in self.kinds)

    @property
    def equal(self) -> bool:
        """Whether nothing is missing or different."""
        return self.complete and not any(kind.different for kind in self.kinds)

    def as_json(self) -> dict[str, Any]:
        return {"complete": self.complete, "equal": self.equal, "kinds": [asdict(kind) for kind in self.kinds]}


@dataclass(frozen=True)
class Wishes:
    """The backed-up objects of one kind. ``load`` returns ``None`` for an excluded object."""

    names: Iterable[Key]
    load: Callable[[Key], Object | None]


def of_kind(kind: Resource, wishes: Wishes, live: Iterable[Object], own: Own, *, with_extra: bool) -> KindProof:
    """Compare the desired and live objects of one kind.

    Args:
        live: raw objects from the API, consumed once.
        with_extra: also list objects that are not in the backup. Useful only after a full restore.
    """
    digests: dict[Key, bytes] = {}
    left_out = 0
    for key in wishes.names:
        obj = wishes.load(key)
        if obj is None:
            left_out += 1
        else:
            digests[key] = _digest(obj)
    sealed = left_out + len(digests)
    different: list[ObjectChange] = []
    managed: list[str] = []
    extra: list[str] = []
    found = 0
    for item in live:
        obj = named(item, kind)
        key = _key(obj)
        expected = digests.pop(key, None)
        if expected is None:
            extra += [] if skipped(obj, kind) or not with_extra else [_shown(key)]
            continue
        found += 1
        change = None if expected == _digest(strip(obj)) else _change(kind, wishes, key, obj)
        if change is not None and kept.reason(kind, _wish(wishes, key), obj, own):
            managed.append(_shown(key))
        elif change is not None:
            different.append(change)
    missing = {key: bool(kept.reason(kind, _wish(wishes, key), None, own)) for key in digests}
    managed += [_shown(key) for key, is_managed in missing.items() if is_managed]
    return KindProof(
        paths.of_kind(kind),
        sealed,
        left_out,
        found,
        tuple(sorted(_shown(key) for key, is_managed in missing.items() if not is_managed)),
        tuple(sorted(different, key=lambda entry: (entry.namespace, entry.name))),
        tuple(sorted(managed)),
        tuple(sorted(extra)),
    )


def _wish(wishes: Wishes, key: Key) -> Object:
    return wishes.load(key) or {}


def _change(kind: Resource, wishes: Wishes, key: Key, live: Object) -> ObjectChange | None:
    changes = diff.compare([(kind, _wish(wishes, key))], [(kind, strip(live))])
    return changes[0] if changes else None


def _digest(obj: Object) -> bytes:
    return digest({name: value for name, value in obj.items() if name != "apiVersion"})


def _key(obj: Mapping[str, Any]) -> Key:
    metadata = obj["metadata"]
    return str(metadata.get("namespace") or ""), str(metadata.get("name") or "")


def _shown(key: Key) -> str:
    return "/".join(part for part in key if part)
