"""Facts about nodes that a rebuild needs, read from the Kubernetes API and over SSH."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

from drkit.common.errors import SourceFailed
from drkit.common.process import DeadlineExceeded, tail

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from drkit.cluster.kube.api import Object
    from drkit.cluster.nodes.node import Node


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


def describe_node(node: Object) -> dict[str, Any]:
    """Return the settings, addresses and machine details of a Node object that a rebuild needs."""
    metadata, spec, status = node["metadata"], node.get("spec", {}), node.get("status", {})
    info, capacity = status.get("nodeInfo", {}), status.get("capacity", {})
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
