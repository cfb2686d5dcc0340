"""Verify a cluster's objects."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

from drkit.errors import KubeRefused
from drkit.manifests import listing as listings
from drkit.manifests import paths
from drkit.manifests import read as exports
from drkit.manifests.spool import Spool
from drkit.restore.objects import awaited, compare
from drkit.restore.objects.compare import KindProof, Proof, Wishes

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from drkit.cluster.kube import Api, Object, Resource
    from drkit.manifests.listing import Listing
    from drkit.restore.objects.apply import Transform
    from drkit.restore.objects.gather import Entry, Gathered

_NOT_FOUND: Final = 404


def prove(
    api: Api,
    gathered: Gathered,
    details: Mapping[str, Any] | None = None,
    transform: Transform = lambda obj: obj,
) -> Proof:
    """Compare the cluster with the backed-up objects.

    A kind whose count and digest match the descriptor is equal. Other kinds are compared object by object.

    Args:
        details: the descriptor's details, given only for a full restore. Extra objects are then listed.
        transform: returns an object's expected state after workloads are resumed, or ``None`` if it was excluded.

    Raises:
        KubeUnreachable, KubeRefused: the cluster cannot be read.
    """
    entries: dict[Resource, list[Entry]] = {kind: [] for kind in (exports.kinds(details).values() if details else ())}
    for entry in gathered.entries:
        entries.setdefault(entry.kind, []).append(entry)
    served = {(resource.group, resource.plural): resource for resource in api.discover().resources}
    components = awaited.own(api)
    results: list[KindProof] = []
    for kind, kind_entries in sorted(entries.items(), key=lambda item: (item[0].group, item[0].plural)):
        with Spool() as spool:
            live = _read(api, kind, served.get((kind.group, kind.plural)), spool)
            if details and live is not None and _is_as_sealed(live, details["kinds"].get(paths.of_kind(kind))):
                results.append(KindProof(paths.of_kind(kind), len(kind_entries), found=len(kind_entries)))
                continue
            desired, objects = _wishes(gathered, kind_entries, transform), _objects(live, spool)
            results.append(compare.of_kind(kind, desired, objects, components, with_extra=bool(details)))
    return Proof(tuple(result for result in results if result.sealed or result.extra))


def _read(api: Api, kind: Resource, served: Resource | None, spool: Spool) -> Listing | None:
    """List a kind in its backed-up version, else in the served version. Return ``None`` if neither exists."""
    for candidate in dict.fromkeys((kind, served)):
        if candidate is not None:
            try:
                return listings.read(api, candidate, spool, lambda: None)
            except KubeRefused as error:
                if error.status != _NOT_FOUND:
                    raise
    return None


def _is_as_sealed(live: Listing, sealed: Mapping[str, Any] | None) -> bool:
    return sealed is not None and (live.objects, live.digest) == (sealed["objects"], sealed["digest"])


def _wishes(gathered: Gathered, entries: list[Entry], transform: Transform) -> Wishes:
    by_name = {(entry.namespace, entry.name): entry for entry in entries}
    return Wishes(tuple(by_name), lambda key: transform(gathered.load(by_name[key])))


def _objects(live: Listing | None, spool: Spool) -> Iterator[Object]:
    for record in live.raw if live is not None else ():
        for line in spool.get(record).split(b"\n"):
            if line:
                yield json.loads(line)
