"""Production as its backup has recorded it. A rehearsal is compared with that, and never contacts the live cluster."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.kube.object_diff import TypedObject
from drkit.cluster.topology import ClusterTopology
from drkit.common.errors import NoSuchPoint
from drkit.restore.engine.prepare import Preparation
from drkit.sources.objects.restore.backed_up_objects import read_objects
from drkit.target.live_objects import MANIFESTS_SOURCE
from drkit.target.traffic.routes import HostRoute, find_routes
from drkit.vault.points.applications import Application

_UNUSED_KINDS = frozenset({"Secret", "ConfigMap", "Event", "CustomResourceDefinition", "ReplicaSet"})
"""No check needs them, and they take most of the memory."""


@dataclass(frozen=True, kw_only=True)
class Production:
    """The state that a rehearsal has to reach."""

    topology: ClusterTopology
    applications: Sequence[Application]
    objects: Mapping[str, Sequence[Object]]
    """With their status, by the API path of their collection, such as ``/api/v1/pods``."""

    def of_kind(self, kind: Resource) -> Sequence[Object]:
        return self.objects.get(kind.path, ())

    @property
    def routes(self) -> list[HostRoute]:
        return find_routes(lambda path: self.objects.get(path, ()))


def read_production(preparation: Preparation) -> Production:
    """Read the backups that a prepared restore will use, or raise ``NoSuchPoint`` if they have no objects."""
    backups = preparation.backups
    plan = preparation.plan
    sources = backups.archives(backups.planned(plan))

    objects = defaultdict(list)
    for kind, obj in read_backed_up_objects(preparation, without=_UNUSED_KINDS):
        objects[kind.path].append(obj)

    descriptor = backups.descriptor(backups.catalog.find(plan.point_of(MANIFESTS_SOURCE)))
    return Production(topology=backups.topology(sources), applications=descriptor.applications, objects=dict(objects))


def read_backed_up_objects(preparation: Preparation, *, without: frozenset[str] = frozenset()) -> list[TypedObject]:
    """Return the objects as the API had returned them, except some kinds. Raise ``NoSuchPoint`` if there are none."""
    backups = preparation.backups
    sources = backups.archives(backups.planned(preparation.plan))
    if MANIFESTS_SOURCE not in sources:
        raise NoSuchPoint("there is no backup of the cluster's objects to compare with", "create one: drkit backup")

    def read() -> list[TypedObject]:
        objects = read_objects(backups.vaults, sources[MANIFESTS_SOURCE], warn=lambda _: None)
        return [(kind, obj) for kind, obj in objects if kind.kind not in without]

    return sources.with_fallback(read, backups.reporter.warn)
