"""The steps with which an undo keeps what has survived the mistake. ``restore/undo/live_storage.py`` finds it."""

from __future__ import annotations

import json
import shlex
from collections.abc import Collection, Iterator
from contextlib import contextmanager

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, patch_if_exists
from drkit.cluster.kube.resources import PODS
from drkit.cluster.views.nodes import HOSTNAME_LABEL
from drkit.cluster.workloads.claims import HOST_PATH_PREFIX, VOLUMES, host_path_volumes
from drkit.cluster.workloads.cluster_pods import ClusterPods, describe_workload, is_on_node, workload_of
from drkit.cluster.workloads.pod_specs import controller_identity
from drkit.common.errors import RestoreFailed
from drkit.common.values import Ref
from drkit.common.waiting import NotReady, wait_for
from drkit.sources.objects.restore.apply_object import RESERVE_FOR_CLAIM
from drkit.sources.objects.restore.selection import NO_NAMESPACE
from drkit.sources.volumes.claim_access import ClaimAccess
from drkit.sources.volumes.steps import claim_path
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.steps.plan_contents import PlannedChange
from drkit.target.admin_api import admin_api
from drkit.target.gate.data_users import claims_of
from drkit.target.live_objects import LiveObjects, wait_for_deletions

_RELEASE_SECONDS = 600.0
_RETAIN = {"spec": {"persistentVolumeReclaimPolicy": "Retain"}}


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
        yield PlannedChange(self.describe())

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
            api.patch(self._volume_path, _RETAIN)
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
        claim = get_if_exists(api, claim_path(self.claim))
        if not restorable.is_being_deleted(claim):
            return

        pods = ClaimAccess(api, self.claim, connect=lambda _: None).workload_pods()
        for pod in filter(controller_identity, pods):
            api.delete(PODS.object_path(*fields.namespaced_name(pod)), uid=pod["metadata"]["uid"])
        raise NotReady


class CheckPodsHaveFiles(Step):
    """Reports the pods of a volume that is not pinned, if they have started on another node than its files."""

    action = "check-node"
    title = "check that the pods of {claim} run on {node}, which has their files"
    category = StepCategory.VERIFICATION

    claim: Ref
    path: str
    node: str

    @property
    def subject(self) -> str:
        return str(self.claim)

    def run(self, call: StepCall) -> None:
        pods = [pod for pod in ClusterPods(admin_api(call)).existing() if is_on_node(pod)]
        users = {workload_of(pod): pod for pod in pods if mounts_volume(pod, self.claim, self.path)}

        for workload, pod in users.items():
            if (node := pod["spec"]["nodeName"]) != self.node:
                call.partial(
                    f"the files of {describe_workload(workload)}",
                    reason=f"they are on {self.node}, and its pod has started on {node}",
                    retry=pin_command(workload, self.node),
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
