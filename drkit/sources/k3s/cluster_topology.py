"""Source ``topology``: the nodes and the infrastructure around them, as one JSON document.

A backup collects it, and a restore models the new machines on it. ``drkit.cluster.topology`` declares the format.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import cast

from drkit.cluster import node_pools
from drkit.cluster.cnpg import barman_archive
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, Object, list_if_served, list_items
from drkit.cluster.kube.resources import STORAGE_CLASSES
from drkit.cluster.nodes import inventory
from drkit.cluster.nodes.base import Node
from drkit.cluster.topology import (
    ClusterTopology,
    MachineFacts,
    RecordedAutoscaler,
    RecordedNode,
    RecordedVolume,
    host_addresses,
    recorded_host,
    recorded_pools,
)
from drkit.cluster.views.network import ServiceView
from drkit.cluster.views.postgres import PostgresView
from drkit.cluster.workloads.claims import CLAIMS, VOLUMES, affinity_hostnames, find_network_volumes, node_names
from drkit.cluster.workloads.cluster_pods import ClusterPods
from drkit.common import formats
from drkit.common.errors import DrkitError, KubeRefused, SourceFailed, VerificationFailed
from drkit.common.streams import MemoryStream
from drkit.common.values import to_document
from drkit.config import secrets
from drkit.config.model import Config
from drkit.config.sections import ClusterConfig, SshConfig
from drkit.sources.interfaces.source import SourceStream
from drkit.sources.k3s.details import TopologyDetails
from drkit.sources.k3s.host.record import inspect_host
from drkit.sources.k3s.pinned_workloads import find_pinned_workloads
from drkit.sources.k3s.published_ports import find_published_ports
from drkit.sources.k3s.sealed_stores import find_sealed_stores
from drkit.sources.volumes.storage_classes import definition_of
from drkit.target.providers.hetzner import project
from drkit.target.providers.hetzner.ssh_firewall import without_ssh_firewalls
from drkit.target.traffic.model import recorded_traffic
from drkit.target.traffic.routes import read_routes
from drkit.target.traffic.survey import TrafficObjects, survey_traffic
from drkit.target.traffic.tunnel_connectors import find_tunnel_connectors
from drkit.vault.base import Vault
from drkit.vault.points.archive_reader import stream_archive
from drkit.vault.points.descriptor import SourceEntry

_log = logging.getLogger(__name__)


_MAX_WORKERS = 16


@dataclass(frozen=True)
class TopologySource:
    """The topology as reported by the cluster's API, its machines and the Hetzner Cloud API, where available.

    Attributes:
        kube: None if the backup has no access to the API server. The topology then lists no nodes.
        machines: the nodes and the members of an external etcd. A script on each reports facts such as its interfaces.
        project: reads the cluster's Hetzner project. None without a token.
        etcd_addresses: the addresses of an external etcd's members. They identify the Hetzner server of a member that
            is down, which has no Node object to take an address from.
        config: has the accounts at DNS providers. Without it, the public names are not recorded.
    """

    kube: KubeClient | None
    machines: Sequence[Node]
    project: Callable[[], project.ProjectResources] | None
    name: str = "topology"
    kind: str = "topology"
    vaults: Sequence[str] = ("cluster",)
    file_name: str = "topology.json"
    etcd_addresses: Sequence[str] = ()
    ssh: SshConfig = field(default_factory=SshConfig)
    config: Config | None = None

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        """Collect the topology. An unreachable machine is listed in the document and causes only a warning.

        Raises:
            SourceFailed: an API request failed, or neither the cluster's API nor any machine provided data.
        """
        topology = self.collect()
        content = json.dumps(topology, indent=1, sort_keys=True, ensure_ascii=False).encode() + b"\n"

        with MemoryStream(content, topology_details(topology).document()) as stream:
            yield stream

    def collect(self) -> ClusterTopology:
        """Return the document that ``open`` stores."""
        nodes = self._nodes()
        pod_ranges = {cidr for node in nodes for cidr in node["pod_cidrs"]}
        facts, errors = self._inspect_machines(pod_ranges)
        if errors and not facts and not nodes:
            raise SourceFailed("no machine is reachable: " + "; ".join(errors.values()))

        topology = ClusterTopology(format=formats.POINT.version, nodes=nodes, hosts=facts, missing=errors)
        if volumes := self._network_volumes(_nfs_nodes(topology)):
            topology["volumes"] = volumes
        if classes := self._storage_classes():
            topology["storage_classes"] = classes
        if archives := self._barman_archives():
            topology["barman_archives"] = archives
        if autoscaler := self._autoscaler():
            topology["autoscaler"] = autoscaler

        resources = self.project() if self.project else {}
        if self.project is None:
            _log.info("recording no Hetzner resources: cluster.token is not set")
        else:
            names = {node["name"] for node in nodes} | {machine.name for machine in self.machines}
            selected = project.select_cluster_resources(resources, names, self._addresses(nodes, facts))
            topology["hetzner"] = selected | {"firewalls": without_ssh_firewalls(selected["firewalls"])}

        objects = self._inspect_workloads(topology)
        if self.config is not None:
            traffic = survey_traffic(self.config, topology, objects, resources.get("zones", ()))
            topology["traffic"] = to_document(traffic)

        return topology

    def _nodes(self) -> list[RecordedNode]:
        if self.kube is None:
            return []

        nodes = list_items(self.kube, "/api/v1/nodes")
        return sorted((inventory.describe_node(node) for node in nodes), key=lambda node: node["name"])

    def _inspect_workloads(self, topology: ClusterTopology) -> TrafficObjects:
        """Add the workloads that need the user to the topology, and return the objects that route traffic.

        A kind that cannot be listed, as with a broken conversion webhook, must not cost a rebuild its machines.
        """
        if self.kube is None:
            return TrafficObjects()

        cluster = ClusterPods(self.kube)
        try:
            if stores := find_sealed_stores(cluster):
                topology["sealed_stores"] = stores
            if pinned := find_pinned_workloads(cluster):
                topology["pinned_workloads"] = pinned

            pods = cluster.existing()
            services = cluster.objects(ServiceView.resource)
            if ports := find_published_ports(services, pods):
                topology["published_ports"] = ports

            return TrafficObjects(
                routes=read_routes(self.kube),
                services=services,
                ready_pods=[pod for pod in pods if fields.has_condition(pod, "Ready")],
                connectors=find_tunnel_connectors(pods, cluster),
            )
        except KubeRefused as error:
            return TrafficObjects(problems=[error.message])

    def _network_volumes(self, nfs_nodes: dict[str, str]) -> list[RecordedVolume]:
        if self.kube is None:
            return []

        volumes = list_if_served(self.kube, VOLUMES)
        claims = list_if_served(self.kube, CLAIMS)
        found = find_network_volumes(volumes, claims)
        located = (replace(volume, nfs_node=nfs_nodes.get(volume.nfs_server, "")) for volume in found)
        return [cast("RecordedVolume", asdict(volume)) for volume in located]

    def _storage_classes(self) -> dict[str, Object]:
        if self.kube is None:
            return {}

        return {fields.name(found): definition_of(found) for found in list_if_served(self.kube, STORAGE_CLASSES.path)}

    def _barman_archives(self) -> dict[str, str]:
        if self.kube is None:
            return {}

        clusters = list_if_served(self.kube, PostgresView.resource.path)
        return {fields.qualified_name(cluster): place for cluster in clusters if (place := barman_archive(cluster))}

    def _autoscaler(self) -> RecordedAutoscaler:
        """Return the autoscaled pools, and the nodes that have volumes. Empty if the cluster has no such pools.

        A restore leaves the nodes of these pools to the autoscaler, except those that have volumes.
        """
        if self.kube is None:
            return {}

        pools = node_pools.autoscaled_pools(node_pools.find_autoscalers(self.kube))
        if not pools:
            return {}

        nodes = inventory.list_nodes(self.kube)
        volumes = list_if_served(self.kube, VOLUMES)

        # A local volume names its node by the hostname label, which may differ from the node's name.
        hostnames = {hostname for volume in volumes for hostname in affinity_hostnames(volume["spec"])}
        with_local_volumes = {name for hostname, name in node_names(nodes).items() if hostname in hostnames}
        with_attached_volumes = {fields.name(node) for node in nodes if fields.items(node, "status", "volumesInUse")}

        return RecordedAutoscaler(pools=pools, nodes_with_volumes=sorted(with_local_volumes | with_attached_volumes))

    def _inspect_machines(self, pod_ranges: set[str]) -> tuple[dict[str, MachineFacts], dict[str, str]]:
        """Inspect all machines in parallel, and return the facts and the error messages by name."""
        with ThreadPoolExecutor(_MAX_WORKERS, "topology") as pool:
            futures = {machine.name: pool.submit(self._inspect, machine) for machine in self.machines}

        facts = {}
        errors = {}
        for name, future in futures.items():
            try:
                facts[name] = inventory.without_pod_routes(future.result(), pod_ranges)
            except DrkitError as error:
                errors[name] = error.message

        return facts, errors

    def _inspect(self, machine: Node) -> MachineFacts:
        return {**inventory.inspect_machine(machine), "host": inspect_host(machine, self.ssh)}

    def _addresses(self, nodes: list[RecordedNode], facts: dict[str, MachineFacts]) -> set[str]:
        addresses = inventory.node_ip_addresses(nodes).union(self.etcd_addresses)
        for machine_facts in facts.values():
            addresses |= inventory.machine_addresses(machine_facts)

        return addresses


def _nfs_nodes(topology: ClusterTopology) -> dict[str, str]:
    """Return the nodes that have exports, by each of their addresses and by their names."""
    servers = [node["name"] for node in topology["nodes"] if recorded_host(topology, node["name"]).get("exports")]
    return {address: node for node in servers for address in (node, *host_addresses(topology, node))}


def topology_details(topology: ClusterTopology) -> TopologyDetails:
    """Count a topology's resources, and warn of each unreachable machine that the autoscaler does not replace."""
    counts = {"nodes": len(topology["nodes"]), "hosts": len(topology["hosts"])}
    for collection, resources in topology.get("hetzner", {}).items():
        counts[f"hetzner {collection}"] = len(resources)

    pools = recorded_pools(topology)
    gaps = {
        name: f"{name} could not be inspected: {reason}"
        for name, reason in topology["missing"].items()
        if not node_pools.is_autoscaled(name, pools)
    }
    if problems := recorded_traffic(topology).problems:
        gaps["public-names"] = f"public names may be missing: {'; '.join(problems)}"

    return TopologyDetails(counts=counts, gaps=gaps)


def count_stored_resources(vault: Vault, source: SourceEntry) -> dict[str, int]:
    """Read a stored topology, and return counts such as ``{"nodes": 3, "hosts": 3, "hetzner servers": 3}``.

    Raises:
        VerificationFailed: the archive is damaged.
    """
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
