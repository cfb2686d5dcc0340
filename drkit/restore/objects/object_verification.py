"""Verify a cluster's objects against a recovery point, kind by kind.

Missing and changed objects are reported, and cluster-managed ones are listed separately. Extra objects are listed but
are not errors, since a new cluster creates objects of its own.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

from drkit.cluster.manifests import list_objects, object_diff, read_export
from drkit.cluster.manifests.list_objects import Spool
from drkit.cluster.manifests.restorable import skip_reason, strip_generated_fields
from drkit.common.errors import KubeRefused
from drkit.restore.objects import cluster_managed, readiness
from drkit.restore.objects.apply_object import object_digest, with_type_meta

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from drkit.cluster.kube.api import KubeApi, Object, Resource
    from drkit.cluster.manifests.list_objects import KindListing
    from drkit.cluster.manifests.object_diff import ObjectChange
    from drkit.restore.objects.apply import Transform
    from drkit.restore.objects.cluster_managed import K3sComponents
    from drkit.restore.objects.object_selection import ObjectEntry, SpooledObjects

    Key = tuple[str, str]


_NOT_FOUND: Final = 404


@dataclass(frozen=True)
class KindVerification:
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
class ObjectVerification:
    """The results for all kinds that have objects."""

    kinds: tuple[KindVerification, ...]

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
class DesiredObjects:
    """The backed-up objects of one kind. ``load`` returns ``None`` for an excluded object."""

    names: Iterable[Key]
    load: Callable[[Key], Object | None]


def verify_kind(
    kind: Resource, desired: DesiredObjects, live: Iterable[Object], components: K3sComponents, *, with_extra: bool
) -> KindVerification:
    """Compare the desired and live objects of one kind.

    Args:
        live: raw objects from the API, consumed once.
        with_extra: also list objects that are not in the backup. Useful only after a full restore.
    """
    digests: dict[Key, bytes] = {}
    left_out = 0
    for key in desired.names:
        obj = desired.load(key)
        if obj is None:
            left_out += 1
        else:
            digests[key] = _digest_without_version(obj)
    sealed = left_out + len(digests)
    different: list[ObjectChange] = []
    managed: list[str] = []
    extra: list[str] = []
    found = 0
    for item in live:
        obj = with_type_meta(item, kind)
        key = _key(obj)
        expected = digests.pop(key, None)
        if expected is None:
            extra += [] if skip_reason(obj, kind) or not with_extra else [_format_key(key)]
            continue
        found += 1
        change = (
            None
            if expected == _digest_without_version(strip_generated_fields(obj))
            else _diff_object(kind, desired, key, obj)
        )
        if change is not None and cluster_managed.managed_reason(kind, _load_desired(desired, key), obj, components):
            managed.append(_format_key(key))
        elif change is not None:
            different.append(change)
    missing = {
        key: bool(cluster_managed.managed_reason(kind, _load_desired(desired, key), None, components))
        for key in digests
    }
    managed += [_format_key(key) for key, is_managed in missing.items() if is_managed]
    return KindVerification(
        list_objects.kind_directory(kind),
        sealed,
        left_out,
        found,
        tuple(sorted(_format_key(key) for key, is_managed in missing.items() if not is_managed)),
        tuple(sorted(different, key=lambda entry: (entry.namespace, entry.name))),
        tuple(sorted(managed)),
        tuple(sorted(extra)),
    )


def _load_desired(desired: DesiredObjects, key: Key) -> Object:
    return desired.load(key) or {}


def _diff_object(kind: Resource, desired: DesiredObjects, key: Key, live: Object) -> ObjectChange | None:
    changes = object_diff.diff_objects([(kind, _load_desired(desired, key))], [(kind, strip_generated_fields(live))])
    return changes[0] if changes else None


def _digest_without_version(obj: Object) -> bytes:
    return object_digest({name: value for name, value in obj.items() if name != "apiVersion"})


def _key(obj: Mapping[str, Any]) -> Key:
    metadata = obj["metadata"]
    return str(metadata.get("namespace") or ""), str(metadata.get("name") or "")


def _format_key(key: Key) -> str:
    return "/".join(part for part in key if part)


def verify_objects(
    api: KubeApi,
    expected: SpooledObjects,
    details: Mapping[str, Any] | None = None,
    transform: Transform = lambda obj: obj,
) -> ObjectVerification:
    """Compare the cluster with the backed-up objects.

    A kind whose count and digest match the descriptor is equal. Other kinds are compared object by object.

    Args:
        details: the descriptor's details, given only for a full restore. Extra objects are then listed.
        transform: returns an object's expected state after workloads are resumed, or ``None`` if it was excluded.

    Raises:
        KubeUnreachable, KubeRefused: the cluster cannot be read.
    """
    entries: dict[Resource, list[ObjectEntry]] = {
        kind: [] for kind in (read_export.exported_kinds(details).values() if details else ())
    }
    for entry in expected.entries:
        entries.setdefault(entry.kind, []).append(entry)
    served = {(resource.group, resource.plural): resource for resource in api.discover().resources}
    components = readiness.read_k3s_components(api)
    results: list[KindVerification] = []
    for kind, kind_entries in sorted(entries.items(), key=lambda item: (item[0].group, item[0].plural)):
        with Spool() as spool:
            live = _list_live(api, kind, served.get((kind.group, kind.plural)), spool)
            if (
                details
                and live is not None
                and _matches_descriptor(live, details["kinds"].get(list_objects.kind_directory(kind)))
            ):
                results.append(
                    KindVerification(list_objects.kind_directory(kind), len(kind_entries), found=len(kind_entries))
                )
                continue
            desired, objects = _desired_objects(expected, kind_entries, transform), _live_objects(live, spool)
            results.append(verify_kind(kind, desired, objects, components, with_extra=bool(details)))
    return ObjectVerification(tuple(result for result in results if result.sealed or result.extra))


def _list_live(api: KubeApi, kind: Resource, served: Resource | None, spool: Spool) -> KindListing | None:
    """List a kind in its backed-up version, else in the served version. Return ``None`` if neither exists."""
    for candidate in dict.fromkeys((kind, served)):
        if candidate is not None:
            try:
                return list_objects.list_kind(api, candidate, spool, lambda: None)
            except KubeRefused as error:
                if error.status != _NOT_FOUND:
                    raise
    return None


def _matches_descriptor(live: KindListing, recorded: Mapping[str, Any] | None) -> bool:
    return recorded is not None and (live.objects, live.digest) == (recorded["objects"], recorded["digest"])


def _desired_objects(objects: SpooledObjects, entries: list[ObjectEntry], transform: Transform) -> DesiredObjects:
    by_name = {(entry.namespace, entry.name): entry for entry in entries}
    return DesiredObjects(tuple(by_name), lambda key: transform(objects.load(by_name[key])))


def _live_objects(live: KindListing | None, spool: Spool) -> Iterator[Object]:
    for record in live.raw if live is not None else ():
        for line in spool.get(record).split(b"\n"):
            if line:
                yield json.loads(line)
