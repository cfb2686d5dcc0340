"""The addresses at which requests enter the cluster, and what has each one."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_interface, ip_network

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.nodes.inventory import machine_addresses, node_ip_addresses
from drkit.cluster.topology import ClusterTopology, RecordedNode, hetzner_resources, recorded_facts, recorded_host
from drkit.target.machines import ip_family
from drkit.target.providers.base import WEB_PORTS
from drkit.target.providers.hetzner import project
from drkit.target.traffic.model import Entrance, EntranceKind
from drkit.target.traffic.routes import published_addresses

CLOUDFLARE_TUNNELS = ".cfargotunnel.com"
"""Follows a tunnel's id in its host name. Such a name has no address: only Cloudflare's proxy can reach it."""

_ADDRESS_ANNOTATION = "loadbalancerips"
"""The end of the annotations with which a Service asks MetalLB or kube-vip for an address."""
_POOL_ANNOTATION = "/ip-allocated-from-pool"
"""The end of the annotation with which MetalLB marks a Service that has an address from one of its pools."""
_POOL_CONDITIONS = ("cilium.io/IPAMRequestSatisfied", "io.cilium/lb-ipam-request-satisfied")
"""The same for Cilium, which has renamed its condition."""
_TAILNET_DOMAIN = ".ts.net"


@dataclass(frozen=True, kw_only=True)
class TunnelConnector:
    """A workload that opens a tunnel.

    Attributes:
        workload: such as ``network/Deployment/cloudflared``.
        address: the host name to which the tunnel's DNS records point.
        hosts: the public names in its settings. Empty if only the tunnel's provider has them.
    """

    workload: str
    address: str
    hosts: tuple[str, ...] = ()


class Entrances:
    """Tells what in the cluster has an address."""

    def __init__(
        self, topology: ClusterTopology, services: Sequence[Object], connectors: Sequence[TunnelConnector]
    ) -> None:
        # The first match wins. A floating IP is also on a node's interface, and a Service may publish a node's address.
        known = [
            *_balancer_entrances(topology),
            *_floating_entrances(topology),
            *(entrance for node in topology.get("nodes", ()) for entrance in _node_entrances(topology, node)),
            *_virtual_entrances(topology, services),
            *_interface_entrances(topology),
            *_tailnet_entrances(services),
            *_inner_entrances(topology, services),
        ]
        self._networks = [(ip_network(entrance.address, strict=False), entrance) for entrance in known]
        self._tunnels = {connector.address: connector.workload for connector in connectors}
        self._fixed = _services_by_fixed_address(services)

        # A Service on other ports is no reason to leave the records of the sites at a lost address.
        self._fixed_for_sites = _services_by_fixed_address(filter(_has_web_port, services))

    def fixed_by_services(self) -> list[Entrance]:
        """Return the addresses that Services would still use in a new cluster, sorted."""
        return [self.identify(address).replace(pinned_by=service) for address, service in sorted(self._fixed.items())]

    def identify(self, address: str) -> Entrance:
        """Return the entrance with this IP address or host name. Its kind is ``OUTSIDE`` if there is none."""
        if address in self._tunnels:
            return Entrance(kind=EntranceKind.TUNNEL, address=address, owner=self._tunnels[address])

        if ip_family(address):
            parsed = ip_address(address)
            pinned_by = self._fixed_for_sites.get(address, "")

            for network, entrance in self._networks:
                if parsed in network:
                    return entrance.replace(address=str(parsed), pinned_by=pinned_by)

        return Entrance(kind=EntranceKind.OUTSIDE, address=address)


def find_ingress_nodes(pods: Iterable[Object]) -> set[str]:
    """Return the nodes on which a ready pod has the node's own port 80 or 443.

    That covers host ports, the host's network, and the pods through which ServiceLB of k3s publishes a Service.
    """
    nodes = set()
    for pod in pods:
        ports = [
            port for container in fields.items(pod, "spec", "containers") for port in fields.items(container, "ports")
        ]
        has_web_port = any(fields.integer(port, "hostPort") in WEB_PORTS for port in ports)
        if has_web_port and fields.has_condition(pod, "Ready"):
            nodes.add(fields.text(pod, "spec", "nodeName"))

    return nodes


def _balancer_entrances(topology: ClusterTopology) -> Iterator[Entrance]:
    for balancer in hetzner_resources(topology, "load_balancers"):
        yield from _hetzner_entrances(EntranceKind.BALANCER, balancer["name"], balancer)


def _floating_entrances(topology: ClusterTopology) -> Iterator[Entrance]:
    for floating_ip in hetzner_resources(topology, "floating_ips"):
        yield Entrance(kind=EntranceKind.FLOATING_IP, address=floating_ip["ip"], owner=floating_ip["name"])


def _hetzner_entrances(kind: EntranceKind, owner: str, resource: Object) -> Iterator[Entrance]:
    """Yield the addresses of a Hetzner server or load balancer. A server's IPv6 address is its complete network."""
    for family in ("ipv4", "ipv6"):
        if address := fields.text(resource, "public_net", family, "ip"):
            yield Entrance(kind=kind, address=address, owner=owner)

    for attachment in fields.items(resource, "private_net"):
        yield Entrance(kind=kind, address=attachment["ip"], owner=owner, is_private=True)


def _node_entrances(topology: ClusterTopology, node: RecordedNode) -> Iterator[Entrance]:
    """Yield a node's addresses. Hetzner's word replaces the node's own, which could claim those of other servers."""
    name = node["name"]

    if server := _hetzner_server_of(topology, node):
        for primary_ip in hetzner_resources(topology, "primary_ips"):
            if project.assignee(primary_ip) == server["id"] and not primary_ip.get("auto_delete"):
                yield Entrance(kind=EntranceKind.PRIMARY_IP, address=primary_ip["ip"], owner=name)

        yield from _hetzner_entrances(EntranceKind.NODE, name, server)
        return

    for address in sorted(filter(ip_family, node_ip_addresses([node]))):
        is_external = {"type": "ExternalIP", "address": address} in node["addresses"]
        is_private = not (is_external or ip_address(address).is_global)
        yield Entrance(kind=EntranceKind.NODE, address=address, owner=name, is_private=is_private)


def _hetzner_server_of(topology: ClusterTopology, node: RecordedNode) -> Object | None:
    servers = hetzner_resources(topology, "servers")
    addresses = node_ip_addresses([node]) | machine_addresses(recorded_facts(topology, node["name"]))

    by_name = [server for server in servers if server["name"] == node["name"]]
    by_address = [server for server in servers if addresses & project.resource_addresses(server)]
    return next(iter(by_name or by_address), None)


def _interface_entrances(topology: ClusterTopology) -> Iterator[Entrance]:
    """Yield the public addresses that Kubernetes may not list, such as those of IPv6."""
    at_hetzner = {node["name"] for node in topology.get("nodes", ()) if _hetzner_server_of(topology, node)}

    for name, facts in topology.get("hosts", {}).items():
        if name in at_hetzner:
            continue

        for address in sorted(filter(ip_family, machine_addresses(facts))):
            if ip_address(address).is_global:
                yield Entrance(kind=EntranceKind.NODE, address=address, owner=name)


def _virtual_entrances(topology: ClusterTopology, services: Iterable[Object]) -> Iterator[Entrance]:
    """Yield the addresses of Services that lie in a network which the nodes share with their neighbors."""
    node_addresses = set(filter(ip_family, node_ip_addresses(topology.get("nodes", []))))

    networks = set()
    for facts in topology.get("hosts", {}).values():
        for interface in facts.get("interfaces", ()):
            for cidr in interface["addresses"]:
                address, _, _prefix_length = cidr.partition("/")
                if address in node_addresses:
                    with suppress(ValueError):  # a compromised node can report anything
                        networks.add(ip_interface(cidr).network)

    for service in services:
        for address in filter(ip_family, published_addresses(service)):
            for network in networks:
                if ip_address(address) in network:
                    yield Entrance(kind=EntranceKind.VIRTUAL_IP, address=address, owner=str(network))


def _tailnet_entrances(services: Iterable[Object]) -> Iterator[Entrance]:
    """Yield the addresses that Tailscale's operator has given to Services. Its pods keep them, through a Secret."""
    for service in services:
        published = published_addresses(service)
        if any(value.endswith(_TAILNET_DOMAIN) for value in published):
            for address in filter(ip_family, published):
                yield Entrance(kind=EntranceKind.TUNNEL, address=address, owner=_describe_service(service))


def _inner_entrances(topology: ClusterTopology, services: Iterable[Object]) -> Iterator[Entrance]:
    """Yield the addresses that only a VPN leads to. A rebuild keeps them: cluster IPs, and the nodes' in a tailnet."""
    for service in services:
        for address in filter(ip_family, fields.items(service, "spec", "clusterIPs")):
            yield Entrance(kind=EntranceKind.TUNNEL, address=address, owner=f"to {_describe_service(service)}")

    for node in topology.get("nodes", ()):
        in_tailnet = set(filter(ip_family, recorded_host(topology, node["name"]).get("tailnet_addresses", ())))
        if in_tailnet & node_ip_addresses([node]):  # k3s logs its new nodes in, and they get new addresses
            continue

        for address in sorted(in_tailnet):
            if not ip_address(address).is_global:  # a node must not be able to claim the address of a site
                yield Entrance(kind=EntranceKind.TUNNEL, address=address, owner=f"to node {node['name']}")


def _describe_service(service: Object) -> str:
    return f"Service {fields.qualified_name(service)}"


def _has_web_port(service: Object) -> bool:
    return any(fields.integer(port, "port") in WEB_PORTS for port in fields.items(service, "spec", "ports"))


def _services_by_fixed_address(services: Iterable[Object]) -> dict[str, str]:
    return {
        address: _describe_service(service)
        for service in services
        for address in filter(ip_family, _fixed_addresses(service))
    }


def _fixed_addresses(service: Object) -> Iterator[str]:
    """Yield the addresses that come from settings. One that a Service has asked for in vain does not count."""
    yield from map(str, fields.items(service, "spec", "externalIPs"))

    annotations = fields.strings(service, "metadata", "annotations")
    is_annotated = any(key.lower().endswith((_ADDRESS_ANNOTATION, _POOL_ANNOTATION)) for key in annotations)
    is_from_cilium = any(fields.has_condition(service, condition) for condition in _POOL_CONDITIONS)

    for address in published_addresses(service):
        if is_annotated or is_from_cilium or address == fields.text(service, "spec", "loadBalancerIP"):
            yield address
