"""The state of a cluster from which a drill chooses its targets and the endpoints of its probes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Self

from drkit.cluster.views.cluster import ClusterView
from drkit.cluster.views.network import ServiceView, SliceView
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.pods import BudgetView, PodView
from drkit.cluster.views.postgres import PoolerView, PostgresView
from drkit.common.errors import PreflightFailed
from drkit.common.text_format import join_host_port
from drkit.common.values import Ref
from drkit.config.health_section import HealthUrl
from drkit.drill.cluster_health import HEALTH_VIEWS
from drkit.drill.resolved_scenario import API_SERVICE
from drkit.providers.base import TargetHealth

SNAPSHOT_VIEWS = (*HEALTH_VIEWS, PoolerView, ServiceView, SliceView, BudgetView)


@dataclass(frozen=True, kw_only=True)
class ClusterSnapshot(ClusterView):
    """The objects of a cluster, and how it is reached from outside.

    Attributes:
        targets: the nodes behind the load balancer; None if no load balancer is known.
        health: the HTTP URLs under ``health:`` in drkit.yaml. ``tcp_health`` has the other entries.
        kubeconfig_server: such as ``https://192.0.2.10:6443``; empty if probes cannot use it.
        only_database: the PostgreSQL cluster that ``drills.database`` limits drills to.
        external_etcd: the hosts in ``cluster.etcd``.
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
        return list(self.external_etcd) or super().etcd_members

    def with_balancer(self, checks: Sequence[TargetHealth]) -> Self:
        targets = tuple(sorted({check.target for check in checks}))
        return replace(self, targets=targets, balancer_ports=frozenset(check.port for check in checks))

    @property
    def api(self) -> tuple[str, ...]:
        """The internal API endpoints, such as ``10.0.0.2:6443``."""
        published = {
            join_host_port(address, entry.port)
            for endpoint_slice in self.slices
            if endpoint_slice.service == API_SERVICE
            for entry in endpoint_slice.ports
            for endpoint in endpoint_slice.endpoints
            for address in endpoint.addresses
            if address and entry.port
        }
        from_nodes = (join_host_port(node.ips[0], node.api_port) for node in self.servers if node.ips)
        return tuple(sorted(published) or from_nodes)

    @property
    def default_api(self) -> list[str]:
        """The URL of the kubeconfig's server, or else of the first internal endpoint, if there is one."""
        return [self.kubeconfig_server] if self.kubeconfig_server else [f"https://{first}" for first in self.api[:1]]

    @property
    def databases(self) -> list[PostgresView]:
        """The PostgreSQL clusters that a drill may probe and target."""
        return [cluster for cluster in self.postgres if self.only_database in {None, cluster.ref}]

    def instances(self, cluster: PostgresView) -> list[str]:
        """Return the names of a PostgreSQL cluster's pods, including those that have failed."""
        return [pod.name for pod in self.pods if cluster.owns(pod)]

    def primary_pod(self, cluster: PostgresView) -> PodView | None:
        return next((pod for pod in self.pods_of(cluster) if pod.name == cluster.primary and not pod.terminating), None)


def find_postgres(label: str, name: str | None, snapshot: ClusterSnapshot) -> PostgresView:
    """Return the PostgreSQL cluster ``namespace/name``, or the only one if ``name`` is None.

    Args:
        label: the prefix for error messages.

    Raises:
        PreflightFailed: there is not exactly one match.
    """
    matches = [cluster for cluster in snapshot.databases if name in {None, str(cluster.ref)}]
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
