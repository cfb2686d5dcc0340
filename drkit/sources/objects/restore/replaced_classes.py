"""The storage classes that a rebuild replaces, and their new definitions."""

from __future__ import annotations

from collections.abc import Collection

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.restorable import stores_on_nodes
from drkit.cluster.topology import ClusterTopology, recorded_host
from drkit.cluster.workloads.claims import HETZNER_DRIVER
from drkit.common.errors import ConfigurationError
from drkit.common.text_format import printable_name
from drkit.config.sections import Target
from drkit.target.infrastructure import HETZNER

DEFINITION_FIELDS = (
    "provisioner",
    "parameters",
    "mountOptions",
    "volumeBindingMode",
    "allowedTopologies",
    "allowVolumeExpansion",
)
"""The fields that belong to a driver. A replaced class keeps its ``reclaimPolicy``."""
LOCAL_PATH = "rancher.io/local-path"
NO_PROVISIONER = "kubernetes.io/no-provisioner"
_DIRECTORY_DRIVERS = ("local-path", "longhorn", "hostpath", "openebs.io/local")
"""Of the drivers that store on the nodes, these need only a directory."""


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


def required_pool(topology: ClusterTopology, driver: str) -> str:
    """Return a raw device of an old node, if the driver builds on such devices. Otherwise return an empty string."""
    if not stores_on_nodes(driver) or any(name in driver for name in _DIRECTORY_DRIVERS):
        return ""

    for node in sorted(topology.get("hosts", ())):
        for pool in recorded_host(topology, node).get("pools", ()):
            return f"{printable_name(pool)} of {node}"

    return ""


def _candidates(topology: ClusterTopology, target: Target, *, excluded: Collection[str]) -> list[str]:
    """Return the classes of which nothing says that they cannot provision volumes on the target."""
    unusable = {NO_PROVISIONER} if target.provider == HETZNER else {NO_PROVISIONER, HETZNER_DRIVER}

    names = []
    for name, definition in sorted(topology.get("storage_classes", {}).items()):
        driver = definition["provisioner"]
        if name not in excluded and driver not in unusable and not required_pool(topology, driver):
            names.append(name)

    return names


def local_replacements(topology: ClusterTopology) -> dict[str, Object]:
    """Return the new definition of each storage class whose volumes are not known to be on the nodes."""
    classes = topology.get("storage_classes", {})
    names = {name for name, definition in classes.items() if definition["provisioner"] == HETZNER_DRIVER}

    # A rehearsal leaves out static volumes, and the provisioner of a node's NFS server may mount its share as one.
    volumes = topology.get("volumes", ())
    with_static_share = {volume.get("nfs_node") for volume in volumes if not volume.get("dynamic", True)}

    for volume in volumes:
        has_own_server = volume.get("nfs_node") and volume["nfs_node"] not in with_static_share
        is_on_nodes = has_own_server or stores_on_nodes(volume.get("driver", ""))
        if volume.get("dynamic", True) and not is_on_nodes:
            names.add(volume.get("storage_class", ""))

    local = {"provisioner": LOCAL_PATH, "volumeBindingMode": "WaitForFirstConsumer"}
    return dict.fromkeys(sorted(names.intersection(classes)), local)
