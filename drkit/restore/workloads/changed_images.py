"""Finding the applications that were upgraded after the time to which an undo takes their data.

The new version may refuse the old data, or migrate it again. Kubernetes keeps each workload's earlier templates with
the time of their creation, so this works even if the objects were backed up at another time than the data.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.views.base import api_resource
from drkit.cluster.workloads.cluster_pods import (
    WORKLOAD_KINDS,
    ClusterPods,
    describe_workload,
    split_workload,
    workload_of,
)
from drkit.cluster.workloads.pod_specs import controller_identity, list_containers, object_identity
from drkit.common.clock import format_timestamp
from drkit.common.values import Ref
from drkit.sources.objects.restore.backed_up_objects import object_selectors
from drkit.sources.objects.restore.selection import parse_selector
from drkit.steps.base import RestoreContext
from drkit.steps.plan_contents import PlannedChange
from drkit.target.gate.data_users import find_data_users
from drkit.target.gate.model import AwaitedData
from drkit.target.live_objects import MANIFESTS_SOURCE
from drkit.vault.points.archive_names import point_time

_REVISIONS: Final = api_resource("apps/v1", "controllerrevisions", "ControllerRevision")


def list_changed_images(
    context: RestoreContext, cluster: ClusterPods, data: Sequence[AwaitedData]
) -> Iterator[PlannedChange]:
    """Yield a warning for each user of the data that had other images at the data's time, and that the undo leaves."""
    for workload, sources in _sources_by_user(cluster, data).items():
        # The exact time of a point selects all of it. A volume is read before that time, and the objects after it.
        point_times = [point_time(context.plan.point_of(source)) for source in sources]
        time = context.request.at or max(filter(None, point_times), default=None)

        live = _find_workload(cluster, workload)
        if time is None or live is None or _is_restored(context, live):
            continue

        images_now = _images(live)
        images_then = _images_at(cluster, live, time)
        if not images_then or images_then == images_now:
            continue

        selector = f"{MANIFESTS_SOURCE}/{workload}"
        # Single files cannot be named together with an object.
        names = [selector] if context.request.paths else [*sources, selector]
        options = ["--keep-added"] if context.request.keep_added else []
        command = shlex.join(["drkit", "undo", *names, "--at", format_timestamp(time), *options])
        yield PlannedChange(
            f"{describe_workload(workload)} keeps {', '.join(images_now)}, although the data was written by"
            f" {', '.join(images_then)}; to take that back too: {command}",
            is_warning=True,
        )


def _sources_by_user(cluster: ClusterPods, data: Sequence[AwaitedData]) -> dict[Ref, list[str]]:
    pods = cluster.expected()
    users = find_data_users(cluster, pods, data)

    sources = {workload_of(pod): [item.source for item in users.get(object_identity(pod), ())] for pod in pods}
    return {workload: sorted(set(names)) for workload, names in sources.items() if names}


def _find_workload(cluster: ClusterPods, workload: Ref) -> Object | None:
    kind, name = split_workload(workload)
    candidates = cluster.objects(WORKLOAD_KINDS[kind])
    return next((obj for obj in candidates if fields.namespaced_name(obj) == (workload.namespace, name)), None)


def _is_restored(context: RestoreContext, workload: Object) -> bool:
    selectors = map(parse_selector, object_selectors(context.request))
    return any(selector.matches(WORKLOAD_KINDS[workload["kind"]], workload) for selector in selectors)


def _images_at(cluster: ClusterPods, workload: Object, time: datetime) -> list[str]:
    """Return the images of the newest revision up to that time; none if Kubernetes no longer has such a revision."""
    is_deployment = workload["kind"] == "Deployment"
    revisions = cluster.objects(WORKLOAD_KINDS["ReplicaSet"] if is_deployment else _REVISIONS)

    own_revisions = [revision for revision in revisions if controller_identity(revision) == object_identity(workload)]
    earlier = [revision for revision in own_revisions if fields.creation_time(revision) <= time]
    if not earlier:
        return []

    # The data of a ControllerRevision is a patch with the workload's entire template.
    newest = max(earlier, key=fields.creation_time)
    return _images(newest if is_deployment else fields.mapping(newest, "data"))


def _images(workload: Object) -> list[str]:
    return sorted({fields.text(container, "image") for container in list_containers(workload)})
