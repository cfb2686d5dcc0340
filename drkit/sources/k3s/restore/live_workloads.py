"""The steps that stop and start workloads around a restore into a running cluster."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from operator import not_

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, list_if_served
from drkit.common import process, shutdown
from drkit.common.errors import DrkitError
from drkit.common.values import Ref
from drkit.common.waiting import poll
from drkit.sources.k3s.restore import cluster_api
from drkit.sources.k3s.restore.node_steps import ResumedWorkloads
from drkit.sources.k3s.restore.stale_objects import CLUSTERS
from drkit.sources.objects.restore.suspend_workloads import ObjectIdentity, controller_identity
from drkit.sources.volumes.claims import pod_claims
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.steps.plan_contents import DataLocation, PlannedChange
from drkit.target.admin_api import admin_api
from drkit.target.live_objects import LiveObjects, wait_for_deletions

_STOP_SECONDS = 120.0
_REPEAT_SECONDS = 15.0
"""Argo CD or Flux may start a workload again before they have stopped themselves."""


class SuspendDataUsers(Step):
    """Stops what would write to data while it is saved and replaced, or to a recreated database before it is loaded."""

    action = "suspend-workloads"
    title = "suspend the workloads that must not run while their data is restored"
    category = StepCategory.OBJECTS

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        live = context.shared(LiveObjects)
        pending = context.plan.pending.clusters
        missing = [cluster for cluster in pending if not live.get(cluster.namespace, CLUSTERS.object_path(*cluster))]
        for kind, namespace, name in sorted(_find_writers(live.api, context, _unusable_data(context, missing))):
            if live.has_namespace(namespace):
                yield PlannedChange(f"stop {kind} {namespace}/{name} until the data is restored")

    @contextmanager
    def stop_writers(self, call: StepCall, sources: Collection[str], *, saved: bool) -> Iterator[None]:
        api = admin_api(call)
        context = call.context
        locations = {source: place for source, place in _unusable_data(context, ()).items() if source in sources}
        writers = _find_writers(api, context, locations, saved=saved)
        waiting = cluster_api.find_withheld(api)
        try:
            _stop(call, {workload: writers[workload] for workload in writers.keys() - waiting})
            yield
        finally:
            if writers.keys() - waiting:
                _restart(call, set(sources), waiting)

    def run(self, call: StepCall) -> None:
        wait_for_deletions(call)
        api = admin_api(call)
        context = call.context
        pending = call.context.plan.pending.clusters
        missing = [cluster for cluster in pending if not get_if_exists(api, CLUSTERS.object_path(*cluster))]
        locations = _unusable_data(context, missing)
        dumps = context.plan.pending.dumps
        _stop(call, _find_writers(api, context, locations))
        claims = [claim for source, place in locations.items() if source not in dumps for claim in place.claims]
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
        resumed, refused = cluster_api.release_workloads(
            admin_api(call), loaded, lambda workload: not self.namespaces or workload[1] in self.namespaces
        )
        if resumed:
            call.note(f"resumed: {', '.join(resumed)}")
        if call.context.given_up and (call.context.plan.namespaces or call.context.plan.steps_of(SuspendDataUsers)):
            call.note("a workload whose data is missing stays suspended until that source is restored")
        for workload in refused:
            call.partial(workload.name, reason=f"still suspended: {workload.reason}", retry=workload.command)
        return ResumedWorkloads(resumed=resumed)


def _unusable_data(context: RestoreContext, missing: Collection[Ref]) -> dict[str, DataLocation]:
    locations = context.data_locations()
    offline = context.plan.pending.offline_sources
    return {source: place for source, place in locations.items() if source in offline or place.cluster in missing}


def _find_writers(
    api: KubeApi, context: RestoreContext, locations: Mapping[str, DataLocation], *, saved: bool = True
) -> dict[ObjectIdentity, set[str]]:
    """Return the workloads to stop. One that gets a dump runs to be saved, and stops only for its other data."""
    pending = context.plan.pending
    writers = cluster_api.find_data_users(api, locations, incomplete=bool(context.plan.namespaces))
    for workload, sources in writers.items():
        if workload[1:] in pending.workloads:
            writers[workload] = sources.difference(pending.dumps) if saved else set()
    return {workload: sources for workload, sources in writers.items() if sources}


def _stop(call: StepCall, writers: Mapping[ObjectIdentity, set[str]]) -> None:
    api = admin_api(call)
    namespaces = {namespace for _, namespace, _ in writers}

    def remaining() -> list[str]:
        return [fields.qualified_name(pod) for pod in _active_pods(api, namespaces) if _workload_of(pod) in writers]

    def suspend() -> list[str]:
        cluster_api.suspend_until_restored(api, writers)
        return poll(remaining, until=not_, seconds=_REPEAT_SECONDS)

    if pods := remaining():
        call.context.reporter.note(f"waiting for pods to stop: {', '.join(pods)}")
    if pods := poll(suspend, until=not_, seconds=_STOP_SECONDS):
        call.warn(f"these pods have not stopped, and what they write from now on may be lost: {', '.join(pods)}")


def _restart(call: StepCall, sources: set[str], waiting: Collection[ObjectIdentity]) -> None:
    """Start what ran before. Its data is complete even after a failure: a source is replaced entirely or not at all."""
    process.allow_spawning()
    try:
        with shutdown.reverting(), process.cleaning_up():
            resumed, refused = cluster_api.release_workloads(admin_api(call), sources, lambda item: item not in waiting)
    except DrkitError as error:
        call.warn(f"workloads may still be stopped: {error.message}; repeat the command to start them")
        return
    if resumed:
        call.note(f"resumed: {', '.join(resumed)}")
    for workload in refused:
        call.warn(f"{workload.name} is still stopped: {workload.reason}; start it: {workload.command}")


def _workload_of(pod: Object) -> ObjectIdentity | None:
    owner = controller_identity(pod)
    suffix = fields.labels(pod).get("pod-template-hash")
    return ("Deployment", owner[1], owner[2].removesuffix(f"-{suffix}")) if owner and suffix else owner


def _active_pods(api: KubeApi, namespaces: Collection[str]) -> Iterator[Object]:
    for namespace in sorted(namespaces):
        for pod in list_if_served(api, f"/api/v1/namespaces/{namespace}/pods"):
            if fields.text(pod, "status", "phase") not in {"Succeeded", "Failed"}:
                yield pod


def _mounting_pods(api: KubeApi, claims: Collection[Ref]) -> Iterator[str]:
    for pod in _active_pods(api, {claim.namespace for claim in claims}):
        if any((fields.namespace(pod), name) in claims for name in pod_claims(pod).values()):
            yield fields.qualified_name(pod)
