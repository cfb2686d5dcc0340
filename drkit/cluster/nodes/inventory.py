"""The nodes of a cluster: list them, connect to them, and collect the facts that a rebuild needs."""

from __future__ import annotations

import json
import re
import socket
import subprocess
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from drkit.cluster.kube.api import KubeApi, Object, list_items
from drkit.cluster.nodes.base import Node, WatchedNode, WatchedProcess, watcher_command
from drkit.cluster.nodes.ssh import SshNode
from drkit.cluster.views.nodes import INTERNAL_IP, NodeAddress, NodeView
from drkit.common import process
from drkit.common.errors import KubeRefused, KubeUnreachable, NodeUnreachable, SourceFailed
from drkit.common.process import DeadlineExceeded, tail
from drkit.config.sections import ClusterConfig, Server, SshConfig

NODES = "/api/v1/nodes"


_PROBE_SECONDS = 3.0


# One script, because an SSH session takes longer to open than all of these take to run.
_INSPECT_SCRIPT = """
run() { "$@" && printf '\\0' || { echo "$1 exited with status $?" >&2; exit 1; }; }
run cat /proc/meminfo
run cat /etc/os-release
run uname -m
run nproc
run lsblk --json --bytes --output NAME,SIZE,TYPE
run ip -json -details address
run ip -json route
"""
_COMMAND_TIMEOUT_SECONDS = 20.0
_NODE_INFO_FIELDS = ("architecture", "kernelVersion", "osImage", "kubeletVersion", "containerRuntimeVersion")
_CAPACITY_FIELDS = ("cpu", "memory", "ephemeral-storage")
_VIRTUAL_INTERFACE_TYPES = ("veth", "bridge", "vxlan", "dummy", "tun", "ipip")
"""Interface types that the cluster network creates."""


def list_nodes(api: KubeApi) -> list[Object]:
    """Return the cluster's Node objects."""
    return list_items(api, NODES)


def merge_members(configured: Sequence[Server], listed: Iterable[NodeView]) -> tuple[NodeView, ...]:
    """Merge the configured servers with the API's nodes, servers first. The configuration takes precedence.

    Servers that only the API lists are included, unless a configured server matches no node by name or address: that
    server could be one of them under another name.

    Args:
        listed: empty if the API server is unreachable.
    """
    from_api = {member.name: member for member in listed}
    servers = [_configured_member(server, from_api) for server in configured]
    identifiers = {server.name for server in servers} | {server.address for server in servers}
    others = [member for member in from_api.values() if not {member.name, member.address} & identifiers]
    if len(from_api) - len(others) >= len(servers):
        servers += [member for member in others if member.is_server]
    agents = [member for member in others if not member.is_server]
    return (*sorted(servers, key=lambda member: member.name), *sorted(agents, key=lambda member: member.name))


def _configured_member(server: Server, from_api: dict[str, NodeView]) -> NodeView:
    """Complete a configured server from its Node. Without an address it keeps its name, which ssh may resolve."""
    by_address = (member for member in from_api.values() if member.address == server.address)
    listed = from_api.get(server.name) or next(by_address, NodeView(name=server.name))
    return listed.as_server(server.name, server.address or listed.address)


def cluster_machines(cluster: ClusterConfig, client: KubeApi | None) -> tuple[NodeView, ...]:
    """Return the cluster's machines, or only the configured servers if the API request fails."""
    try:
        listed = NodeView.read_all(client) if client is not None else []
    except (KubeUnreachable, KubeRefused):
        listed = []
    return merge_members(cluster.servers, listed)


def etcd_machines(cluster: ClusterConfig) -> tuple[NodeView, ...]:
    """Return the hosts of an external etcd. One that is a configured node too gets that node's name."""
    configured = {host.name: host.address for host in (*cluster.servers, *cluster.agents)}
    addresses = {host.name: host.address or configured.get(host.name) or host.name for host in cluster.etcd}
    nodes = {address: name for name, address in configured.items()}
    return tuple(
        NodeView(name=nodes.get(address, name), addresses=(NodeAddress(type=INTERNAL_IP, address=address),))
        for name, address in addresses.items()
    )


def ssh_address(cluster: ClusterConfig, machine: NodeView) -> str:
    """Return the address at which this machine logs in to a node."""
    configured = {agent.name: agent.address for agent in cluster.agents}
    return configured.get(machine.name) or machine.address


def connect_machine(cluster: ClusterConfig, machine: NodeView) -> Node:
    """Return a connection to one of the cluster's machines."""
    return connect_node(machine.name, ssh_address(cluster, machine), cluster.ssh)


def is_local_address(address: str) -> bool:
    """Return whether a host name or IP address belongs to this machine."""
    try:
        candidates = socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM)
    except OSError:
        return False
    return any(_can_listen(family, sockaddr) for family, _, _, _, sockaddr in candidates)


def _can_listen(family: int, sockaddr: tuple[object, ...]) -> bool:
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind(sockaddr)  # port 0 picks a free port
    except OSError:
        return False
    return True


class LocalNode(WatchedNode):
    """The node that drkit itself runs on."""

    def _start(self, argv: Sequence[str], size: int, deadline: float | None) -> WatchedProcess:
        # The kernel kills drkit's direct children when drkit dies. Forking lets the watcher survive to clean up.
        command = ["setsid", "--fork", "--wait", *watcher_command(argv, size=size, deadline=deadline)]
        child = process.spawn(command, env=process.clean_environment(), stdin=subprocess.PIPE)
        return WatchedProcess(child, self.name, argv, self._lost_status_error)

    def _lost_status_error(self, stderr: str) -> NodeUnreachable:
        return NodeUnreachable(f"{self.name}: a program's exit status was lost\n{process.tail(stderr)}")

    @contextmanager
    def forward(self, host: str, port: int, *, private: bool = False) -> Iterator[tuple[str, int]]:  # noqa: ARG002 - opens no port
        yield host, port


def connect_node(name: str, address: str, ssh: SshConfig) -> Node:
    """Return a node that connects on first use."""
    # Behind a jump host, the address belongs to another network, even if this machine has the same one.
    return LocalNode(name) if not ssh.jump and is_local_address(address) else SshNode(name, address, ssh)


def is_port_open(host: str, port: int) -> bool:
    """Return whether a TCP connection succeeds."""
    try:
        with socket.create_connection((host, port), _PROBE_SECONDS):
            return True
    except OSError:
        return False


def describe_node(node: Object) -> dict[str, Any]:
    """Return the settings, addresses and machine details of a Node object that a rebuild needs."""
    metadata = node["metadata"]
    spec = node.get("spec", {})
    status = node.get("status", {})
    info = status.get("nodeInfo", {})
    capacity = status.get("capacity", {})
    return {
        "name": metadata["name"],
        "labels": metadata.get("labels", {}),
        "annotations": metadata.get("annotations", {}),
        # The control plane manages the node.kubernetes.io taints.
        "taints": [taint for taint in spec.get("taints", []) if not taint["key"].startswith("node.kubernetes.io/")],
        "unschedulable": bool(spec.get("unschedulable")),
        "pod_cidrs": spec.get("podCIDRs", []),
        "provider_id": spec.get("providerID", ""),
        "addresses": [
            {"type": address["type"], "address": address["address"]}
            for address in sorted(
                status.get("addresses", []), key=lambda address: (address["type"], address["address"])
            )
        ],
        **{name: info[name] for name in _NODE_INFO_FIELDS if name in info},
        "capacity": {name: capacity[name] for name in _CAPACITY_FIELDS if name in capacity},
    }


def node_ip_addresses(nodes: list[dict[str, Any]]) -> set[str]:
    """Return the IP addresses of nodes described by ``describe_node``."""
    return {
        address["address"]
        for node in nodes
        for address in node["addresses"]
        if address["type"] in {"InternalIP", "ExternalIP"}
    }


def host_addresses(host: Mapping[str, Any]) -> set[str]:
    """Return the interface addresses of a host described by ``inspect_host``."""
    return {address.partition("/")[0] for interface in host.get("interfaces", ()) for address in interface["addresses"]}


def inspect_host(node: Node) -> dict[str, Any]:
    """Return a host's operating system, processors, memory (bytes), disks, interfaces and routes.

    Raises:
        SourceFailed: a command fails or its output cannot be parsed.
    """
    try:
        result = node.run(["sh", "-c", _INSPECT_SCRIPT], deadline=_COMMAND_TIMEOUT_SECONDS)
    except DeadlineExceeded as error:
        raise SourceFailed(f"{node.name}: {error}") from error
    if result.status != 0:
        raise SourceFailed(f"{node.name}: cannot inspect the host: {tail(result.stderr)}")
    try:
        outputs = result.stdout.decode(errors="replace").split("\0")[:-1]
        meminfo, os_release, architecture, processors, disks, interfaces, routes = outputs
        return {
            "system": parse_os_release(os_release),
            "architecture": architecture.strip(),
            "processors": int(processors),
            "memory": parse_meminfo(meminfo),
            "swap": parse_meminfo(meminfo, "SwapTotal"),
            "disks": parse_disks(json.loads(disks)),
            "interfaces": parse_interfaces(json.loads(interfaces)),
            "routes": parse_routes(json.loads(routes)),
        }
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise SourceFailed(f"{node.name}: cannot parse the host information: {error!r}") from error


def parse_os_release(os_release: str) -> dict[str, str]:
    """Return the operating system's name and version from the text of os-release(5)."""
    pairs = (line.partition("=") for line in os_release.splitlines())
    values = {key: value.strip("\"'") for key, equals, value in pairs if equals}
    return {name.lower(): values[name] for name in ("ID", "VERSION_ID", "PRETTY_NAME") if name in values}


def parse_meminfo(meminfo: str, field: str = "MemTotal") -> int:
    """Return a field of /proc/meminfo, such as ``MemTotal:  3915032 kB``, in bytes, or raise ``ValueError``."""
    match = re.search(rf"^{field}:[ \t]*(\d+) kB", meminfo, re.MULTILINE)
    if match is None:
        raise ValueError(f"/proc/meminfo has no {field}")
    return int(match[1]) * 1024


def parse_disks(output: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the name and size in bytes of each non-empty disk in the output of ``lsblk``."""
    devices = [
        {"name": str(device["name"]), "size": int(device["size"])}
        for device in output["blockdevices"]
        if device["type"] == "disk"
    ]
    return [device for device in devices if device["size"]]


def parse_interfaces(output: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return name, MAC address, MTU and addresses of each interface that the cluster did not create."""
    return [
        {
            "name": link["ifname"],
            "mac": link.get("address", ""),
            "mtu": link.get("mtu", 0),
            "addresses": sorted(f"{info['local']}/{info['prefixlen']}" for info in link.get("addr_info", [])),
        }
        for link in output
        if (
            link.get("link_type") != "loopback"
            and link.get("linkinfo", {}).get("info_kind") not in _VIRTUAL_INTERFACE_TYPES
        )
        # In a container, even the main interface is a veth.
        or link["ifname"].startswith("eth")
    ]


def parse_routes(output: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the routes that use a gateway."""
    keys = ("dst", "gateway", "dev", "metric")
    return [{key: route[key] for key in keys if key in route} for route in output if "gateway" in route]


def without_pod_routes(host: Mapping[str, Any], pod_ranges: Collection[str]) -> dict[str, Any]:
    """Return the host facts without the routes to pod networks."""
    return {**host, "routes": [route for route in host["routes"] if route["dst"] not in pod_ranges]}
