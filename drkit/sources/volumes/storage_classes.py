"""Which storage classes cannot work on the new machines, and which ones can take their place.

A class is *replaced* by giving it the definition of another one. It keeps its name, so no claim, StatefulSet or chart
has to change. The user chooses the replacement in the target's ``storage_classes``.
"""

from __future__ import annotations

from drkit.cluster.kube.api import Object
from drkit.cluster.topology import recorded_host
from drkit.cluster.workloads.claims import HETZNER_DRIVER
from drkit.sources.objects.restore.replaced_classes import (
    DEFINITION_FIELDS,
    local_replacements,
    offer_other_class,
    replacements,
    required_pool,
)
from drkit.sources.volumes.survivors import OldVolumes
from drkit.steps.plan_draft import PlanDraft
from drkit.target.infrastructure import HETZNER
from drkit.target.machines import ip_family
from drkit.target.providers.plugins import is_disposable


def definition_of(storage_class: Object) -> Object:
    """Return what a topology records of a StorageClass."""
    return {key: storage_class[key] for key in DEFINITION_FIELDS if key in storage_class}


def check_storage(draft: PlanDraft, old_volumes: OldVolumes) -> None:
    """Add the findings about the classes from which a rebuild needs new volumes, and about NFS servers on nodes."""
    if not draft.mode.is_rebuild or is_disposable(draft.target.provider):
        return

    target = draft.target
    name = draft.request.target
    replaced = replacements(draft.topology, name, target)
    for old in replaced:
        draft.note(
            f"new volumes of the storage class {old} are provisioned like those of {target.storage_classes[old]}"
        )

    if draft.policies.isolates_workloads and (local := local_replacements(draft.topology)):
        replaced |= local
        draft.warn(
            f"the driver of the storage class {', '.join(local)} is not tested, because it could reach the live"
            " volumes: local-path provides the new ones"
        )

    drivers = {volume.storage_class: volume.driver for volume in old_volumes.replaced.values() if volume.storage_class}
    for storage_class, driver in sorted(drivers.items()):
        if storage_class in replaced or storage_class in target.host_handled:
            continue

        offer = offer_other_class(draft.topology, name, target, storage_class)
        if pool := required_pool(draft.topology, driver):
            draft.refuse(
                f"the storage class {storage_class} cannot work on new machines: it needs disks such as {pool}",
                f"{offer}; if you provide the disks, add {storage_class} to targets.{name}.host_handled",
            )
        elif driver == HETZNER_DRIVER and target.provider != HETZNER:
            draft.warn(f"the storage class {storage_class} works only on Hetzner's cloud servers; {offer}")

    _check_nfs_servers(draft)


def _check_nfs_servers(draft: PlanDraft) -> None:
    handled = draft.target.host_handled
    section = f"targets.{draft.request.target}"
    volumes = draft.topology.get("volumes", ())

    for volume in volumes:
        if node := volume.get("nfs_node"):
            draft.warn(f"the NFS server {volume['nfs_server']} was the node {node}: its volumes come from the backup")

    successors = {machine.old_node for machine in draft.machines}
    for node in sorted({volume.get("nfs_node", "") for volume in volumes} - {"", *successors}):
        draft.refuse(f"no machine replaces {node}, which serves volumes over NFS", f"add a machine to {section}")

    hosts = draft.topology.get("hosts", ())
    if not any(recorded_host(draft.topology, node).get("exports") for node in hosts):
        return

    other_servers = {volume.get("nfs_server", "") for volume in volumes if not volume.get("nfs_node")}
    for server in sorted(other_servers - {"", *handled}):
        if not ip_family(server):
            draft.require_by_hand(
                f"point the name {server} at the new machine, if that NFS server is one of the nodes",
                f"if it is not, add {server} to {section}.host_handled",
            )
