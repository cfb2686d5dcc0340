"""Views of cluster objects for tests."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any

from drkit.availability.drill.snapshot import ClusterSnapshot
from drkit.cluster.kube.api import Object
from drkit.cluster.views.base import ObjectView, StatusCondition
from drkit.cluster.views.cluster import ALL_VIEWS
from drkit.cluster.views.network import ServicePort, ServiceView
from drkit.cluster.views.nodes import NodeAddress, NodeView
from drkit.cluster.views.pods import PodView
from drkit.cluster.views.postgres import PostgresView


def views_of(documents: Mapping[str, Iterable[Object]]) -> list[ObjectView]:
    """Return the views of documents that are given by kind, or by ``plural.group``."""
    return [
        view.of(document)
        for view in ALL_VIEWS
        for key in (view.resource.kind, f"{view.resource.plural}.{view.resource.group}".removesuffix("."))
        for document in documents.get(key, ())
    ]


def snapshot_of(documents: Mapping[str, Iterable[Object]]) -> ClusterSnapshot:
    return ClusterSnapshot().with_objects(views_of(documents))


def readiness(*, ready: bool, since: datetime | None = None) -> tuple[StatusCondition, ...]:
    return (StatusCondition(type="Ready", status=str(ready), last_transition_time=since),)


def make_node(
    name: str, roles: Iterable[str] = (), ips: Iterable[str] = (), *, ready: bool = True, **other: Any
) -> NodeView:
    return NodeView(
        name=name,
        labels={f"node-role.kubernetes.io/{role}": "true" for role in roles},
        addresses=tuple(NodeAddress(type="InternalIP", address=ip) for ip in ips),
        conditions=readiness(ready=ready),
        **other,
    )


def make_pod(namespace: str, name: str, node: str = "", *, ready: bool = True, **other: Any) -> PodView:
    return PodView(namespace=namespace, name=name, node=node, conditions=readiness(ready=ready), **other)


def make_postgres(namespace: str, name: str, primary: str) -> PostgresView:
    return PostgresView(namespace=namespace, name=name, current_primary=primary, target_primary=primary)


def make_service(namespace: str, name: str, ip: str, ports: Iterable[int], **other: Any) -> ServiceView:
    entries = tuple(ServicePort(port=port) for port in ports)
    return ServiceView(namespace=namespace, name=name, cluster_ip=ip, ports=entries, **other)
