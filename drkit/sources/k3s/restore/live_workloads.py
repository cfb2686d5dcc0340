"""The steps that stop and start workloads around a restore into a running cluster.

A *writer* is a workload that uses data which the restore replaces. It is suspended with a note of the sources that it
awaits (see ``cluster_api``), so a repeated command can start it even after drkit was killed.

``drkit undo`` uses ``SuspendDataUsers`` in three ways, in this order:

1. ``list_changes`` shows the user which workloads will stop.
2. ``stop_writers`` stops them around the save of the live data and the restore, and restarts them whatever happens.
3. ``run`` is the step in the plan. It also stops the clients of CloudNativePG clusters that have to be recreated.

``ReleaseWorkloads`` runs after the data is loaded, also in a restore that is no undo.
"""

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
"""How often writers are suspended again. Argo CD or Flux may start them before they have stopped themselves."""


class SuspendDataUsers(Step):
    """Stops what would write to data while it is saved and replaced, or to a recreated database before it is loaded."""

    action = "suspend-workloads"
    title = "suspend the workloads that must not run while their data is restored"
    category = StepCategory.OBJECTS

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        live = context.shared(LiveObjects)
        clusters = context.plan.pending.clusters
        missing = [cluster for cluster in clusters if not live.get(cluster.namespace, CLUSTERS.object_path(*cluster))]
        writers = _find_writers(live.api, context, _unusable_data(context, missing_clusters=missing))

        for kind, namespace, name in sorted(writers):
            if live.has_namespace(namespace):
                yield PlannedChange(f"stop {kind} {namespace}/{name} until the data is restored")

    @contextmanager
    def stop_writers(self, call: StepCall, sources: Collection[str], *, before_save: bool) -> Iterator[None]:
        """Stop the writers of ``sources`` during the block. With ``before_save``, skip those that the save needs."""
        api = admin_api(call)
        unusable = _unusable_data(call.context, missing_clusters=())
        locations = {source: location for source, location in unusable.items() if source in sources}
        writers = _find_writers(api, call.context, locations, before_save=before_save)

        # A workload that was waiting for data before the block must not start just because the block ends.
        already_withheld = cluster_api.find_withheld(api)
        to_stop = {workload: writers[workload] for workload in writers.keys() - already_withheld}

        try:
            _stop(call, to_stop)
            yield
        finally:
            if to_stop:
                _restart(call, set(sources), already_withheld)

    def run(self, call: StepCall) -> None:
        wait_for_deletions(call)
        api = admin_api(call)
        pending = call.context.plan.pending

        missing = [cluster for cluster in pending.clusters if not get_if_exists(api, CLUSTERS.object_path(*cluster))]
        locations = _unusable_data(call.context, missing_clusters=missing)
        _stop(call, _find_writers(api, call.context, locations))

        # Any pod may still mount a volume whose files are replaced, such as one without a workload to suspend.
        claims_with_files: list[Ref] = []
        for source, location in locations.items():
            if source not in pending.dumps:
                claims_with_files.extend(location.claims)

        pods = poll(lambda: list(_mounting_pods(api, claims_with_files)), until=not_, seconds=_STOP_SECONDS)
        if pods:
            call.warn(f"still running while their files were restored: {', '.join(pods)}; restart these pods")


class ReleaseWorkloads(Step):
    """Starts what this restore has suspended, and what a rebuild has left waiting for the same sources."""

    action = "release-workloads"
    title = "resume the workloads that have waited for this data"
    category = StepCategory.OBJECTS

    namespaces: tuple[str, ...] = ()
    """Limits the step to these namespaces; empty for all.

    Restoring ``shop`` as ``shop-old`` must not start the workloads in ``shop``, which have received no data.
    """

    def run(self, call: StepCall) -> ResumedWorkloads:
        plan = call.context.plan
        loaded = {step.source for step in plan.steps if step.loads_source} - call.context.given_up

        resumed, refused = cluster_api.release_workloads(admin_api(call), loaded, self._includes)
        if resumed:
            call.note(f"resumed: {', '.join(resumed)}")

        suspends_workloads = bool(plan.namespaces or plan.steps_of(SuspendDataUsers))
        if call.context.given_up and suspends_workloads:
            call.note("a workload whose data is missing stays suspended until that source is restored")

        for workload in refused:
            call.partial(workload.name, reason=f"still suspended: {workload.reason}", retry=workload.command)

        return ResumedWorkloads(resumed=resumed)

    def _includes(self, workload: ObjectIdentity) -> bool:
        _, namespace, _ = workload
        return not self.namespaces or namespace in self.namespaces


def _unusable_data(context: RestoreContext, missing_clusters: Collection[Ref]) -> dict[str, DataLocation]:
    """Return the sources that workloads must not use during the restore, each with its location.

    Args:
        missing_clusters: the CloudNativePG clusters that have to be recreated, and are empty until they are loaded.
    """
    return {
        source: location
        for source, location in context.data_locations().items()
        if source in context.plan.pending.offline_sources or location.cluster in missing_clusters
    }


def _find_writers(
    api: KubeApi, context: RestoreContext, locations: Mapping[str, DataLocation], *, before_save: bool = False
) -> dict[ObjectIdentity, set[str]]:
    """Return the workloads to stop, each with the sources that it has to await.

    A workload that *gets a dump* has its data dumped and loaded by commands in its own pod, as MySQL does. So it
    has to run until its live data is saved. After that it awaits only its other sources, never the dump.
    """
    pending = context.plan.pending
    users = cluster_api.find_data_users(api, locations, incomplete=bool(context.plan.namespaces))

    writers = {}
    for workload, sources in users.items():
        _, namespace, name = workload
        gets_dump = Ref(namespace, name) in pending.workloads
        if gets_dump and before_save:
            continue

        awaited = sources.difference(pending.dumps) if gets_dump else sources
        if awaited:
            writers[workload] = awaited

    return writers


def _stop(call: StepCall, writers: Mapping[ObjectIdentity, set[str]]) -> None:
    """Suspend the writers, and wait for their pods to end. Pods that keep running cause only a warning."""
    api = admin_api(call)
    namespaces = {namespace for _, namespace, _ in writers}

    def running_pods() -> list[str]:
        return [fields.qualified_name(pod) for pod in _active_pods(api, namespaces) if _workload_of(pod) in writers]

    def suspend_and_wait() -> list[str]:
        cluster_api.suspend_until_restored(api, writers)
        return poll(running_pods, until=not_, seconds=_REPEAT_SECONDS)

    if pods := running_pods():
        call.context.reporter.note(f"waiting for pods to stop: {', '.join(pods)}")

    if pods := poll(suspend_and_wait, until=not_, seconds=_STOP_SECONDS):
        call.warn(f"these pods have not stopped, and what they write from now on may be lost: {', '.join(pods)}")


def _restart(call: StepCall, sources: set[str], already_withheld: Collection[ObjectIdentity]) -> None:
    """Start the workloads that ``stop_writers`` has stopped, even after an interruption or a failure.

    The data is complete in any case, because a source is replaced entirely or not at all.
    """
    # After a signal, drkit refuses new processes and requests, and exits soon. This cleanup is exempt, and gets time.
    process.allow_spawning()
    try:
        with shutdown.reverting(), process.cleaning_up():
            resumed, refused = cluster_api.release_workloads(
                admin_api(call), sources, lambda workload: workload not in already_withheld
            )
    except DrkitError as error:
        call.warn(f"workloads may still be stopped: {error.message}; repeat the command to start them")
        return

    if resumed:
        call.note(f"resumed: {', '.join(resumed)}")
    for workload in refused:
        call.warn(f"{workload.name} is still stopped: {workload.reason}; start it: {workload.command}")


def _workload_of(pod: Object) -> ObjectIdentity | None:
    """Return the pod's controller, or the Deployment behind that. A bare pod has neither."""
    owner = controller_identity(pod)
    template_hash = fields.labels(pod).get("pod-template-hash")
    if not owner or not template_hash:
        return owner

    # A Deployment names its ReplicaSets DEPLOYMENT-HASH.
    _, namespace, replica_set = owner
    return ("Deployment", namespace, replica_set.removesuffix(f"-{template_hash}"))


def _active_pods(api: KubeApi, namespaces: Collection[str]) -> Iterator[Object]:
    for namespace in sorted(namespaces):
        for pod in list_if_served(api, f"/api/v1/namespaces/{namespace}/pods"):
            if fields.text(pod, "status", "phase") not in {"Succeeded", "Failed"}:
                yield pod


def _mounting_pods(api: KubeApi, claims: Collection[Ref]) -> Iterator[str]:
    for pod in _active_pods(api, {claim.namespace for claim in claims}):
        if any(Ref(fields.namespace(pod), name) in claims for name in pod_claims(pod).values()):
            yield fields.qualified_name(pod)
