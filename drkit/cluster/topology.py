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


class RecordedMount(TypedDict):
    """A file system on another disk than the system's. ``size`` is in bytes, or 0 if it is unknown."""

    path: str
    type: str
    size: int


class RecordedExport(TypedDict):
    """A directory that a node serves over NFS, such as ``{"path": "/srv/nfs", "owner": "0:0", "mode": "755"}``."""

    path: str
    owner: str
    mode: str


class RecordedListener(TypedDict):
    """A systemd service that accepts TCP connections from outside the machine, with its lowest port."""

    name: str
    port: int


class RecordedHost(TypedDict, total=False):
    """What a machine has outside k3s."""

    ssh_user: str
    ssh_port: int
    mounts: list[RecordedMount]
    network_mounts: list[str]
    pools: list[str]
    """The devices that a storage system divides itself, such as ``/dev/sdb (ceph_bluestore)``."""
    units: list[str]
    """The enabled services and timers."""
    storage_clients: list[str]
    """``mount.nfs`` and ``mount.cifs`` if they are installed, and ``iscsiadm`` if its daemon runs."""
    exports: list[RecordedExport]
    tailnet_addresses: list[str]
    """Its addresses at Tailscale."""
    firewalls: list[str]
    """Those that start with the machine, such as ``ufw``."""
    listeners: list[RecordedListener]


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
    host: RecordedHost


class RecordedVolume(TypedDict):
    """A bound PersistentVolume that is not a directory of one node, and so may outlive the nodes.

    Attributes:
        claim: ``NAMESPACE/NAME``.
        driver: the CSI driver; empty for a built-in type such as NFS.
        handle: the volume's id in its storage system.
        dynamic: a provisioner created it, and can create a replacement.
        cnpg: its CloudNativePG cluster as ``NAMESPACE/NAME``; empty if it belongs to none.
        has_primary: it belongs to that cluster's primary, all of whose volumes are such network volumes.
        nfs_server: the address or name of its NFS server, which has it at ``nfs_path``.
        nfs_node: the node that is this server; empty if none is.
    """

    name: str
    claim: str
    driver: str
    handle: str
    dynamic: bool
    cnpg: str
    has_primary: bool
    storage_class: str
    nfs_server: str
    nfs_path: str
    nfs_node: str


class RecordedAutoscaler(TypedDict, total=False):
    """The pools of the cluster autoscaler. A restore leaves their nodes to it, except the ``nodes_with_volumes``."""

    pools: list[str]
    nodes_with_volumes: list[str]


class ClusterTopology(TypedDict, total=False):
    """The complete document. It is empty for a recovery point without a topology."""

    format: int
    """That of the recovery point, for a reader of this document alone."""
    nodes: list[RecordedNode]
    """Sorted by name. Empty if the backup had no access to the API server."""
    hosts: dict[str, MachineFacts]
    """The machines that were inspected, by name."""
    missing: dict[str, str]
    """The error message of each machine that could not be inspected."""
    volumes: list[RecordedVolume]
    storage_classes: dict[str, dict[str, Any]]
    """The provisioner of each StorageClass, and its settings."""
    barman_archives: dict[str, str]
    """Where each CloudNativePG cluster archives its WAL with Barman, by ``NAMESPACE/NAME``."""
    autoscaler: RecordedAutoscaler
    hetzner: dict[str, list[dict[str, Any]]]
    """Documents of the Hetzner Cloud API by collection, such as ``servers``. Needs ``cluster.token``."""
    sealed_stores: list[str]
    """The workloads that start sealed, such as ``vault/StatefulSet/vault``."""
    pinned_workloads: dict[str, list[str]]
    """The names of the nodes that a workload accepts, if it selects them by name."""
    published_ports: list[str]
    """The ports of the nodes that Services and pods publish, such as ``25/tcp``."""
    traffic: dict[str, Any]
    """The public names; see ``drkit.target.traffic.model``."""


def recorded_node(topology: ClusterTopology, name: str) -> RecordedNode | None:
    """Return the node with this name, or None if the topology does not have it."""
    return next((node for node in topology.get("nodes", ()) if node["name"] == name), None)


def recorded_facts(topology: ClusterTopology, machine: str) -> MachineFacts:
    """Return the facts about a machine; empty if it was not inspected."""
    return topology.get("hosts", {}).get(machine, {})


def recorded_host(topology: ClusterTopology, machine: str) -> RecordedHost:
    """Return what a machine had outside k3s; empty if it was not inspected."""
    return recorded_facts(topology, machine).get("host", {})


def host_addresses(topology: ClusterTopology, machine: str) -> set[str]:
    """Return the IP addresses of a machine's interfaces and of its Node."""
    addresses = set()
    for interface in recorded_facts(topology, machine).get("interfaces", ()):
        for cidr in interface["addresses"]:
            address, _, _prefix_length = cidr.partition("/")
            addresses.add(address)

    if node := recorded_node(topology, machine):
        addresses |= {entry["address"] for entry in node.get("addresses", ()) if entry["type"].endswith("IP")}

    return addresses


def recorded_pools(topology: ClusterTopology) -> list[str]:
    """Return the autoscaled node pools; empty if the cluster had no autoscaler."""
    return topology.get("autoscaler", {}).get("pools", [])


def hetzner_resources(topology: ClusterTopology, collection: str) -> list[dict[str, Any]]:
    """Return Hetzner's documents of a collection such as ``load_balancers``; empty if none were recorded."""
    resources = topology.get("hetzner") or {}
    return resources.get(collection, [])
