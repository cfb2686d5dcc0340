"""The state of a cluster from which a drill chooses its targets and the endpoints of its probes.

It is read into memory while the drill is planned, and has nothing to do with a snapshot of the datastore. The lists of
Kubernetes objects, such as ``pods``, ``slices`` (EndpointSlices) and ``postgres``, are inherited from ``ClusterView``.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Self

from drkit.availability.drill.cluster_health import HEALTH_VIEWS
from drkit.availability.drill.resolved_scenario import API_SERVICE
from drkit.cluster.views.cluster import ClusterView
from drkit.cluster.views.network import ServiceView, SliceView
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.pods import BudgetView, PodView
from drkit.cluster.views.postgres import PoolerView, PostgresView
from drkit.common.errors import PreflightFailed
from drkit.common.text_format import join_host_port
from drkit.common.values import Ref
from drkit.config.health_section import HealthUrl
from drkit.target.providers.base import TargetHealth

SNAPSHOT_VIEWS = (*HEALTH_VIEWS, PoolerView, ServiceView, SliceView, BudgetView)
"""The kinds of objects that planning a drill needs, for ``ClusterView.read``."""


@dataclass(frozen=True, kw_only=True)
class ClusterSnapshot(ClusterView):
    """The objects of a cluster, and how it is reached from outside.

    Attributes:
        targets: the nodes behind the load balancer; None if no load balancer is known.
        balancer_ports: the ports for which the load balancer reports health checks.
        health: the HTTP URLs under ``health:`` in drkit.yaml. ``tcp_health`` has the other entries.
        kubeconfig_server: such as ``https://192.0.2.10:6443``; empty if probes cannot use it.
        only_database: the PostgreSQL cluster that this drill is limited to; None for all.
        external_etcd: the machines in ``cluster.etcd``, presented as nodes.
    """

    targets: tuple[str, ...] | None = None
    balancer_ports: frozenset[int] = frozenset()
    health: tuple[str, ...] = ()
    tcp_health: tuple[HealthUrl, ...] = ()
    kubeconfig_server: str = ""
    only_database: Ref | None = None
    external_etcd: tuple[NodeView, ...] = ()

    @property
    def etcd_members(self) -> list[NodeView]:
        """The machines of an external etcd if there is one, otherwise the nodes with an embedded member."""
        return list(self.external_etcd) or super().etcd_members

    def with_balancer(self, checks: Sequence[TargetHealth]) -> Self:
        """Return the snapshot with the targets and ports of these health checks, whether healthy or not."""
        targets = tuple(sorted({check.target for check in checks}))
        ports = frozenset(check.port for check in checks)
        return replace(self, targets=targets, balancer_ports=ports)

    @property
    def api(self) -> tuple[str, ...]:
        """The internal API endpoints, such as ``10.0.0.2:6443``.

        They are those of the Service ``default/kubernetes``, or else the first address of each k3s server.
        """
        published: set[str] = set()
        for endpoint_slice in self.slices:
            if endpoint_slice.service == API_SERVICE:
                published.update(_endpoints_of(endpoint_slice))

        if published:
            return tuple(sorted(published))

        return tuple(join_host_port(node.ips[0], node.api_port) for node in self.servers if node.ips)

    @property
    def default_api(self) -> list[str]:
        """At most one URL: that of the kubeconfig's API server, or else of the first internal endpoint."""
        if self.kubeconfig_server:
            return [self.kubeconfig_server]

        endpoints = self.api
        return [f"https://{endpoints[0]}"] if endpoints else []

    @property
    def databases(self) -> list[PostgresView]:
        """The PostgreSQL clusters that a drill may probe and target."""
        if self.only_database is None:
            return list(self.postgres)

        return [cluster for cluster in self.postgres if cluster.ref == self.only_database]

    def instances(self, cluster: PostgresView) -> list[str]:
        """Return the names of a PostgreSQL cluster's pods, including those that have failed."""
        return [pod.name for pod in self.pods if cluster.owns(pod)]

    def primary_pod(self, cluster: PostgresView) -> PodView | None:
        """Return the primary's pod, or None during a failover and while that pod is missing or terminating."""
        for pod in self.pods_of(cluster):
            if pod.name == cluster.primary and not pod.terminating:
                return pod

        return None


def _endpoints_of(endpoint_slice: SliceView) -> Iterator[str]:
    """Yield ``address:port`` for each address and port of a slice, whether ready or not."""
    addresses = [address for endpoint in endpoint_slice.endpoints for address in endpoint.addresses]

    for entry in endpoint_slice.ports:
        for address in addresses:
            if address and entry.port:
                yield join_host_port(address, entry.port)


def find_postgres(label: str, name: str | None, snapshot: ClusterSnapshot) -> PostgresView:
    """Return the PostgreSQL cluster ``namespace/name``, or the only one if ``name`` is None.

    Args:
        label: the prefix for error messages, such as ``probe sql-write``.

    Raises:
        PreflightFailed: there is not exactly one match.
    """
    matches = [cluster for cluster in snapshot.databases if name is None or str(cluster.ref) == name]
    available = ", ".join(str(cluster.ref) for cluster in snapshot.databases)

    if not matches:
        name_filter = f"called {name}" if name else "found"
        raise PreflightFailed(
            f"{label}: no CloudNativePG cluster {name_filter}; available: {available or 'none'}",
            "`kubectl get clusters.postgresql.cnpg.io --all-namespaces` lists the clusters",
        )

    if len(matches) > 1:
        raise PreflightFailed(
            f"{label}: expected one PostgreSQL cluster; there are {available}", "choose one: --cluster NAMESPACE/NAME"
        )

    return matches[0]


def find_primary(label: str, name: str | None, snapshot: ClusterSnapshot) -> PodView:
    """Return the primary pod of the cluster that ``find_postgres`` selects.

    Raises:
        PreflightFailed: the cluster was not found or currently has no primary.
    """
    cluster = find_postgres(label, name, snapshot)
    pod = snapshot.primary_pod(cluster)
    if pod is None or not pod.node:
        raise PreflightFailed(
            f"{label}: {cluster.ref} has no primary now",
            f"check its status: kubectl get clusters.postgresql.cnpg.io -n {cluster.namespace} {cluster.name}",
        )

    return pod
