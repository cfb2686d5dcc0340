"""Where a rehearsal puts the volumes that the live cluster has outside its nodes.

Their driver needs the provider's API or a storage server, with credentials that also reach the live volumes. It is
blocked like any other workload. So its storage classes get the definition of local-path, and keep their names.
"""

from __future__ import annotations

from drkit.cluster.kube.api import Object
from drkit.cluster.kube.restorable import stores_on_nodes
from drkit.cluster.topology import ClusterTopology, hetzner_resources, host_addresses
from drkit.common.values import Ref
from drkit.providers.hetzner.project import assignee, resource_addresses
from drkit.sources.volumes.claims import NetworkVolume
from drkit.sources.volumes.details import VolumeDetails
from drkit.sources.volumes.survivors import HETZNER_DRIVER, is_replaceable
from drkit.steps.plan_draft import PlanDraft

_LOCAL_PATH = "rancher.io/local-path"


def local_replacements(topology: ClusterTopology) -> dict[str, Object]:
    """Return the new definition of each storage class whose volumes are not known to be on the nodes."""
    classes = topology.get("storage_classes", {})
    names = {name for name, definition in classes.items() if definition["provisioner"] == HETZNER_DRIVER}

    for volume in topology.get("volumes", ()):
        is_on_nodes = volume.get("nfs_node") or stores_on_nodes(volume.get("driver", ""))
        if volume.get("dynamic", True) and not is_on_nodes:
            names.add(volume.get("storage_class", ""))

    local = {"provisioner": _LOCAL_PATH, "volumeBindingMode": "WaitForFirstConsumer"}
    return dict.fromkeys(sorted(names.intersection(classes)), local)


def withheld_claims(topology: ClusterTopology) -> set[Ref]:
    """Return the claims that get no volume in a rehearsal: nothing provisions one, and the live one is left out."""
    volumes = [NetworkVolume(**entry) for entry in topology.get("volumes", ())]
    return {Ref.parse(volume.claim) for volume in volumes if not is_replaceable(volume)}


def needs_packaged_provisioner(topology: ClusterTopology) -> bool:
    """Return whether a rehearsal needs the local-path of k3s, although the live cluster has none."""
    provisioners = {definition["provisioner"] for definition in topology.get("storage_classes", {}).values()}
    return bool(local_replacements(topology)) and _LOCAL_PATH not in provisioners


def local_disk_bytes(draft: PlanDraft, old_node: str) -> int:
    """Return the room that local-path needs if a node's claims had Hetzner volumes; 0 if they had none."""
    topology = draft.topology
    addresses = host_addresses(topology, old_node)
    servers = hetzner_resources(topology, "servers")
    ids = {server["id"] for server in servers if server["name"] == old_node or addresses & resource_addresses(server)}

    claims = {volume.get("handle"): volume["claim"] for volume in topology.get("volumes", ())}
    attached = [volume for volume in hetzner_resources(topology, "volumes") if assignee(volume) in ids]
    gibibytes: int = sum(volume.get("size", 0) for volume in attached if str(volume["id"]) in claims)
    if not gibibytes:
        return 0

    # The node's local volumes share that directory.
    local = [
        source for source in draft.of_kind("volumes") if source.name.removeprefix("volumes/") not in claims.values()
    ]
    local_bytes = sum(details.bytes for details in map(VolumeDetails.of, local) if details.node == old_node)
    return gibibytes * 2**30 + local_bytes
