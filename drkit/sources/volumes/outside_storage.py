"""Where a rehearsal puts the volumes that the live cluster has outside its nodes.

Their driver needs the provider's API or a storage server, with credentials that also reach the live volumes. It is
blocked like any other workload. So its storage classes get the definition of local-path, and keep their names.
"""

from __future__ import annotations

from drkit.cluster.topology import ClusterTopology, hetzner_resources, host_addresses
from drkit.cluster.workloads.claims import NetworkVolume
from drkit.common.values import Ref
from drkit.sources.objects.restore.replaced_classes import LOCAL_PATH, local_replacements
from drkit.sources.volumes.details import VolumeDetails
from drkit.sources.volumes.survivors import is_replaceable
from drkit.steps.plan_draft import PlanDraft
from drkit.target.providers.hetzner.project import assignee, resource_addresses


def withheld_claims(topology: ClusterTopology) -> set[Ref]:
    """Return the claims that get no volume in a rehearsal: nothing provisions one, and the live one is left out."""
    volumes = [NetworkVolume(**entry) for entry in topology.get("volumes", ())]
    return {Ref.parse(volume.claim) for volume in volumes if not is_replaceable(volume)}


def needs_packaged_provisioner(topology: ClusterTopology) -> bool:
    """Return whether a rehearsal needs the local-path of k3s, although the live cluster has none."""
    provisioners = {definition["provisioner"] for definition in topology.get("storage_classes", {}).values()}
    return bool(local_replacements(topology)) and LOCAL_PATH not in provisioners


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
