"""An immutable view of a cluster's nodes, pods, services and databases, for choosing drill targets.

API objects are untrusted: objects without a name are skipped, and fields of the wrong type count as missing.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeVar

from drkit.cluster import fields
from drkit.cluster.cnpg import CLUSTER_LABEL, POOLER_LABEL
from drkit.cluster.k3s import API_PORT

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from drkit.cluster.kube import Object

_ROLE = "node-role.kubernetes.io/"
_SERVER_ROLES = frozenset({"control-plane", "master"})


@dataclass(frozen=True)
class Node:
    """A node. ``roles`` is empty for a worker, and ``addresses`` lists internal addresses first."""

    name: str
    roles: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    ready: bool = True
    schedulable: bool = True
    pod_ranges: tuple[str, ...] = ()

    @property
    def is_server(self) -> bool:
        return bool(_SERVER_ROLES & set(self.roles))


@dataclass(frozen=True)
class Pod:
    """A pod that is not terminating. ``node`` is empty until it is scheduled."""

    namespace: str
    name: str
    node: str = ""
    ready: bool = True
    labels: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


@dataclass(frozen=True)
class Postgres:
    """A CloudNativePG cluster with the names of its pods. ``primary`` is empty during a failover."""

    namespace: str
    name: str
    primary: str
    instances: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


@dataclass(frozen=True)
class Pooler:
    """A CloudNativePG pooler. ``kind`` is ``rw`` or ``ro``."""

    namespace: str
    name: str
    cluster: str
    kind: str = "rw"


@dataclass(frozen=True)
class Service:
    """A Service with a cluster IP."""

    namespace: str
    name: str
    address: str
    ports: tuple[int, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


@dataclass(frozen=True)
class Snapshot:
    """A cluster at one point in time, with objects sorted by name.

    Attributes:
        api: the internal API endpoints, such as ``10.0.0.2:6443``.
        targets: the nodes behind the load balancer; None if no load balancer is known.
        health: the URLs under ``health:`` in drkit.yaml.
        servers: the kubeconfig's servers, such as ``https://192.0.2.10:6443``.
    """

    nodes: tuple[Node, ...]
    pods: tuple[Pod, ...] = ()
    postgres: tuple[Postgres, ...] = ()
    poolers: tuple[Pooler, ...] = ()
    services: tuple[Service, ...] = ()
    api: tuple[str, ...] = ()
    targets: tuple[str, ...] | None = None
    health: tuple[str, ...] = ()
    servers: tuple[str, ...] = ()

    def node(self, name: str) -> Node | None:
        return next((node for node in self.nodes if node.name == name), None)

    def pod(self, namespace: str, name: str) -> Pod | None:
        return next((pod for pod in self.pods if (pod.namespace, pod.name) == (namespace, name)), None)

    def poolers_of(self, cluster: Postgres) -> tuple[Pooler, ...]:
        return tuple(
            pooler for pooler in self.poolers if (pooler.namespace, pooler.cluster) == (cluster.namespace, cluster.name)
        )

    def pods_of_pooler(self, pooler: Pooler) -> tuple[Pod, ...]:
        return tuple(
            pod
            for pod in self.pods
            if pod.namespace == pooler.namespace and pod.labels.get(POOLER_LABEL) == pooler.name
        )


def from_objects(
    nodes: Iterable[Object],
    pods: Iterable[Object],
    clusters: Iterable[Object] = (),
    poolers: Iterable[Object] = (),
    services: Iterable[Object] = (),
    endpoint_slices: Iterable[Object] = (),
) -> Snapshot:
    """Build a snapshot from API objects.

    Args:
        endpoint_slices: should include those of ``default/kubernetes``. Otherwise the API is assumed on port 6443 of
            each server.
    """
    parsed_nodes = _sorted(_node(node) for node in nodes)
    instances = tuple(pods)
    return Snapshot(
        parsed_nodes,
        _sorted(_pod(pod) for pod in instances),
        _sorted(_postgres(cluster, instances) for cluster in clusters),
        _sorted(_pooler(pooler) for pooler in poolers),
        _sorted(_service(service) for service in services),
        _api(endpoint_slices)
        or tuple(at(node.addresses[0], API_PORT) for node in parsed_nodes if node.is_server and node.addresses),
    )


Named = TypeVar("Named", Node, Pod, Postgres, Pooler, Service)


def _sorted(found: Iterable[Named]) -> tuple[Named, ...]:
    """Sort by namespace and name, dropping items without a name."""
    return tuple(
        sorted((item for item in found if item.name), key=lambda item: (getattr(item, "namespace", ""), item.name))
    )


def _node(given: Object) -> Node:
    labels = fields.strings(given, "metadata", "labels")
    spec = fields.mapping(given, "spec")
    addresses = [
        (fields.text(entry, "type"), fields.text(entry, "address"))
        for entry in fields.items(given, "status", "addresses")
        if fields.text(entry, "type") in _ADDRESSES and fields.text(entry, "address")
    ]
    ranges = [cidr for cidr in fields.items(spec, "podCIDRs") if isinstance(cidr, str)]
    return Node(
        fields.text(given, "metadata", "name"),
        tuple(sorted(label.removeprefix(_ROLE) for label in labels if label.startswith(_ROLE))),
        tuple(address for _, address in sorted(addresses, key=lambda entry: _ADDRESSES.index(entry[0]))),
        fields.condition(given, "Ready"),
        not spec.get("unschedulable"),
        tuple(ranges or filter(None, [fields.text(spec, "podCIDR")])),
    )


_ADDRESSES = ("InternalIP", "ExternalIP")


def _pod(given: Object) -> Pod:
    ended = fields.text(given, "status", "phase") in _ENDED
    terminating = ended or bool(fields.mapping(given, "metadata").get("deletionTimestamp"))
    return Pod(
        fields.text(given, "metadata", "namespace"),
        "" if terminating else fields.text(given, "metadata", "name"),
        fields.text(given, "spec", "nodeName"),
        fields.condition(given, "Ready"),
        fields.strings(given, "metadata", "labels"),
    )


_ENDED = frozenset({"Succeeded", "Failed"})


def _postgres(given: Object, pods: Iterable[Object]) -> Postgres:
    namespace, name = fields.text(given, "metadata", "namespace"), fields.text(given, "metadata", "name")
    primary, target = fields.text(given, "status", "currentPrimary"), fields.text(given, "status", "targetPrimary")
    instances = sorted(
        fields.text(pod, "metadata", "name")
        for pod in pods
        if fields.text(pod, "metadata", "namespace") == namespace
        # Pooler pods carry the cluster label too.
        and fields.strings(pod, "metadata", "labels").get(CLUSTER_LABEL) == name
        and not fields.strings(pod, "metadata", "labels").get(POOLER_LABEL)
        and not any(fields.text(owner, "kind") == "Job" for owner in fields.items(pod, "metadata", "ownerReferences"))
    )
    return Postgres(namespace, name, primary if primary == target else "", tuple(filter(None, instances)))


def _pooler(given: Object) -> Pooler:
    return Pooler(
        fields.text(given, "metadata", "namespace"),
        fields.text(given, "metadata", "name"),
        fields.text(given, "spec", "cluster", "name"),
        fields.text(given, "spec", "type") or "rw",
    )


def _service(given: Object) -> Service:
    address = fields.text(given, "spec", "clusterIP")
    return Service(
        fields.text(given, "metadata", "namespace"),
        fields.text(given, "metadata", "name") if address not in {"", "None"} else "",
        address,
        tuple(filter(None, (fields.whole(port, "port") for port in fields.items(given, "spec", "ports")))),
        fields.strings(given, "metadata", "labels"),
    )


def _api(slices: Iterable[Object]) -> tuple[str, ...]:
    endpoints = set()
    for endpoint_slice in slices:
        if (
            fields.text(endpoint_slice, "metadata", "namespace"),
            fields.strings(endpoint_slice, "metadata", "labels").get(_SLICE_LABEL),
        ) != _API_SERVICE:
            continue
        ports = [port for port in (fields.whole(entry, "port") for entry in fields.items(endpoint_slice, "ports")) if port]
        for endpoint in fields.items(endpoint_slice, "endpoints"):
            addresses = [
                address for address in fields.items(endpoint, "addresses") if isinstance(address, str) and address
            ]
            endpoints |= {at(address, port) for address in addresses for port in ports}
    return tuple(sorted(endpoints))


_SLICE_LABEL = "kubernetes.io/service-name"
_API_SERVICE = ("default", "kubernetes")


def at(address: str, port: int) -> str:
    """Return ``address:port``, with brackets around an IPv6 address."""
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
