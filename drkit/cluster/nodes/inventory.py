"""The nodes of a cluster: list them, connect to them, and collect the facts that a rebuild needs.

A node appears in three forms. A ``NodeView`` describes it, from the API or from drkit.yaml. A ``Node`` runs programs on
it. A ``RecordedNode`` and its ``MachineFacts`` are what a backup stores about it.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import re
import socket
import subprocess
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from operator import attrgetter, itemgetter
from pathlib import Path
from typing import Any, Final

from drkit.cluster.kube.api import KubeApi, Object, list_items
from drkit.cluster.kube.resources import NODES
from drkit.cluster.nodes.base import Node, WatchedNode, WatchedProcess, as_root, watcher_command
from drkit.cluster.nodes.ssh import SshNode
from drkit.cluster.topology import MachineFacts, RecordedDisk, RecordedInterface, RecordedNode
from drkit.cluster.views.nodes import INTERNAL_IP, NodeAddress, NodeView
from drkit.common import process
from drkit.common.errors import KubeRefused, KubeUnreachable, NodeUnreachable, SourceFailed
from drkit.common.process import DeadlineExceeded, tail
from drkit.common.state import state_dir
from drkit.config.sections import ClusterConfig, Server, SshConfig

_PROBE_SECONDS = 3.0

# Prints the output of each command, followed by a NUL.
# It is one script, because an SSH session takes longer to open than all of these commands take to run.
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
_NODE_INFO_FIELDS: Final = ("architecture", "kernelVersion", "osImage", "kubeletVersion", "containerRuntimeVersion")
_CAPACITY_FIELDS = ("cpu", "memory", "ephemeral-storage")
_VIRTUAL_INTERFACE_TYPES = ("veth", "bridge", "vxlan", "dummy", "tun", "ipip")
"""Interface types that the cluster network creates."""

_log = logging.getLogger(__name__)


def list_nodes(api: KubeApi) -> list[Object]:
    """Return the cluster's Node objects as raw documents."""
    return list_items(api, NODES.path)


def cluster_machines(cluster: ClusterConfig, client: KubeApi | None) -> tuple[NodeView, ...]:
    """Return the cluster's nodes, as ``merge_members`` does.

    Without a client, or if the API request fails, return only the configured k3s servers.
    """
    listed: list[NodeView] = []
    if client is not None:
        try:
            listed = NodeView.read_all(client)
        except (KubeUnreachable, KubeRefused):
            _log.info("using only the nodes in cluster.servers: the API server did not list the nodes")

    return merge_members(cluster.servers, listed)


def merge_members(configured: Sequence[Server], listed: Iterable[NodeView]) -> tuple[NodeView, ...]:
    """Merge the configured k3s servers with the API's nodes. The configured names and addresses take precedence.

    The k3s servers come first and the agents after them, each sorted by name.

    k3s servers that only the API lists are included, unless a configured one matches no node by name or address: it
    could be one of them under another name.

    Args:
        listed: empty if the API server is unreachable.
    """
    api_nodes = {node.name: node for node in listed}
    servers = [_configured_member(server, api_nodes) for server in configured]

    # A renamed machine has two nodes. The configured name matches the old one, and must not hide the new one.
    identifiers = {server.name if server.name in api_nodes else server.address for server in servers}
    unconfigured = [node for node in api_nodes.values() if identifiers.isdisjoint({node.name, node.address})]
    further_servers = [node for node in unconfigured if node.is_server]
    agents = [node for node in unconfigured if not node.is_server]

    matched_count = len(api_nodes) - len(unconfigured)
    if matched_count >= len(servers):
        servers += further_servers
    elif further_servers:
        names = ", ".join(node.name for node in further_servers)
        _log.info("skipping k3s servers %s: an entry of cluster.servers matches no node, and may be one of them", names)

    servers.sort(key=attrgetter("name"))
    agents.sort(key=attrgetter("name"))
    return (*servers, *agents)


def _configured_member(server: Server, api_nodes: dict[str, NodeView]) -> NodeView:
    """Complete a configured k3s server from the node with its name, or else from the node with its address.

    If neither the configuration nor the API has an address, the name serves as one, since it may resolve.
    """
    node = api_nodes.get(server.name)
    if node is None:
        same_address = (candidate for candidate in api_nodes.values() if candidate.address == server.address)
        node = next(same_address, NodeView(name=server.name))

    return node.as_server(server.name, server.address or node.address)


def etcd_machines(cluster: ClusterConfig) -> tuple[NodeView, ...]:
    """Return the machines of an external etcd, each with only a name and an address.

    A machine that has the address of a configured node gets that node's name.
    """
    node_addresses = {node.name: node.address for node in (*cluster.servers, *cluster.agents)}
    node_names = {address: name for name, address in node_addresses.items()}

    machines = {}
    for member in cluster.etcd:
        address = member.address or node_addresses.get(member.name) or member.name
        machines[member.name] = NodeView(
            name=node_names.get(address, member.name),
            addresses=(NodeAddress(type=INTERNAL_IP, address=address),),
        )

    return tuple(machines.values())


def ssh_address(cluster: ClusterConfig, machine: NodeView) -> str:
    """Return the address at which drkit logs in to a machine. One in ``cluster.agents`` takes precedence."""
    configured = {agent.name: agent.address for agent in cluster.agents}
    return configured.get(machine.name) or machine.address


def connect_machine(cluster: ClusterConfig, machine: NodeView) -> Node:
    """Return a connection to one of the cluster's machines. It logs in with ``cluster.ssh`` on first use."""
    return connect_node(machine.name, ssh_address(cluster, machine), machine_login(cluster, machine))


def machine_login(cluster: ClusterConfig, machine: NodeView) -> SshConfig:
    """Return ``cluster.ssh``, with the host keys that the machine has reported if it has joined later."""
    own_file = enrolled_known_hosts(cluster, machine)
    return cluster.ssh.model_copy(update={"known_hosts": own_file}) if own_file.exists() else cluster.ssh


def connect_servers(cluster: ClusterConfig, client: KubeApi | None) -> list[Node]:
    """Return a connection to each k3s server among the ``cluster_machines``."""
    return [connect_machine(cluster, machine) for machine in cluster_machines(cluster, client) if machine.is_server]


def enrolled_known_hosts(cluster: ClusterConfig, machine: NodeView) -> Path:
    """Return the file for the host keys that a new node has reported. No node can add a key for another one."""
    node = hashlib.sha256(f"{cluster.name}/{machine.name}/{machine.uid}".encode()).hexdigest()
    return state_dir() / "nodes" / f"{node[:32]}.known_hosts"


def connect_node(name: str, address: str, ssh: SshConfig) -> Node:
    """Return a node that connects on first use. If the address belongs to this machine, programs run without SSH."""
    # Behind a jump host, the address belongs to another network, even if this machine has the same one.
    if not ssh.jump and is_local_address(address):
        _log.info("using no SSH for node %s: its address belongs to this machine", name)
        needs_sudo = ssh.user not in {None, "root"} and os.geteuid() != 0
        return LocalNode(name, sudo=True) if needs_sudo else LocalNode(name)

    return SshNode(name, address, ssh)


def is_local_address(address: str) -> bool:
    """Return whether a host name or IP address belongs to this machine, by trying to bind to it."""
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

    def __init__(self, name: str, *, sudo: bool = False) -> None:
        super().__init__(name)
        self._sudo = sudo

    def _start(self, argv: Sequence[str], size: int, deadline: float | None) -> WatchedProcess:
        watcher = watcher_command(argv, size=size, deadline=deadline)
        if self._sudo:
            watcher = as_root(watcher)

        # The watcher is a shell script that terminates the program when drkit dies. The kernel kills drkit's direct
        # children at that moment, so the watcher is forked off to survive.
        command = ["setsid", "--fork", "--wait", *watcher]
        child = process.spawn(command, env=process.clean_environment(), stdin=subprocess.PIPE)
        return WatchedProcess(child, self.name, argv, self._lost_status_error)

    def _lost_status_error(self, stderr: str) -> NodeUnreachable:
        return NodeUnreachable(f"{self.name}: a program's exit status was lost\n{process.tail(stderr)}")

    @contextmanager
    def forward(self, host: str, port: int, *, private: bool = False) -> Iterator[tuple[str, int]]:  # noqa: ARG002 - opens no port
        yield host, port


def is_port_open(host: str, port: int) -> bool:
    """Return whether a TCP connection from this machine succeeds within a few seconds."""
    try:
        with socket.create_connection((host, port), _PROBE_SECONDS):
            return True
    except OSError:
        return False


def describe_node(node: Object) -> RecordedNode:
    """Return the settings, addresses and machine details of a Node object that a rebuild needs.

    Backups store the result in the source ``topology``.
    """
    metadata = node["metadata"]
    spec = node.get("spec", {})
    status = node.get("status", {})
    node_info = status.get("nodeInfo", {})
    capacity = status.get("capacity", {})

    # The control plane manages the node.kubernetes.io taints.
    taints = [taint for taint in spec.get("taints", []) if not taint["key"].startswith("node.kubernetes.io/")]
    addresses = sorted(status.get("addresses", []), key=itemgetter("type", "address"))

    recorded: RecordedNode = {
        "name": metadata["name"],
        "labels": metadata.get("labels", {}),
        "annotations": metadata.get("annotations", {}),
        "taints": taints,
        "unschedulable": bool(spec.get("unschedulable")),
        "pod_cidrs": spec.get("podCIDRs", []),
        "provider_id": spec.get("providerID", ""),
        "addresses": [{"type": entry["type"], "address": entry["address"]} for entry in addresses],
        "capacity": {name: capacity[name] for name in _CAPACITY_FIELDS if name in capacity},
    }
    for name in _NODE_INFO_FIELDS:
        if name in node_info:
            recorded[name] = node_info[name]

    return recorded


def node_ip_addresses(nodes: list[RecordedNode]) -> set[str]:
    """Return the internal and external IP addresses of nodes described by ``describe_node``."""
    ips: set[str] = set()
    for node in nodes:
        for entry in node["addresses"]:
            if entry["type"] in {"InternalIP", "ExternalIP"}:
                ips.add(entry["address"])

    return ips


def machine_addresses(facts: MachineFacts) -> set[str]:
    """Return the IP addresses of all interfaces in the result of ``inspect_machine``, without their prefix lengths."""
    ips: set[str] = set()
    for interface in facts.get("interfaces", ()):
        for address in interface["addresses"]:
            ip, _, _ = address.partition("/")
            ips.add(ip)

    return ips


def without_pod_routes(facts: MachineFacts, pod_ranges: Collection[str]) -> MachineFacts:
    """Return the result of ``inspect_machine`` without the routes to pod networks, such as ``10.42.1.0/24``."""
    routes = [route for route in facts["routes"] if route["dst"] not in pod_ranges]
    return {**facts, "routes": routes}


def inspect_machine(node: Node) -> MachineFacts:
    """Return the facts about a machine that backups store in the source ``topology``.

    Sizes are in bytes. For example::

        {
            "system": {"id": "debian", "version_id": "12", "pretty_name": "Debian GNU/Linux 12 (bookworm)"},
            "architecture": "x86_64",
            "processors": 2,
            "memory": 4008992768,
            "swap": 0,
            "disks": [{"name": "sda", "size": 40961572864}],
            "interfaces": [{"name": "eth0", "mac": "96:00:00:00:00:01", "mtu": 1500, "addresses": ["10.0.0.2/32"]}],
            "routes": [{"dst": "default", "gateway": "10.0.0.1", "dev": "eth0"}],
        }

    Raises:
        SourceFailed: a command fails or its output cannot be parsed.
    """
    try:
        result = node.run(["sh", "-c", _INSPECT_SCRIPT], deadline=_COMMAND_TIMEOUT_SECONDS)
    except DeadlineExceeded as error:
        raise SourceFailed(f"{node.name}: {error}") from error

    if result.status != 0:
        raise SourceFailed(f"{node.name}: cannot inspect the machine: {tail(result.stderr)}")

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
        raise SourceFailed(f"{node.name}: cannot parse the machine's description: {error!r}") from error


def parse_os_release(os_release: str) -> dict[str, str]:
    """Return the operating system's name and version from the text of os-release(5)."""
    values = {}
    for line in os_release.splitlines():
        key, equals, value = line.partition("=")
        if equals:
            values[key] = value.strip("\"'")

    return {name.lower(): values[name] for name in ("ID", "VERSION_ID", "PRETTY_NAME") if name in values}


def parse_meminfo(meminfo: str, field: str = "MemTotal") -> int:
    """Return a field of /proc/meminfo, such as ``MemTotal:  3915032 kB``, in bytes, or raise ``ValueError``."""
    match = re.search(rf"^{field}:[ \t]*(?P<kibibytes>\d+) kB", meminfo, re.MULTILINE)
    if match is None:
        raise ValueError(f"/proc/meminfo has no {field}")

    return int(match["kibibytes"]) * 1024


def parse_disks(output: Mapping[str, Any]) -> list[RecordedDisk]:
    """Return the name and size in bytes of each non-empty disk in the output of ``lsblk``."""
    devices = [
        RecordedDisk(name=str(device["name"]), size=int(device["size"]))
        for device in output["blockdevices"]
        if device["type"] == "disk"
    ]
    return [device for device in devices if device["size"]]


def parse_interfaces(output: list[dict[str, Any]]) -> list[RecordedInterface]:
    """Return the interfaces in the output of ``ip address``, except loopback and those that the cluster created."""
    return [_describe_interface(link) for link in output if _belongs_to_machine(link)]


def _belongs_to_machine(link: dict[str, Any]) -> bool:
    # In a container, even the main interface is a veth.
    if link["ifname"].startswith("eth"):
        return True
    if link.get("link_type") == "loopback":
        return False

    return link.get("linkinfo", {}).get("info_kind") not in _VIRTUAL_INTERFACE_TYPES


def _describe_interface(link: dict[str, Any]) -> RecordedInterface:
    routable = [info for info in link.get("addr_info", []) if info.get("scope") != "link"]
    return {
        "name": link["ifname"],
        "mac": link.get("address", ""),
        "mtu": link.get("mtu", 0),
        "addresses": sorted(f"{info['local']}/{info['prefixlen']}" for info in routable),
    }


def parse_routes(output: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the routes in the output of ``ip route`` that use a gateway."""
    return [_describe_route(route) for route in output if "gateway" in route]


def _describe_route(route: dict[str, Any]) -> dict[str, Any]:
    return {key: route[key] for key in ("dst", "gateway", "dev", "metric") if key in route}
