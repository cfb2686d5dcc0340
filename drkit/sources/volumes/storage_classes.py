"""Which storage classes cannot work on the new machines, and which ones can take their place.

A class is *replaced* by giving it the definition of another one. It keeps its name, so no claim, StatefulSet or chart
has to change. The user chooses the replacement in the target's ``storage_classes``.
"""

from __future__ import annotations

from collections.abc import Collection

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.restorable import stores_on_nodes
from drkit.cluster.topology import ClusterTopology, recorded_host
from drkit.cluster.views.base import api_resource
from drkit.common.errors import ConfigurationError
from drkit.common.text_format import printable_name
from drkit.config.sections import Target
from drkit.providers.plugins import is_disposable
from drkit.sources.volumes.outside_storage import local_replacements
from drkit.sources.volumes.survivors import HETZNER_DRIVER, OldVolumes
from drkit.steps.plan_draft import PlanDraft
from drkit.target.infrastructure import HETZNER
from drkit.target.machines import ip_family

STORAGE_CLASSES = api_resource("storage.k8s.io/v1", "storageclasses", "StorageClass", namespaced=False)
DEFINITION_FIELDS = (
    "provisioner",
    "parameters",
    "mountOptions",
    "volumeBindingMode",
    "allowedTopologies",
    "allowVolumeExpansion",
)
"""The fields that belong to a driver. A replaced class keeps its ``reclaimPolicy``."""

_NO_PROVISIONER = "kubernetes.io/no-provisioner"
_DIRECTORY_DRIVERS = ("local-path", "longhorn", "hostpath", "openebs.io/local")
"""Of the drivers that store on the nodes, these need only a directory."""


def definition_of(storage_class: Object) -> Object:
    """Return what a topology records of a StorageClass."""
    return {key: storage_class[key] for key in DEFINITION_FIELDS if key in storage_class}


def replacements(topology: ClusterTopology, name: str, target: Target) -> dict[str, Object]:
    """Return the new definition of each class that the target ``name`` replaces.

    Raises:
        ConfigurationError: the backup has no class that could be the replacement.
    """
    classes = topology.get("storage_classes", {})
    replaced = {old: new for old, new in target.storage_classes.items() if old in classes}
    candidates = _candidates(topology, target, excluded=replaced)

    for old, new in replaced.items():
        if new not in candidates:
            raise ConfigurationError(
                f"targets.{name}.storage_classes.{old}: {new} is no class of the backup that works on new machines",
                offer_other_class(topology, name, target, old),
            )

    return {old: classes[new] for old, new in replaced.items()}


def offer_other_class(topology: ClusterTopology, name: str, target: Target, storage_class: str) -> str:
    """Return the hint that says how the target ``name`` can do without a class."""
    classes = topology.get("storage_classes", {})
    driver = fields.text(classes, storage_class, "provisioner")
    same_driver = [other for other, definition in classes.items() if definition["provisioner"] == driver]

    candidates = _candidates(topology, target, excluded=[*same_driver, *target.storage_classes])
    if not candidates:
        return f"the backup has no other storage class: prepare the machines in targets.{name}.host_setup"

    first, *others = candidates
    alternatives = f" (or {', '.join(others)})" if others else ""
    return f"to use {first}{alternatives} instead, set targets.{name}.storage_classes: {{{storage_class}: {first}}}"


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
        if pool := _required_pool(draft.topology, driver):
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


def _required_pool(topology: ClusterTopology, driver: str) -> str:
    """Return a raw device of an old node, if the driver builds on such devices. Otherwise return an empty string."""
    if not stores_on_nodes(driver) or any(name in driver for name in _DIRECTORY_DRIVERS):
        return ""

    for node in sorted(topology.get("hosts", ())):
        for pool in recorded_host(topology, node).get("pools", ()):
            return f"{printable_name(pool)} of {node}"

    return ""


def _candidates(topology: ClusterTopology, target: Target, *, excluded: Collection[str]) -> list[str]:
    """Return the classes of which nothing says that they cannot provision volumes on the target."""
    unusable = {_NO_PROVISIONER} if target.provider == HETZNER else {_NO_PROVISIONER, HETZNER_DRIVER}

    names = []
    for name, definition in sorted(topology.get("storage_classes", {}).items()):
        driver = definition["provisioner"]
        if name not in excluded and driver not in unusable and not _required_pool(topology, driver):
            names.append(name)

    return names
