"""The volumes of a cluster that is to be refilled: which node gets each ``hostPath``, and whose data is not new.

An application writes files when it first starts, so a volume need not be empty. Its data is *used* if it is older than
the cluster, as on a file server that has survived, if it is more than a day old, or if there is much of it.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache, partial

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.resources import VOLUMES as PERSISTENT_VOLUMES
from drkit.cluster.nodes import inventory
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.ssh import SshNode
from drkit.cluster.views.nodes import HOSTNAME_LABEL
from drkit.cluster.workloads.claims import HOST_PATH_PREFIX, VOLUMES, host_path_volumes, local_path, node_names
from drkit.cluster.workloads.cluster_pods import ClusterPods
from drkit.common.clock import format_timestamp
from drkit.common.errors import SourceFailed
from drkit.common.text_format import format_size
from drkit.common.values import Ref
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects
from drkit.sources.volumes.claim_access import ClaimAccess, VolumeDirectory
from drkit.sources.volumes.details import VolumeDetails
from drkit.sources.volumes.disk import has_file_before, measure_bytes
from drkit.sources.volumes.steps import choose_node
from drkit.steps.base import RestoreContext
from drkit.steps.refill import Refill
from drkit.target.live_objects import LiveObjects

FIRST_START_BYTES = 100 * 1024**2
"""Up to this size, files may come from a first start, however small the backup is."""


def survey_volumes(context: RestoreContext, refill: Refill) -> Refill:
    """Return the refill with the nodes of its ``hostPath`` volumes, and with the used volumes. Nothing is changed."""
    storage = _NewStorage(context, refill)
    reasons = {}
    host_path_nodes = {}

    for source in (source for source in context.sources.values() if source.kind == "volumes"):
        claim = Ref.parse(source.name.removeprefix("volumes/"))
        details = VolumeDetails.of(source)
        if not claim.name.startswith(HOST_PATH_PREFIX):
            reasons[source.name] = storage.describe_claim(claim, details)
            continue

        directory = storage.locate_host_path(claim.namespace, details)
        host_path_nodes[source.name] = directory.node.name
        reasons[source.name] = describe_files(directory, details, refill)

    # A dump is loaded into its claims even if their files have no backup.
    for name, location in context.data_locations().items():
        for claim in location.claims:
            if f"volumes/{claim}" not in reasons and not reasons.get(name):
                reasons[name] = storage.describe_claim(claim, VolumeDetails())

    return refill.replace(
        host_path_nodes=host_path_nodes,
        used_data=refill.used_data | {name: reason for name, reason in reasons.items() if reason},
        warnings=(*refill.warnings, *_name_surviving_volumes(context)),
    )


def describe_files(directory: VolumeDirectory, backup: VolumeDetails, refill: Refill) -> str:
    """Return why the files in a directory are not new, or an empty string."""
    try:
        if has_file_before(directory, refill.new_since):
            return f"it has files that were written before {format_timestamp(refill.new_since)}"
    except SourceFailed as error:
        return error.message

    # An empty database server has large files too, so their size says nothing.
    size = measure_bytes(directory)
    is_comparable = backup.bytes > 0 and not backup.dumps
    if is_comparable and size > max(FIRST_START_BYTES, backup.bytes / 2):
        return f"it has {format_size(size)} already, and the backup has {format_size(backup.bytes)}"
    return ""


class _NewStorage:
    def __init__(self, context: RestoreContext, refill: Refill) -> None:
        self._refill = refill
        self._api = context.shared(LiveObjects).api
        self._backup = context.shared(BackedUpObjects)
        self._pods = ClusterPods(self._api)
        self._nodes = inventory.list_nodes(self._api)
        self._connect = cache(partial(_connect_node, context, refill))

    def locate_host_path(self, namespace: str, backup: VolumeDetails) -> VolumeDirectory:
        """Return the directory on the node that runs its pods. With no or several such nodes, prefer the successor."""
        pods = [pod for pod in (*self._pods.existing(), *self._pods.expected()) if fields.namespace(pod) == namespace]
        users = [pod for pod in pods if host_path_volumes(pod, backup.path)]
        in_use = sorted({self._node_of(pod) for pod in users} & {node.name for node in self._refill.nodes})

        node = self._successor_of(backup.node)
        if in_use and node not in in_use:
            node = in_use[0]
        return VolumeDirectory(node=self._connect(node), path=backup.path)

    def describe_claim(self, name: Ref, backup: VolumeDetails) -> str:
        """Return why the data of a claim is not new, or an empty string."""
        access = ClaimAccess(self._api, name, self._connect)
        claim = access.find_claim() or {}
        volume_name = fields.text(claim, "spec", "volumeName")

        if fields.at(claim, "spec", "dataSourceRef"):
            return f"it is filled from a {fields.text(claim, 'spec', 'dataSourceRef', 'kind')}"
        if fields.text(claim, "status", "phase") != "Bound":
            return self._describe_static_volume(name, backup)

        created = fields.creation_time(claim)
        if created < self._refill.new_since:
            return f"its claim was created at {format_timestamp(created)}"

        if directory := access.find_directory(self._successor_of(backup.node)):
            return describe_files(directory, backup, self._refill)

        is_provisioned = restorable.provisioner(self._api.get(f"{VOLUMES}/{volume_name}"))
        return "" if is_provisioned else _describe_unmounted(volume_name)

    def _describe_static_volume(self, claim: Ref, backup: VolumeDetails) -> str:
        """Judge the storage that an unbound claim gets again, if no provisioner had created it."""
        for volume in self._backup.of_kinds(PERSISTENT_VOLUMES):
            spec = fields.mapping(volume, "spec")
            bound_to = Ref(fields.text(spec, "claimRef", "namespace"), fields.text(spec, "claimRef", "name"))
            if bound_to != claim or restorable.provisioner(volume):
                continue

            path = local_path(volume)
            if not path:
                return _describe_unmounted(fields.name(volume))

            node = self._connect(self._successor_of(backup.node))
            return describe_files(VolumeDirectory(node=node, path=path), backup, self._refill)

        return ""

    def _successor_of(self, old_node: str) -> str:
        return choose_node(self._nodes, self._refill.successors.get(old_node, old_node))

    def _node_of(self, pod: Object) -> str:
        hostname = fields.text(pod, "spec", "nodeSelector", HOSTNAME_LABEL)
        return fields.text(pod, "spec", "nodeName") or node_names(self._nodes).get(hostname, "")


def _connect_node(context: RestoreContext, refill: Refill, name: str) -> Node:
    addresses = {node.name: node.address for node in refill.nodes}
    node = inventory.connect_node(name, addresses.get(name, name), context.config.cluster.ssh)
    if isinstance(node, SshNode):
        context.stack.callback(node.close)
    return node


def _describe_unmounted(volume: str) -> str:
    return f"the storage of PersistentVolume {volume} may have survived, and no pod mounts it to show its files"


def _name_surviving_volumes(context: RestoreContext) -> Iterable[str]:
    for volume in context.topology.get("volumes", ()):
        if volume["dynamic"] and not restorable.stores_on_nodes(volume["driver"]):
            yield (
                f"{volume['claim']} comes from the backup; if its old volume {volume['handle']} still exists, that has"
                " newer data, and is left alone"
            )
