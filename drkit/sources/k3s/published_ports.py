"""The ports of the nodes on which a cluster offers something other than its sites, such as mail."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from ipaddress import ip_address

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.workloads.cluster_pods import split_workload, workload_of


def find_published_ports(services: Iterable[Object], pods: Iterable[Object]) -> list[str]:
    """Return the ports in the form of ``open_ports``, such as ``["25/tcp", "10000-10020/udp"]``."""
    ports = {port for service in services for port in _service_ports(service)}
    ports |= {port for pod in pods for port in _host_ports(pod)}

    return [
        f"{first}/{protocol}" if first == last else f"{first}-{last}/{protocol}"
        for protocol in ("tcp", "udp")
        for first, last in _ranges(sorted(number for number, other in ports if other == protocol))
    ]


def _service_ports(service: Object) -> Iterator[tuple[int, str]]:
    # k3s's ServiceLB listens on the nodes. So does kube-proxy, for an external address that a node has.
    listens_on_port = fields.text(service, "spec", "type") == "LoadBalancer" or fields.at(
        service, "spec", "externalIPs"
    )

    for port in fields.items(service, "spec", "ports"):
        if listens_on_port:
            yield port["port"], _protocol(port)
        elif "nodePort" in port:
            yield port["nodePort"], _protocol(port)


def _host_ports(pod: Object) -> Iterator[tuple[int, str]]:
    # On the host's network, every port of a container is a host port. Those of an exporter are not meant for the world.
    kind, _name = split_workload(workload_of(pod))
    if kind == "DaemonSet" and fields.at(pod, "spec", "hostNetwork"):
        return

    for container in fields.items(pod, "spec", "containers"):
        for port in fields.items(container, "ports"):
            if "hostPort" in port and _may_be_public(port.get("hostIP", "")):
                yield port["hostPort"], _protocol(port)


def _may_be_public(host_ip: str) -> bool:
    try:
        address = ip_address(host_ip)
    except ValueError:
        return True

    return address.is_unspecified or address.is_global


def _protocol(port: Object) -> str:
    return str(port.get("protocol", "TCP")).lower()


def _ranges(numbers: Iterable[int]) -> list[tuple[int, int]]:
    """Join consecutive numbers, because a firewall has room for few rules."""
    last_by_first: dict[int, int] = {}
    first = 0

    for number in numbers:
        if last_by_first.get(first) != number - 1:
            first = number
        last_by_first[first] = number

    return list(last_by_first.items())
