"""The steps with which an undo keeps or replaces the storage that ``restore/undo/live_storage.py`` has found."""

from __future__ import annotations

import json
import shlex
from collections.abc import Collection, Iterator
from contextlib import contextmanager

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, patch_if_exists
from drkit.cluster.kube.resources import PODS
from drkit.cluster.nodes import inventory
from drkit.cluster.views.nodes import HOSTNAME_LABEL
from drkit.cluster.workloads.claims import (
    HOST_PATH_PREFIX,
    VOLUMES,
    affinity_hostnames,
    host_path_volumes,
    local_path,
    node_names,
)
from drkit.cluster.workloads.cluster_pods import ClusterPods, describe_workload, is_on_node, workload_of
from drkit.cluster.workloads.pod_specs import controller_identity
from drkit.common.errors import RestoreFailed
from drkit.common.values import Ref
from drkit.common.waiting import NotReady, wait_for
from drkit.sources.interfaces.saved_state import LIVE_DATA
from drkit.sources.objects.restore.apply_object import RESERVE_FOR_CLAIM
from drkit.sources.objects.restore.selection import NO_NAMESPACE
from drkit.sources.volumes.claim_access import ClaimAccess
from drkit.sources.volumes.steps import choose_node, claim_path
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.steps.plan_contents import PlannedChange
from drkit.steps.results import LoadedOnNode
from drkit.target.admin_api import admin_api
from drkit.target.cluster_nodes import connect_target_node
from drkit.target.gate.data_users import claims_of
from drkit.target.live_objects import LiveObjects, wait_for_deletions

_RELEASE_SECONDS = 600.0
_BINDING_PREFIXES = ("pv.kubernetes.io/", "volume.kubernetes.io/", "volume.beta.kubernetes.io/storage-provisioner")
RETAIN = {"spec": {"persistentVolumeReclaimPolicy": "Retain"}}


class KeepData(Step):
    """Tells the user what is not loaded. It changes nothing."""

    action = "keep"
    title = "keep {data}"
    category = StepCategory.OBJECTS

    data: str
    replace_command: str
    """The undo that loads the backup after all; empty if there is none."""

    @property
    def subject(self) -> str:
        return self.data

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:  # noqa: ARG002 - the plan has decided
        yield PlannedChange(f"keep {self.data}: it has survived, and is newer than the backup")

    def run(self, call: StepCall) -> None:
        way_on = f"; to save and replace it: {self.replace_command}" if self.replace_command else ""
        call.warn(f"kept {self.data}, because it is newer than the backup{way_on}")


class ReuseVolume(Step):
    """Reserves a PersistentVolume for the claim that has lost it. Kubernetes binds them once the claim exists."""

    action = "reuse-volume"
    title = "give {claim} its volume {volume} again"
    category = StepCategory.OBJECTS
    stakes = (LIVE_DATA,)

    claim: Ref
    volume: str

    @property
    def subject(self) -> str:
        return str(self.claim)

    @property
    def _volume_path(self) -> str:
        return f"{VOLUMES}/{self.volume}"

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        api = context.shared(LiveObjects).api
        yield PlannedChange(self.describe(), ends_pods_of=tuple(map(workload_of, self._holding_pods(api))))

        if self._would_be_deleted(api):
            yield PlannedChange(f"set the reclaim policy of {self.volume} to Retain, and restart the pods that use it")

    @contextmanager
    def stop_writers(
        self,
        call: StepCall,
        sources: Collection[str],  # noqa: ARG002 - its pods may be stopped for any source
        *,
        before_save: bool,  # noqa: ARG002 - as above
    ) -> Iterator[None]:
        """Retain the volume before any pod stops. A deleted claim goes with its last pod, and takes the data along."""
        api = admin_api(call)
        if self._would_be_deleted(api):
            api.patch(self._volume_path, RETAIN)
        yield

    def _would_be_deleted(self, api: KubeApi) -> bool:
        volume = get_if_exists(api, self._volume_path)
        return fields.text(volume, "spec", "persistentVolumeReclaimPolicy") not in {"", "Retain"}

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        wait_for_deletions(call)

        hint = f"find what holds it: kubectl describe pvc -n {self.claim.namespace} {self.claim.name}"
        subject = f"the deletion of the old claim {self.claim}"
        wait_for(subject, lambda: self._release(api), seconds=_RELEASE_SECONDS, error=RestoreFailed, hint=hint)

        volume = get_if_exists(api, self._volume_path)
        owner = fields.mapping(volume, "spec", "claimRef")
        may_be_created = NO_NAMESPACE in call.context.plan.namespaces
        if volume is None and not may_be_created:
            raise RestoreFailed(f"the volume {self.volume} was deleted meanwhile", call.context.request.command)
        if owner and Ref(owner["namespace"], owner["name"]) != self.claim:
            raise RestoreFailed(f"the volume {self.volume} has another claim now", call.context.request.command)

        reserved = {**RESERVE_FOR_CLAIM, "namespace": self.claim.namespace, "name": self.claim.name}
        patch_if_exists(api, self._volume_path, {"spec": {"claimRef": reserved}})

    def _release(self, api: KubeApi) -> None:
        """Delete the pods that hold a deleted claim. Their replacements cannot start until the claim is back."""
        for pod in self._holding_pods(api):
            api.delete(PODS.object_path(*fields.namespaced_name(pod)), uid=pod["metadata"]["uid"])

        if self._is_claim_deleted(api):
            raise NotReady

    def _holding_pods(self, api: KubeApi) -> list[Object]:
        if not self._is_claim_deleted(api):
            return []

        pods = ClaimAccess(api, self.claim, connect=lambda _: None).workload_pods()
        return list(filter(controller_identity, pods))

    def _is_claim_deleted(self, api: KubeApi) -> bool:
        return restorable.is_being_deleted(get_if_exists(api, claim_path(self.claim)))


class RenewClaim(Step):
    """Gives a claim a new volume, because its old one is on a node that the cluster no longer has.

    The files on that node are never deleted. A volume that nothing provisions keeps its path, on another node.
    """

    action = "renew-claim"
    title = "give {claim} a new volume: its old one is on a node that the cluster no longer has"
    stakes = (LIVE_DATA,)

    claim: Ref
    manifest: Object
    """The claim as the undo has found it, in case a kill comes between its deletion and its creation."""

    @property
    def subject(self) -> str:
        return str(self.claim)

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:  # noqa: ARG002 - the plan has decided
        yield PlannedChange(self.describe())

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        old_path = f"{VOLUMES}/{self.manifest['spec']['volumeName']}"
        old_volume = get_if_exists(api, old_path)
        is_static = old_volume is not None and not restorable.provisioner(old_volume)

        patch_if_exists(api, old_path, RETAIN)
        self._delete_old_claim(api)

        if old_volume and is_static:
            self._move_volume(call, old_volume)

        if get_if_exists(api, claim_path(self.claim)) is None:
            claim = unbound_claim(self.manifest, volume=self._moved_name if is_static else "")
            api.apply(claim_path(self.claim), claim, dry_run=False)

        api.delete(old_path)

    @property
    def _moved_name(self) -> str:
        """A volume's node cannot change, so it moves under a new name."""
        return f"{self.manifest['spec']['volumeName']}-{self.manifest['metadata']['uid'][:5]}"

    def _delete_old_claim(self, api: KubeApi) -> None:
        uid = self.manifest["metadata"]["uid"]

        def check_deleted() -> None:
            api.delete(claim_path(self.claim), uid=uid)
            if fields.text(get_if_exists(api, claim_path(self.claim)), "metadata", "uid") == uid:
                raise NotReady

        hint = f"find what holds it: kubectl describe pvc -n {self.claim.namespace} {self.claim.name}"
        subject = f"the deletion of the old claim {self.claim}"
        wait_for(subject, check_deleted, seconds=_RELEASE_SECONDS, error=RestoreFailed, hint=hint)

    def _move_volume(self, call: StepCall, old: Object) -> None:
        api = admin_api(call)
        path = f"{VOLUMES}/{self._moved_name}"
        if get_if_exists(api, path):
            return

        nodes = inventory.list_nodes(api)
        node_name = choose_node(nodes, next(iter(affinity_hostnames(old["spec"]))))
        hostname = next(label for label, name in node_names(nodes).items() if name == node_name)

        node = connect_target_node(node_name, call.context, api, call.context.stack)
        if node and local_path(old):
            node.pipe(["mkdir", "-m", "0777", "-p", "--", local_path(old)], (), size=0)

        on_node = {"matchExpressions": [{"key": HOSTNAME_LABEL, "operator": "In", "values": [hostname]}]}
        spec = {
            **old["spec"],
            "claimRef": {"namespace": self.claim.namespace, "name": self.claim.name},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
        }
        metadata = {"name": self._moved_name, "labels": fields.labels(old)}
        volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}
        api.apply(path, volume, dry_run=False)


def claim_to_renew(claim: Object) -> Object:
    """Return the part of a claim that ``RenewClaim`` needs."""
    metadata = {key: value for key, value in claim["metadata"].items() if key != "managedFields"}

    return {"metadata": metadata, "spec": claim["spec"]}


def unbound_claim(claim: Object, *, volume: str) -> Object:
    """Return a claim without what Kubernetes has added to bind it. It asks for ``volume``, or else for a new one."""
    annotations = fields.strings(claim, "metadata", "annotations")
    metadata = {
        "namespace": fields.namespace(claim),
        "name": fields.name(claim),
        "labels": fields.labels(claim),
        "annotations": {key: value for key, value in annotations.items() if not key.startswith(_BINDING_PREFIXES)},
        "ownerReferences": fields.items(claim, "metadata", "ownerReferences"),
    }

    spec = {key: value for key, value in claim["spec"].items() if key != "volumeName"}
    if volume:
        spec["volumeName"] = volume

    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}


class CheckPodsHaveFiles(Step):
    """Reports the pods of a volume that is not pinned, if they have started on another node than its files."""

    action = "check-node"
    title = "check that the pods of {claim} run on the node that has their files"
    category = StepCategory.VERIFICATION

    claim: Ref
    path: str
    node: str = ""
    """Empty if the step that loads the files chooses the node."""

    @property
    def subject(self) -> str:
        return str(self.claim)

    def run(self, call: StepCall) -> None:
        loaded_on = {result.claim: result.node for result in call.context.results_of(LoadedOnNode)}
        node_with_files = loaded_on.get(self.claim, self.node)
        if not node_with_files:
            return

        pods = [pod for pod in ClusterPods(admin_api(call)).existing() if is_on_node(pod)]
        users = {workload_of(pod): pod for pod in pods if mounts_volume(pod, self.claim, self.path)}

        for workload, pod in users.items():
            if (node := pod["spec"]["nodeName"]) != node_with_files:
                call.partial(
                    f"the files of {describe_workload(workload)}",
                    reason=f"they are on {node_with_files}, and its pod has started on {node}",
                    retry=pin_command(workload, node_with_files),
                )


def mounts_volume(pod: Object, volume: Ref, path: str) -> bool:
    """Return whether a pod mounts a claim, or the ``hostPath`` at ``path`` that is named like one."""
    if not volume.name.startswith(HOST_PATH_PREFIX):
        return volume in claims_of(pod)
    return fields.namespace(pod) == volume.namespace and bool(host_path_volumes(pod, path))


def pin_command(workload: Ref, node: str) -> str:
    """Return the command that moves the pods of a workload, given as its namespace and ``KIND/NAME``, to a node."""
    patch = {"spec": {"template": {"spec": {"nodeSelector": {HOSTNAME_LABEL: node}}}}}
    return shlex.join(["kubectl", "patch", "-n", workload.namespace, workload.name.lower(), "-p", json.dumps(patch)])
