"""Removing the pods that do not serve, and whose template drkit has replaced.

A rolling update keeps the old pods until the new ones are ready. So both would start when the gate opens, and the
version from before an undo could migrate the restored data again. And a StatefulSet never replaces a pod that is not
ready, so one with a bad image would stay.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, patch_if_exists
from drkit.cluster.kube.resources import PODS
from drkit.cluster.workloads.cluster_pods import WORKLOAD_KINDS, ClusterPods, is_on_node
from drkit.cluster.workloads.pod_specs import controller_identity, object_identity
from drkit.common.waiting import poll

_REVISION: Final = "deployment.kubernetes.io/revision"
_OBSERVE_SECONDS: Final = 60.0
_POLL_SECONDS: Final = 0.1

_log = logging.getLogger(__name__)


def remove_superseded_pods(api: KubeApi, paths: Sequence[str]) -> None:
    """Remove the idle pods of earlier revisions of the Deployments and StatefulSets at these API paths.

    Pods that serve are left to the rolling update. A DaemonSet replaces its waiting pods by itself.
    """
    workloads = [workload for path in paths if (workload := _read_when_observed(api, path))]
    cluster = ClusterPods(api)

    for workload in workloads:
        if workload["kind"] == "Deployment":
            _empty_earlier_replica_sets(api, cluster, workload)
        else:
            _delete_earlier_pods(api, cluster, workload)


def _read_when_observed(api: KubeApi, path: str) -> Object | None:
    """Return a workload once its controller has determined the newest revision."""

    def is_observed(workload: Object | None) -> bool:
        observed = fields.integer(workload, "status", "observedGeneration")
        return observed >= fields.integer(workload, "metadata", "generation")

    return poll(lambda: get_if_exists(api, path), until=is_observed, seconds=_OBSERVE_SECONDS, interval=_POLL_SECONDS)


def _empty_earlier_replica_sets(api: KubeApi, cluster: ClusterPods, deployment: Object) -> None:
    kind = WORKLOAD_KINDS["ReplicaSet"]
    replica_sets = [obj for obj in cluster.objects(kind) if controller_identity(obj) == object_identity(deployment)]
    with_running_pods = {controller_identity(pod) for pod in cluster.existing() if is_on_node(pod)}

    earlier = sorted(replica_sets, key=_revision)[:-1]
    for replica_set in earlier:
        if fields.integer(replica_set, "spec", "replicas") and object_identity(replica_set) not in with_running_pods:
            _log.info("ending ReplicaSet %s: its template was replaced", fields.qualified_name(replica_set))
            patch_if_exists(api, kind.object_path(*fields.namespaced_name(replica_set)), {"spec": {"replicas": 0}})


def _revision(replica_set: Object) -> int:
    text = fields.text(replica_set, "metadata", "annotations", _REVISION)
    return int(text) if text.isdecimal() else 0


def _delete_earlier_pods(api: KubeApi, cluster: ClusterPods, stateful_set: Object) -> None:
    newest_revision = fields.text(stateful_set, "status", "updateRevision")
    pods = [pod for pod in cluster.existing() if controller_identity(pod) == object_identity(stateful_set)]

    for pod in pods:
        is_superseded = fields.labels(pod).get("controller-revision-hash") != newest_revision
        if is_superseded and not fields.has_condition(pod, "Ready"):
            _log.info("deleting pod %s: its template was replaced", fields.qualified_name(pod))
            api.delete(PODS.object_path(*fields.namespaced_name(pod)), uid=pod["metadata"]["uid"])
