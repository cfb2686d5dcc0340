"""The steps that stop and start workloads around a restore into a running cluster."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from operator import not_

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, get_if_exists, list_if_served
from drkit.common.values import Ref
from drkit.common.waiting import poll
from drkit.sources.k3s.restore import cluster_api
from drkit.sources.k3s.restore.node_steps import ResumedWorkloads
from drkit.sources.k3s.restore.stale_objects import CLUSTERS
from drkit.steps.plan_contents import DataLocation, PlannedChange
from drkit.steps.step import RestoreContext, Step, StepCall, StepCategory
from drkit.target.admin_api import admin_api
from drkit.target.live_objects import LiveObjects, wait_for_deletions

_STOP_SECONDS = 120.0


class SuspendDataUsers(Step):
    """Stops what would write to a volume while it is replaced, or to a recreated database before it is loaded."""

    action = "suspend-workloads"
    title = "suspend the workloads that must not run while their data is restored"
    category = StepCategory.OBJECTS

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        live = context.shared(LiveObjects)
        pending = context.plan.pending.clusters
        missing = [cluster for cluster in pending if not live.get(cluster.namespace, CLUSTERS.object_path(*cluster))]
        if locations := _unusable_data(context, missing):
            for kind, namespace, name in cluster_api.find_data_users(live.api, locations):
                if live.has_namespace(namespace):
                    yield PlannedChange(f"stop {kind} {namespace}/{name} until the data is restored")

    def run(self, call: StepCall) -> None:
        wait_for_deletions(call)
        api, pending = admin_api(call), call.context.plan.pending.clusters
        missing = [cluster for cluster in pending if not get_if_exists(api, CLUSTERS.object_path(*cluster))]
        if locations := _unusable_data(call.context, missing):
            cluster_api.withhold_workloads(api, locations, locations.keys())
        claims = [claim for location in locations.values() for claim in location.claims]
        if pods := poll(lambda: list(_mounting_pods(api, claims)), until=not_, seconds=_STOP_SECONDS):
            call.warn(f"still running while their files were restored: {', '.join(pods)}; restart these pods")


class ReleaseWorkloads(Step):
    """Starts what this restore has suspended, and what a rebuild has left waiting for the same sources."""

    action = "release-workloads"
    title = "resume the workloads that have waited for this data"
    category = StepCategory.OBJECTS

    namespaces: tuple[str, ...] = ()
    """Those of a copy, which gives the original workloads no data."""

    def run(self, call: StepCall) -> ResumedWorkloads:
        loaded = {step.source for step in call.context.plan.steps if step.loads_source} - call.context.given_up
        resumed, refused = cluster_api.release_workloads(admin_api(call), loaded, self.namespaces)
        if resumed:
            call.note(f"resumed: {', '.join(resumed)}")
        if call.context.given_up and (call.context.plan.namespaces or call.context.plan.steps_of(SuspendDataUsers)):
            call.note("a workload that was suspended for a source stays so until that source is restored")
        for workload in refused:
            call.partial(workload.name, reason=f"still suspended: {workload.reason}", retry=workload.command)
        return ResumedWorkloads(resumed=resumed)


def _unusable_data(context: RestoreContext, missing: Collection[Ref]) -> dict[str, DataLocation]:
    locations, offline = context.data_locations(), context.plan.pending.offline_sources
    return {source: place for source, place in locations.items() if source in offline or place.cluster in missing}


def _mounting_pods(api: KubeApi, claims: Collection[Ref]) -> Iterator[str]:
    for namespace in sorted({claim.namespace for claim in claims}):
        for pod in list_if_served(api, f"/api/v1/namespaces/{namespace}/pods"):
            volumes = fields.items(pod, "spec", "volumes")
            mounted = {Ref(namespace, fields.text(volume, "persistentVolumeClaim", "claimName")) for volume in volumes}
            if not mounted.isdisjoint(claims) and fields.text(pod, "status", "phase") not in {"Succeeded", "Failed"}:
                yield fields.qualified_name(pod)
