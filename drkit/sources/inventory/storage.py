"""The storage of a cluster at one moment: its claims, and which container mounts which volume where.

The mounts come from the existing pods and from the templates of the workloads. So an application that is scaled to zero
keeps its data and its annotations.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import PurePosixPath

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, is_drkit_object, list_if_served
from drkit.cluster.kube.resources import PODS
from drkit.cluster.workloads.claims import CLAIMS, VOLUMES, claim_key, mounted_host_path, pod_claims
from drkit.cluster.workloads.cluster_pods import WORKLOAD_KINDS, ClusterPods, expected_pods, split_workload, workload_of
from drkit.cluster.workloads.pod_specs import controller_identity, list_containers, pod_template
from drkit.common.values import Ref

_WORKLOAD_KINDS = ("Deployment", "StatefulSet", "DaemonSet", "CronJob", "Job")
_OBJECT_NAME = re.compile(r"[a-z0-9][a-z0-9.-]{0,252}")
_MAX_PATH_LENGTH = 4096


@dataclass(frozen=True, kw_only=True)
class Mount:
    """A volume in one container of an existing or an expected pod."""

    pod: Object
    workload: Ref
    """The namespace and ``KIND/NAME``."""
    annotations: Mapping[str, str]
    """Those of the workload, its pod template and the pod."""
    container: str
    volume: Object
    """The entry of the pod's ``volumes``."""
    settings: Object
    """The entry of the container's ``volumeMounts`` or ``volumeDevices``."""

    @property
    def workload_kind(self) -> str:
        kind, _ = split_workload(self.workload)
        return kind

    @property
    def path(self) -> PurePosixPath:
        """Where the container sees the volume."""
        return PurePosixPath(fields.text(self.settings, "mountPath"))

    @property
    def is_writable(self) -> bool:
        return not self.settings.get("readOnly")

    @property
    def node(self) -> str:
        """Empty unless the pod is on a node, or its template names one."""
        return fields.text(self.pod, "spec", "nodeName")

    @cached_property
    def claim(self) -> Ref | None:
        name = pod_claims(self.pod).get(self.volume["name"])
        return Ref(self.workload.namespace, name) if name else None

    @cached_property
    def host_path(self) -> PurePosixPath | None:
        """The directory or file of the node that the container gets, for a volume of the type ``hostPath``."""
        path = fields.text(self.volume, "hostPath", "path")

        # The API server accepts paths that no node can have, and that no command can take as an argument.
        written = path + self.sub_path
        is_possible = len(written) < _MAX_PATH_LENGTH and "\0" not in written
        return mounted_host_path(path, self.settings) if path and is_possible else None

    @property
    def sub_path(self) -> str:
        """The part of the volume that is mounted. Empty for all of it, and if variables decide (``subPathExpr``)."""
        return fields.text(self.settings, "subPath")


@dataclass(frozen=True, kw_only=True)
class ClusterStorage:
    """The objects that say where a cluster keeps data. drkit's own pods and workloads are left out."""

    namespaces: Mapping[str, Object]
    claims: Mapping[Ref, Object]
    volumes: Mapping[str, Object]
    """The PersistentVolumes by name."""
    workloads: Mapping[Ref, Object]
    """By namespace and ``KIND/NAME``."""
    pods: Sequence[Object]

    @cached_property
    def mounts(self) -> list[Mount]:
        expected = [pod for workload in self.workloads.values() for pod in expected_pods(workload)]
        return [mount for pod in (*self.pods, *expected) for mount in self._mounts_of(pod)]

    @cached_property
    def mounts_by_claim(self) -> Mapping[Ref, Sequence[Mount]]:
        by_claim = defaultdict(list)
        for mount in self.mounts:
            if mount.claim:
                by_claim[mount.claim].append(mount)

        return dict(by_claim)

    def volume_of(self, claim: Object) -> Object:
        """Return the PersistentVolume that a claim names, or an empty mapping."""
        return self.volumes.get(fields.text(claim, "spec", "volumeName"), {})

    def _mounts_of(self, pod: Object) -> Iterator[Mount]:
        volumes = {volume["name"]: volume for volume in fields.items(pod, "spec", "volumes")}
        if not volumes:
            return

        workload = self._outermost_workload(pod)
        owner = self.workloads.get(workload, {})
        annotations = annotations_of(owner) | annotations_of(pod_template(owner)) | annotations_of(pod)

        for container in list_containers(pod):
            for settings in (*fields.items(container, "volumeMounts"), *fields.items(container, "volumeDevices")):
                if volume := volumes.get(settings["name"]):
                    yield Mount(
                        pod=pod,
                        workload=workload,
                        annotations=annotations,
                        container=container["name"],
                        volume=volume,
                        settings=settings,
                    )

    def _outermost_workload(self, pod: Object) -> Ref:
        """Return the pod's workload. For a Job, that is its CronJob if it has one."""
        workload = workload_of(pod)

        # The author of a pod can write anything into its ownerReferences.
        _, name = split_workload(workload)
        if not _OBJECT_NAME.fullmatch(name):
            return Ref(workload.namespace, f"Pod/{fields.name(pod)}")

        if workload not in self.workloads:
            return workload

        match controller_identity(self.workloads[workload]):
            case ("CronJob", namespace, name):
                return Ref(namespace, f"CronJob/{name}")
        return workload


def read_storage(api: KubeApi) -> ClusterStorage:
    """List each kind once, whatever the number of claims. Raise ``SourceFailed`` if one cannot be listed."""
    claims = {claim_key(claim): claim for claim in list_if_served(api, CLAIMS)}
    cluster = ClusterPods(api)

    workloads = {}
    for kind in _WORKLOAD_KINDS:
        for workload in _of_users(cluster.objects(WORKLOAD_KINDS[kind])):
            workloads[Ref(fields.namespace(workload), f"{kind}/{fields.name(workload)}")] = workload

    return ClusterStorage(
        namespaces={fields.name(namespace): namespace for namespace in list_if_served(api, "/api/v1/namespaces")},
        claims=claims,
        volumes={fields.name(volume): volume for volume in list_if_served(api, VOLUMES)},
        workloads=workloads,
        pods=_of_users(cluster.objects(PODS)),
    )


def annotations_of(obj: Object) -> dict[str, str]:
    """Return ``metadata.annotations``."""
    return fields.strings(obj, "metadata", "annotations")


def _of_users(objects: Iterable[Object]) -> list[Object]:
    return [obj for obj in objects if not is_drkit_object(obj)]
