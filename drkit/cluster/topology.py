"""The format of the source ``topology``: what a backup records about a cluster's machines, and a restore plans with.

The keys are those of the stored JSON document, so renaming one makes existing recovery points unreadable.
"""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict


class RecordedAddress(TypedDict):
    """An entry of a Node's ``status.addresses``, such as ``{"type": "InternalIP", "address": "10.0.0.2"}``."""

    type: str
    address: str


class RecordedNode(TypedDict):
    """The parts of a Node object that a rebuild needs."""

    name: str
    labels: dict[str, str]
    annotations: dict[str, str]
    taints: list[dict[str, str]]
    """Without the taints that the control plane manages."""
    unschedulable: bool
    pod_cidrs: list[str]
    provider_id: str
    addresses: list[RecordedAddress]
    capacity: dict[str, str]

    # From status.nodeInfo, if the kubelet has reported them.
    architecture: NotRequired[str]
    kernelVersion: NotRequired[str]
    osImage: NotRequired[str]
    kubeletVersion: NotRequired[str]
    containerRuntimeVersion: NotRequired[str]


class RecordedDisk(TypedDict):
    """A disk, with its size in bytes."""

    name: str
    size: int


class RecordedInterface(TypedDict):
    """A network interface. Its addresses have prefix lengths, as in ``10.0.0.2/32``."""

    name: str
    mac: str
    mtu: int
    addresses: list[str]


class MachineFacts(TypedDict, total=False):
    """What a machine's operating system reports. Sizes are in bytes. ``inventory.inspect_machine`` has an example."""

    system: dict[str, str]
    architecture: str
    """As ``uname -m`` prints it."""
    processors: int
    memory: int
    swap: int
    disks: list[RecordedDisk]
    interfaces: list[RecordedInterface]
    routes: list[dict[str, Any]]
    """In the format of ``ip -json route``."""


class RecordedVolume(TypedDict):
    """A bound PersistentVolume that is not a directory of one node, and so may outlive the nodes.

    Attributes:
        claim: ``NAMESPACE/NAME``.
        driver: the CSI driver; empty for a built-in type such as NFS.
        handle: the volume's id in its storage system.
        dynamic: a provisioner created it, and can create a replacement.
        cnpg: its CloudNativePG cluster as ``NAMESPACE/NAME``; empty if it belongs to none.
        has_primary: it belongs to that cluster's primary, all of whose volumes are such network volumes.
    """

    name: str
    claim: str
    driver: str
    handle: str
    dynamic: bool
    cnpg: str
    has_primary: bool


class RecordedAutoscaler(TypedDict, total=False):
    """The pools of the cluster autoscaler. A restore leaves their nodes to it, except the ``nodes_with_volumes``."""

    pools: list[str]
    nodes_with_volumes: list[str]


class ClusterTopology(TypedDict, total=False):
    """The complete document. It is empty for a recovery point without a topology."""

    format: int
    """The version of this document's format."""
    nodes: list[RecordedNode]
    """Sorted by name. Empty if the backup had no access to the API server."""
    hosts: dict[str, MachineFacts]
    """The machines that were inspected, by name."""
    missing: dict[str, str]
    """The error message of each machine that could not be inspected."""
    volumes: list[RecordedVolume]
    barman_archives: dict[str, str]
    """Where each CloudNativePG cluster archives its WAL with Barman, by ``NAMESPACE/NAME``."""
    autoscaler: RecordedAutoscaler
    hetzner: dict[str, list[dict[str, Any]]]
    """Documents of the Hetzner Cloud API by collection, such as ``servers``. Needs ``cluster.token``."""


def recorded_node(topology: ClusterTopology, name: str) -> RecordedNode | None:
    """Return the node with this name, or None if the topology does not have it."""
    return next((node for node in topology.get("nodes", ()) if node["name"] == name), None)


def recorded_facts(topology: ClusterTopology, machine: str) -> MachineFacts:
    """Return the facts about a machine; empty if it was not inspected."""
    return topology.get("hosts", {}).get(machine, {})


def recorded_pools(topology: ClusterTopology) -> list[str]:
    """Return the autoscaled node pools; empty if the cluster had no autoscaler."""
    return topology.get("autoscaler", {}).get("pools", [])


def hetzner_resources(topology: ClusterTopology, collection: str) -> list[dict[str, Any]]:
    """Return Hetzner's documents of a collection such as ``load_balancers``; empty if none were recorded."""
    resources = topology.get("hetzner") or {}
    return resources.get(collection, [])
