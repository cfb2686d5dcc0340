"""The objects of a cluster at one time, and the relations between them.

Audits and drills judge a cluster by these. ``ClusterView().read(api, [NodeView, PodView])`` lists two kinds, and no
other method sends a request. A relation needs all of its kinds: without ``PodView``, ``pods_of`` finds nothing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import chain
from operator import attrgetter
from typing import Any, NamedTuple, Self

from drkit.cluster.kube.api import KubeApi
from drkit.cluster.views.base import ObjectView
from drkit.cluster.views.data import ChartConfigView, ClaimView, ConfigMapView, VolumeView
from drkit.cluster.views.network import IngressView, NetworkPolicyView, ServiceView, SliceView
from drkit.cluster.views.nodes import NodeView, UpgradePlanView
from drkit.cluster.views.pods import BudgetView, PodView
from drkit.cluster.views.postgres import PoolerView, PostgresView
from drkit.cluster.views.workloads import WORKLOAD_VIEWS, WorkloadView
from drkit.common.values import Ref

_LIST_THREADS = 4
_FIELD_BY_VIEW: dict[type[ObjectView], str] = {
    NodeView: "nodes",
    PodView: "pods",
    **dict.fromkeys(WORKLOAD_VIEWS, "workloads"),
    BudgetView: "budgets",
    PostgresView: "postgres",
    PoolerView: "poolers",
    ServiceView: "services",
    SliceView: "slices",
    IngressView: "ingresses",
    ClaimView: "claims",
    VolumeView: "volumes",
    ConfigMapView: "config_maps",
    ChartConfigView: "chart_configs",
    NetworkPolicyView: "network_policies",
    UpgradePlanView: "upgrade_plans",
}
"""The field of ``ClusterView`` that holds the objects of each kind."""
ALL_VIEWS = tuple(_FIELD_BY_VIEW)


class IngressRoute(NamedTuple):
    """A host and path of an Ingress, and the workload that serves them."""

    host: str
    """Empty if the route applies to all hosts."""
    path: str
    workload: WorkloadView


@dataclass(frozen=True, kw_only=True)
class ClusterView:
    """The objects of each kind, sorted by namespace and name. A kind that was not listed is empty."""

    nodes: tuple[NodeView, ...] = ()
    pods: tuple[PodView, ...] = ()
    workloads: tuple[WorkloadView, ...] = ()
    budgets: tuple[BudgetView, ...] = ()
    postgres: tuple[PostgresView, ...] = ()
    poolers: tuple[PoolerView, ...] = ()
    services: tuple[ServiceView, ...] = ()
    slices: tuple[SliceView, ...] = ()
    ingresses: tuple[IngressView, ...] = ()
    claims: tuple[ClaimView, ...] = ()
    volumes: tuple[VolumeView, ...] = ()
    config_maps: tuple[ConfigMapView, ...] = ()
    chart_configs: tuple[ChartConfigView, ...] = ()
    network_policies: tuple[NetworkPolicyView, ...] = ()
    upgrade_plans: tuple[UpgradePlanView, ...] = ()

    def with_objects(self, objects: Iterable[ObjectView]) -> Self:
        """Return a new view in which these objects replace those of their kinds.

        A kind without new objects keeps its old ones. Deployments, StatefulSets and DaemonSets count as one kind.
        """
        by_field: defaultdict[str, list[ObjectView]] = defaultdict(list)
        for view in sorted(objects, key=attrgetter("ref")):
            by_field[_FIELD_BY_VIEW[type(view)]].append(view)

        changes: dict[str, Any] = {name: tuple(views) for name, views in by_field.items()}
        return replace(self, **changes)

    def read(self, api: KubeApi, kinds: Iterable[type[ObjectView]]) -> Self:
        """Return a new view with the cluster's objects of further kinds.

        Raises:
            KubeUnreachable: the API does not respond.
            KubeRefused: listing is denied.
        """
        with ThreadPoolExecutor(_LIST_THREADS, "list") as pool:
            objects_by_kind = pool.map(lambda kind: kind.read_all(api), kinds)
            return self.with_objects(chain.from_iterable(objects_by_kind))

    @property
    def servers(self) -> list[NodeView]:
        """The nodes that run a k3s server."""
        return [node for node in self.nodes if node.is_server]

    @property
    def agents(self) -> list[NodeView]:
        """The nodes that run no k3s server."""
        return [node for node in self.nodes if not node.is_server]

    @property
    def etcd_members(self) -> list[NodeView]:
        """The nodes that run the embedded etcd; empty with another datastore."""
        return [node for node in self.nodes if node.is_etcd_member]

    def node(self, name: str) -> NodeView | None:
        return next((node for node in self.nodes if node.name == name), None)

    def service(self, ref: Ref) -> ServiceView | None:
        return next((service for service in self.services if service.ref == ref), None)

    def pods_of(self, owner: WorkloadView | PostgresView | PoolerView) -> list[PodView]:
        """Return the owner's pods that have not ended."""
        return [pod for pod in self.pods if owner.owns(pod) and not pod.has_ended]

    def nodes_of(self, owner: WorkloadView | PostgresView | PoolerView) -> list[str]:
        """Return the node of each of the owner's scheduled pods, sorted and with duplicates."""
        return sorted(pod.node for pod in self.pods_of(owner) if pod.node)

    def poolers_of(self, cluster: PostgresView) -> list[PoolerView]:
        return [pooler for pooler in self.poolers if pooler.cluster == cluster.ref]

    def workload_behind(self, service: ServiceView) -> WorkloadView | None:
        """Return the first workload whose pods the Service selects, or None."""
        for workload in self.workloads:
            if service.selects(workload.namespace, workload.pod_labels):
                return workload

        return None

    def routes(self) -> list[IngressRoute]:
        """Return the routes of all Ingresses that lead to a workload, longest path first."""
        routes = []
        for ingress in self.ingresses:
            for backend in ingress.backends():
                service = self.service(backend.service)
                if service is None:
                    continue

                workload = self.workload_behind(service)
                if workload is not None:
                    routes.append(IngressRoute(backend.host, backend.path, workload))

        return sorted(routes, key=lambda route: (-len(route.path), route.host, route.workload.ref))
