"""An immutable view of a cluster's nodes, pods, services and databases, for choosing drill targets.

API objects are untrusted: objects without a name are skipped, and fields of the wrong type count as missing.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import TypeVar

from drkit.cluster.cnpg import CLUSTER_LABEL, POOLER_LABEL
from drkit.cluster.k3s import API_PORT, CLIENT_PORT, node_api_port, node_client_port
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.common.errors import PreflightFailed
from drkit.common.text_format import join_host_port
from drkit.drill import cluster_health
from drkit.drill.cluster_health import POOLER, SERVICE, SLICE, Objects
from drkit.providers.provider import TargetHealth

_ROLE = "node-role.kubernetes.io/"
_SERVER_ROLES = frozenset({"control-plane", "master"})
_ADDRESS_TYPES = ("InternalIP", "ExternalIP")
_TERMINAL_PHASES = frozenset({"Succeeded", "Failed"})
_SLICE_LABEL = "kubernetes.io/service-name"
_API_SERVICE = ("default", "kubernetes")


@dataclass(frozen=True)
class NodeInfo:
    """A node. ``roles`` is empty for a worker, and ``addresses`` lists internal addresses first."""

    name: str
    roles: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    _: KW_ONLY
    ready: bool = True
    schedulable: bool = True
    pod_ranges: tuple[str, ...] = ()
    api_port: int = API_PORT
    client_port: int = CLIENT_PORT

    @property
    def is_server(self) -> bool:
        return bool(_SERVER_ROLES & set(self.roles))


@dataclass(frozen=True)
class PodInfo:
    """A pod that is not terminating. ``node`` is empty until it is scheduled."""

    namespace: str
    name: str
    node: str = ""
    _: KW_ONLY
    ready: bool = True
    labels: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


@dataclass(frozen=True)
class PostgresInfo:
    """A CloudNativePG cluster with the names of its pods. ``primary`` is empty during a failover."""

    namespace: str
    name: str
    primary: str
    instances: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


@dataclass(frozen=True)
class PoolerInfo:
    """A CloudNativePG pooler. ``kind`` is ``rw`` or ``ro``."""

    namespace: str
    name: str
    cluster: str
    kind: str = "rw"


@dataclass(frozen=True)
class ServiceInfo:
    """A Service with a cluster IP."""

    namespace: str
    name: str
    address: str
    ports: tuple[int, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


@dataclass(frozen=True)
class ClusterSnapshot:
    """A cluster at one point in time, with objects sorted by name.

    Attributes:
        api: the internal API endpoints, such as ``10.0.0.2:6443``.
        targets: the nodes behind the load balancer; None if no load balancer is known.
        health: the URLs under ``health:`` in drkit.yaml.
        servers: the kubeconfig's servers, such as ``https://192.0.2.10:6443``.
    """

    nodes: tuple[NodeInfo, ...]
    pods: tuple[PodInfo, ...] = ()
    postgres: tuple[PostgresInfo, ...] = ()
    poolers: tuple[PoolerInfo, ...] = ()
    services: tuple[ServiceInfo, ...] = ()
    api: tuple[str, ...] = ()
    targets: tuple[str, ...] | None = None
    health: tuple[str, ...] = ()
    servers: tuple[str, ...] = ()

    def node(self, name: str) -> NodeInfo | None:
        return next((node for node in self.nodes if node.name == name), None)

    def pod(self, namespace: str, name: str) -> PodInfo | None:
        return next((pod for pod in self.pods if (pod.namespace, pod.name) == (namespace, name)), None)

    def poolers_of(self, cluster: PostgresInfo) -> tuple[PoolerInfo, ...]:
        return tuple(
            pooler for pooler in self.poolers if (pooler.namespace, pooler.cluster) == (cluster.namespace, cluster.name)
        )

    def pods_of_pooler(self, pooler: PoolerInfo) -> tuple[PodInfo, ...]:
        return tuple(
            pod
            for pod in self.pods
            if pod.namespace == pooler.namespace and pod.labels.get(POOLER_LABEL) == pooler.name
        )


def snapshot_from_objects(
    nodes: Iterable[Object],
    pods: Iterable[Object],
    clusters: Iterable[Object] = (),
    poolers: Iterable[Object] = (),
    services: Iterable[Object] = (),
    endpoint_slices: Iterable[Object] = (),
) -> ClusterSnapshot:
    """Build a snapshot from API objects.

    Args:
        endpoint_slices: should include those of ``default/kubernetes``. Otherwise each server's Node gives the
            address and port of its API.
    """
    parsed_nodes = _sorted(_parse_node(node) for node in nodes)
    all_pods = tuple(pods)
    return ClusterSnapshot(
        parsed_nodes,
        _sorted(_parse_pod(pod) for pod in all_pods),
        _sorted(_parse_postgres(cluster, all_pods) for cluster in clusters),
        _sorted(_parse_pooler(pooler) for pooler in poolers),
        _sorted(_parse_service(service) for service in services),
        _api_endpoints(endpoint_slices)
        or tuple(
            join_host_port(node.addresses[0], node.api_port)
            for node in parsed_nodes
            if node.is_server and node.addresses
        ),
    )


Named = TypeVar("Named", NodeInfo, PodInfo, PostgresInfo, PoolerInfo, ServiceInfo)


def _sorted(items: Iterable[Named]) -> tuple[Named, ...]:
    """Sort by namespace and name, dropping items without a name."""
    return tuple(
        sorted((item for item in items if item.name), key=lambda item: (getattr(item, "namespace", ""), item.name))
    )


def _parse_node(node: Object) -> NodeInfo:
    labels = fields.labels(node)
    spec = fields.mapping(node, "spec")
    addresses = [
        (fields.text(entry, "type"), fields.text(entry, "address"))
        for entry in fields.items(node, "status", "addresses")
        if fields.text(entry, "type") in _ADDRESS_TYPES and fields.text(entry, "address")
    ]
    ranges = [cidr for cidr in fields.items(spec, "podCIDRs") if isinstance(cidr, str)]
    return NodeInfo(
        fields.name(node),
        tuple(sorted(label.removeprefix(_ROLE) for label in labels if label.startswith(_ROLE))),
        tuple(address for _, address in sorted(addresses, key=lambda entry: _ADDRESS_TYPES.index(entry[0]))),
        ready=fields.has_condition(node, "Ready"),
        schedulable=not spec.get("unschedulable"),
        pod_ranges=tuple(ranges or filter(None, [fields.text(spec, "podCIDR")])),
        api_port=node_api_port(node),
        client_port=node_client_port(node),
    )


def _parse_pod(pod: Object) -> PodInfo:
    ended = fields.text(pod, "status", "phase") in _TERMINAL_PHASES
    terminating = ended or bool(fields.mapping(pod, "metadata").get("deletionTimestamp"))
    return PodInfo(
        fields.namespace(pod),
        "" if terminating else fields.name(pod),
        fields.text(pod, "spec", "nodeName"),
        ready=fields.has_condition(pod, "Ready"),
        labels=fields.labels(pod),
    )


def _parse_postgres(cluster: Object, pods: Iterable[Object]) -> PostgresInfo:
    namespace, name = fields.namespace(cluster), fields.name(cluster)
    primary, target = fields.text(cluster, "status", "currentPrimary"), fields.text(cluster, "status", "targetPrimary")
    instances = sorted(
        fields.name(pod)
        for pod in pods
        if fields.namespace(pod) == namespace
        # Pooler pods carry the cluster label too.
        and fields.labels(pod).get(CLUSTER_LABEL) == name
        and not fields.labels(pod).get(POOLER_LABEL)
        and not any(fields.text(owner, "kind") == "Job" for owner in fields.items(pod, "metadata", "ownerReferences"))
    )
    return PostgresInfo(namespace, name, primary if primary == target else "", tuple(filter(None, instances)))


def _parse_pooler(pooler: Object) -> PoolerInfo:
    return PoolerInfo(
        fields.namespace(pooler),
        fields.name(pooler),
        fields.text(pooler, "spec", "cluster", "name"),
        fields.text(pooler, "spec", "type") or "rw",
    )


def _parse_service(service: Object) -> ServiceInfo:
    address = fields.text(service, "spec", "clusterIP")
    return ServiceInfo(
        fields.namespace(service),
        fields.name(service) if address not in {"", "None"} else "",
        address,
        tuple(filter(None, (fields.integer(port, "port") for port in fields.items(service, "spec", "ports")))),
        fields.labels(service),
    )


def _api_endpoints(slices: Iterable[Object]) -> tuple[str, ...]:
    endpoints = set()
    for endpoint_slice in slices:
        service = fields.namespace(endpoint_slice), fields.labels(endpoint_slice).get(_SLICE_LABEL)
        if service != _API_SERVICE:
            continue
        ports = [
            port for port in (fields.integer(entry, "port") for entry in fields.items(endpoint_slice, "ports")) if port
        ]
        for endpoint in fields.items(endpoint_slice, "endpoints"):
            addresses = [
                address for address in fields.items(endpoint, "addresses") if isinstance(address, str) and address
            ]
            endpoints |= {join_host_port(address, port) for address in addresses for port in ports}
    return tuple(sorted(endpoints))


def find_postgres(label: str, name: str | None, snapshot: ClusterSnapshot) -> PostgresInfo:
    """Return the PostgreSQL cluster ``namespace/name``, or the only one if ``name`` is None.

    Args:
        label: the prefix for error messages.

    Raises:
        PreflightFailed: there is not exactly one match.
    """
    matches = [cluster for cluster in snapshot.postgres if name in {None, str(cluster)}]
    available = ", ".join(map(str, snapshot.postgres))
    if not matches:
        name_filter = f"called {name}" if name else "found"
        raise PreflightFailed(
            f"{label}: no CloudNativePG cluster {name_filter}; available: {available or 'none'}",
            "`kubectl get clusters.postgresql.cnpg.io --all-namespaces` lists the clusters",
        )
    if len(matches) > 1:
        raise PreflightFailed(
            f"{label}: expected one PostgreSQL cluster; there are {available}", "name one: `cluster: NAMESPACE/NAME`"
        )
    return matches[0]


def find_primary(label: str, name: str | None, snapshot: ClusterSnapshot) -> PodInfo:
    """Return the primary pod of the cluster that ``find_postgres`` selects.

    Raises:
        PreflightFailed: the cluster was not found or currently has no primary.
    """
    cluster = find_postgres(label, name, snapshot)
    pod = snapshot.pod(cluster.namespace, cluster.primary)
    if pod is None or not pod.node:
        raise PreflightFailed(
            f"{label}: {cluster} has no primary now",
            f"check its status: kubectl get clusters.postgresql.cnpg.io -n {cluster.namespace} {cluster.name}",
        )
    return pod


def primary_pods(snapshot: ClusterSnapshot) -> list[PodInfo]:
    """Return the primary pods of all PostgreSQL clusters."""
    pods = (snapshot.pod(cluster.namespace, cluster.primary) for cluster in snapshot.postgres)
    return [pod for pod in pods if pod is not None]


def take_snapshot(
    by_kind: Objects,
    *,
    targets: Iterable[TargetHealth] | None = None,
    health: Sequence[str] = (),
    servers: Sequence[str] = (),
) -> ClusterSnapshot:
    """Return the snapshot from which targets and probe endpoints are chosen.

    Args:
        by_kind: the result of ``list_objects``.
        targets: the load balancer's health checks; None without a load balancer.
        health: the URLs under ``health:`` in drkit.yaml.
        servers: the kubeconfig's server URLs. If empty, the first internal API endpoint is used.
    """
    base = snapshot_from_objects(
        by_kind.get(cluster_health.NODE, ()),
        by_kind.get(cluster_health.POD, ()),
        by_kind.get(cluster_health.CLUSTER, ()),
        by_kind.get(POOLER, ()),
        by_kind.get(SERVICE, ()),
        by_kind.get(SLICE, ()),
    )
    names = None if targets is None else tuple(sorted({check.target for check in targets}))
    server_urls = tuple(servers) or tuple(f"https://{endpoint}" for endpoint in base.api[:1])
    return replace(base, targets=names, health=tuple(health), servers=server_urls)
