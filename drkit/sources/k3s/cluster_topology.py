"""Source ``topology``: the nodes and the infrastructure around them, as one JSON document."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

from drkit.cluster import node_pools
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, list_if_served, list_items
from drkit.cluster.nodes import inventory
from drkit.cluster.nodes.base import Node
from drkit.common.errors import DrkitError, SourceFailed, VerificationFailed
from drkit.common.streams import MemoryStream
from drkit.config import secrets
from drkit.config.sections import ClusterConfig
from drkit.interfaces.source import SourceStream
from drkit.providers.hetzner import project
from drkit.sources.k3s.details import TopologyDetails
from drkit.sources.volumes.claims import CLAIMS, VOLUMES, affinity_hosts, find_network_volumes, node_names
from drkit.vault.base import Vault
from drkit.vault.points.archive_reader import stream_archive
from drkit.vault.points.descriptor import SourceEntry

FORMAT = 1
_MAX_WORKERS = 16


@dataclass(frozen=True)
class TopologySource:
    """The topology as reported by the cluster's API, its hosts and the Hetzner Cloud API, where available.

    ``etcd_addresses`` find the server of an etcd host that is down. Unlike a node, it has no other record.
    """

    kube: KubeClient | None
    hosts: Sequence[Node]
    project: Callable[[], project.ProjectResources] | None
    name: str = "topology"
    kind: str = "topology"
    vaults: Sequence[str] = ("cluster",)
    file_name: str = "topology.json"
    etcd_addresses: Sequence[str] = ()

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        """Collect the topology. An unreachable host is listed in the document and causes only a warning.

        Raises:
            SourceFailed: an API request failed, or neither the cluster's API nor any host provided data.
        """
        nodes = self._nodes()
        hosts, missing = self._inspect_hosts({cidr for node in nodes for cidr in node["pod_cidrs"]})
        if missing and not hosts and not nodes:
            raise SourceFailed("no host is reachable: " + "; ".join(missing.values()))
        document: dict[str, Any] = {"format": FORMAT, "nodes": nodes, "hosts": hosts, "missing": missing}
        if volumes := self._network_volumes():
            document["volumes"] = volumes
        if autoscaler := self._autoscaler():
            document["autoscaler"] = autoscaler
        if self.project is not None:
            names = {node["name"] for node in nodes} | {host.name for host in self.hosts}
            document["hetzner"] = project.select_cluster_resources(self.project(), names, self._addresses(nodes, hosts))
        content = json.dumps(document, indent=1, sort_keys=True, ensure_ascii=False).encode() + b"\n"
        with MemoryStream(content, topology_details(document).document()) as stream:
            yield stream

    def _nodes(self) -> list[dict[str, Any]]:
        if self.kube is None:
            return []
        nodes = list_items(self.kube, "/api/v1/nodes")
        return sorted((inventory.describe_node(node) for node in nodes), key=lambda node: str(node["name"]))

    def _network_volumes(self) -> list[dict[str, Any]]:
        if self.kube is None:
            return []
        volumes = list_if_served(self.kube, VOLUMES)
        claims = list_if_served(self.kube, CLAIMS)
        return [asdict(volume) for volume in find_network_volumes(volumes, claims)]

    def _autoscaler(self) -> dict[str, list[str]]:
        """Return the autoscaled pools, if there are any, and the nodes that a restore needs for their volumes."""
        if self.kube is None or not (pools := node_pools.autoscaled_pools(node_pools.find_autoscalers(self.kube))):
            return {}
        nodes = inventory.list_nodes(self.kube)
        hosts = {host for volume in list_if_served(self.kube, VOLUMES) for host in affinity_hosts(volume["spec"])}
        pinned = {name for host, name in node_names(nodes).items() if host in hosts}
        attached = {fields.name(node) for node in nodes if fields.items(node, "status", "volumesInUse")}
        return {"pools": pools, "nodes_with_volumes": sorted(pinned | attached)}

    def _inspect_hosts(self, pod_ranges: set[str]) -> tuple[dict[str, Any], dict[str, str]]:
        """Inspect all hosts in parallel and return the results and the errors, by host name."""
        hosts: dict[str, Any] = {}
        missing: dict[str, str] = {}
        with ThreadPoolExecutor(_MAX_WORKERS, "topology") as pool:
            futures = {host.name: pool.submit(inventory.inspect_host, host) for host in self.hosts}
        for name, future in futures.items():
            try:
                hosts[name] = inventory.without_pod_routes(future.result(), pod_ranges)
            except DrkitError as error:
                missing[name] = error.message
        return hosts, missing

    def _addresses(self, nodes: list[dict[str, Any]], hosts: dict[str, Any]) -> set[str]:
        inspected = map(inventory.host_addresses, hosts.values())
        return inventory.node_ip_addresses(nodes).union(self.etcd_addresses, *inspected)


def topology_details(document: dict[str, Any]) -> TopologyDetails:
    """Return the descriptor details of a topology: counts, and a warning for each unreachable static host."""
    collections = document.get("hetzner", {})
    counts = {"nodes": len(document["nodes"]), "hosts": len(document["hosts"])}
    pools = fields.items(document, "autoscaler", "pools")
    missing = {
        name: reason for name, reason in document["missing"].items() if not node_pools.is_autoscaled(name, pools)
    }
    return TopologyDetails(
        counts={**counts, **{f"hetzner {name}": len(items) for name, items in collections.items()}},
        warnings=[f"topology: {name} could not be inspected: {reason}" for name, reason in missing.items()],
    )


def count_stored_resources(vault: Vault, source: SourceEntry) -> dict[str, int]:
    """Read a topology, and return its resources by type. Raise ``VerificationFailed`` if it is damaged."""
    blocks: list[bytes] = []
    stream_archive(vault, source, blocks.append)
    try:
        return topology_details(json.loads(b"".join(blocks))).counts
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise VerificationFailed(f"{source.name}: the archive {source.archive} holds no topology") from error


def project_reader(cluster: ClusterConfig) -> Callable[[], project.ProjectResources] | None:
    """Return a function that reads the cluster's Hetzner project, or None without a token."""
    if cluster.token is None:
        return None
    return partial(project.read_project, secrets.fetch(cluster.token, "cluster.token"), project.cloud_endpoint())
