"""The steps that let an undo end with a working application.

A program reads its Secrets and ConfigMaps when it starts. So the pods that have kept running are restarted if the undo
has reverted one of theirs. The last step waits until the affected workloads are ready, and their site answers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from functools import partial
from operator import not_
from typing import Final
from urllib.parse import urlsplit

from drkit.cluster.health_urls import check_any_address, resolve_url
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists
from drkit.cluster.kube.resources import PODS, SECRETS
from drkit.cluster.kube.restorable import is_generated_key
from drkit.cluster.views.nodes import HOSTNAME_LABEL, NodeView
from drkit.cluster.workloads.account_permissions import GENERATES_SECRETS, accounts_with, service_account
from drkit.cluster.workloads.cluster_pods import (
    WORKLOAD_KINDS,
    ClusterPods,
    belongs_to,
    describe_workload,
    is_on_node,
    split_workload,
    workload_of,
)
from drkit.cluster.workloads.pod_specs import controller_identity, object_identity
from drkit.common.values import Ref
from drkit.common.waiting import poll
from drkit.config.health_section import HealthUrl
from drkit.sources.interfaces.saved_state import LIVE_DATA
from drkit.sources.k3s.pinned_workloads import find_pinned_workloads
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects
from drkit.sources.objects.restore.readiness import unready_reason
from drkit.sources.objects.restore.running_cluster import Difference, find_differences, find_final_differences
from drkit.sources.objects.restore.selection import config_selectors
from drkit.steps.base import RESULT_IS_NEEDED, RestoreContext, Step, StepCall, StepCategory
from drkit.steps.plan_contents import PlannedChange
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.results import StepResult
from drkit.target.admin_api import admin_api
from drkit.target.gate.data_users import claims_of, find_data_users, is_part_of_database
from drkit.target.gate.model import AwaitedData
from drkit.target.live_objects import LiveObjects
from drkit.target.traffic.routes import HostRoute, read_routes

READY_SECONDS: Final = 300.0
"""How long an application may take to start. It includes the time to pull an earlier image."""
_SITE_SECONDS: Final = 60.0
_POLL_SECONDS: Final = 0.5
_KINDS_WITH_READINESS: Final = ("Deployment", "StatefulSet", "DaemonSet")


def plan_application_steps(draft: PlanDraft) -> None:
    """Add the last steps of an undo."""
    restarted = []
    if draft.namespaces:
        draft.add(RestorePhase.CLOSE_GATE, FindSettingsReaders())
        restarted.append(draft.add(RestorePhase.FINAL_STATE, RestartSettingsReaders()))

    draft.add(RestorePhase.FINAL_STATE, CheckApplications(), *restarted)


class HeldData(StepResult):
    """The data whose users a restore has held at the gate."""

    data: tuple[AwaitedData, ...]


class SettingsReaders(StepResult):
    """The UIDs of the pods that had started with a Secret or ConfigMap which the undo reverts."""

    pods: tuple[str, ...]


class FindSettingsReaders(Step):
    """Precedes the objects, because afterwards nothing shows which of them were reverted."""

    action = "find-readers"
    instead_of_done = RESULT_IS_NEEDED
    title = "find the pods that read a Secret or ConfigMap which is reverted"
    category = StepCategory.OBJECTS

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        readers = _find_readers(context, find_differences(context))
        restarted = [pod for pod in readers if not _reason_not_to_restart(pod, context)]

        for workload in sorted(set(map(workload_of, restarted))):
            description = f"restart {describe_workload(workload)}, which reads reverted settings"
            yield PlannedChange(description, ends_pods_of=(workload,))

    def run(self, call: StepCall) -> SettingsReaders:
        readers = _find_readers(call.context, find_final_differences(call))
        return SettingsReaders(pods=tuple(pod["metadata"]["uid"] for pod in readers))


def _find_readers(context: RestoreContext, differences: Iterable[Difference]) -> list[Object]:
    reverted = {difference.entry.selector for difference in differences if difference.live}
    cluster = ClusterPods(context.shared(LiveObjects).api)
    key_holders = _find_key_holders(context, cluster)

    # CloudNativePG reloads the settings of its own pods.
    running = [pod for pod in cluster.existing() if is_on_node(pod) and not is_part_of_database(pod)]
    return [pod for pod in running if reverted & config_selectors(pod) or service_account(pod) in key_holders]


def _find_key_holders(context: RestoreContext, cluster: ClusterPods) -> set[Ref]:
    """Return the accounts that may have generated the keys of a refill. sealed-secrets lists them when it starts."""
    if not context.policies.fills_new_cluster:
        return set()

    objects = context.shared(BackedUpObjects).load()
    secrets = [objects.load_raw(entry) for entry in objects.entries if entry.kind.kind == SECRETS.kind]
    namespaces = {fields.namespace(secret) for secret in secrets if is_generated_key(secret)}

    accounts = accounts_with(GENERATES_SECRETS, cluster, namespaces)
    return {account for account in accounts if account.namespace in namespaces}


class RestartedWorkloads(StepResult):
    """The workloads with restarted pods, each as its namespace and ``KIND/NAME``."""

    workloads: tuple[Ref, ...]


class RestartSettingsReaders(Step):
    """Restarts one pod of each workload at a time, so that a workload with several replicas stays available."""

    action = "restart-readers"
    title = "restart the pods that still run with the settings from before the undo"
    category = StepCategory.OBJECTS
    stakes = (LIVE_DATA,)

    def run(self, call: StepCall) -> RestartedWorkloads:
        api = admin_api(call)
        (readers,) = call.context.results_of(SettingsReaders)

        remaining = defaultdict(list)
        for pod in ClusterPods(api).existing():
            if pod["metadata"]["uid"] not in readers.pods:
                continue

            if reason := _reason_not_to_restart(pod, call.context):
                call.warn(f"pod {fields.qualified_name(pod)} still has the settings from before the undo: {reason}")
            else:
                remaining[workload_of(pod)].append(pod)

        # Once a replacement has failed to start, the other pods are all that still works.
        while restarting := [workload for workload, pods in remaining.items() if pods]:
            _delete_and_wait(api, [remaining[workload].pop() for workload in restarting])

            with_more_pods = [workload for workload in restarting if remaining[workload]]
            for workload in _wait_until_ready(api, with_more_pods):
                remaining[workload].clear()

        return RestartedWorkloads(workloads=tuple(remaining))


def _reason_not_to_restart(pod: Object, context: RestoreContext) -> str:
    if controller_identity(pod) is None:
        return "it has no controller, so create it again yourself"

    servers = [*context.plan.pending.workloads, *(entry.ref for entry in context.config.pod_databases)]
    servers += [Ref.parse(source.workload) for source in context.config.command_sources]
    if any(belongs_to(pod, server) for server in servers) and not claims_of(pod):
        return "a restart could lose its database, which is in no claim"
    return ""


def _delete_and_wait(api: KubeApi, pods: Iterable[Object]) -> None:
    uid_by_path = {PODS.object_path(*fields.namespaced_name(pod)): pod["metadata"]["uid"] for pod in pods}
    for path, uid in uid_by_path.items():
        api.delete(path, uid=uid)

    def find_remaining() -> list[str]:
        return [
            path for path, uid in uid_by_path.items() if fields.text(get_if_exists(api, path), "metadata", "uid") == uid
        ]

    poll(find_remaining, until=not_, seconds=READY_SECONDS, interval=_POLL_SECONDS)


class CheckApplications(Step):
    """Reports each affected workload that is not ready, and each health URL of theirs that does not answer."""

    action = "applications"
    title = "check that the applications are ready, and that their sites answer"
    category = StepCategory.VERIFICATION

    def is_skipped(self, context: RestoreContext) -> bool:
        return bool(context.given_up)  # the missing source is reported already, and its users may still be held

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        cluster = ClusterPods(api)
        workloads = _affected_workloads(call.context, cluster)

        without_node = _find_without_node(api, cluster, workloads)
        for workload, nodes in without_node.items():
            call.partial(
                describe_workload(workload),
                reason=f"it can only run on {' or '.join(nodes)}, which the cluster no longer has",
                retry=f"select another node with kubectl edit -n {workload.namespace} {workload.name.lower()}",
            )

        unready = _wait_until_ready(api, workloads - without_node.keys())
        for workload, reason in unready.items():
            call.partial(
                describe_workload(workload),
                reason=f"not ready after {READY_SECONDS:.0f} s: {reason}",
                retry=f"kubectl logs -n {workload.namespace} {workload.name.lower()}",
            )

        has_traffic = not call.context.policies.fills_new_cluster
        if has_traffic and not unready and not without_node:
            namespaces = {*call.context.plan.namespaces, *(workload.namespace for workload in workloads)}
            routes = read_routes(api)
            routed_hosts = {route.host for route in routes}

            still_routed = [url for url in call.context.plan.sites if urlsplit(url).hostname in routed_hosts]
            _check_sites(call, _sites_of(namespaces, call.context.config.health_or(still_routed), routes))


def _affected_workloads(context: RestoreContext, cluster: ClusterPods) -> set[Ref]:
    """Return the workloads that use the restored data, that were restarted, or that were restored themselves."""
    pods = cluster.expected()
    held_data = [data for result in context.results_of(HeldData) for data in result.data]
    users = find_data_users(cluster, pods, held_data)
    workloads = {workload_of(pod) for pod in pods if object_identity(pod) in users}

    for result in context.results_of(RestartedWorkloads):
        workloads.update(result.workloads)

    if context.plan.namespaces:
        workloads.update(_find_ready_in_backup(context))

    return workloads


def _find_ready_in_backup(context: RestoreContext) -> Iterator[Ref]:
    objects = context.shared(BackedUpObjects).load()

    for entry in objects.entries:
        has_readiness = entry.kind.group == "apps" and entry.kind.kind in _KINDS_WITH_READINESS
        if has_readiness and not unready_reason(objects.load_raw(entry)):
            yield Ref(entry.namespace, f"{entry.kind.kind}/{entry.name}")


def _find_without_node(api: KubeApi, cluster: ClusterPods, workloads: Collection[Ref]) -> dict[Ref, list[str]]:
    """Return the workloads that no wait can make ready, each with the missing nodes that it selects by name."""
    pinned = find_pinned_workloads(cluster)
    existing = {name for node in NodeView.read_all(api) for name in (node.name, node.labels.get(HOSTNAME_LABEL))}

    without_node = {}
    for workload in sorted(workloads):
        nodes = pinned.get(str(workload))
        if nodes and existing.isdisjoint(nodes) and _unready_reason(api, workload):
            without_node[workload] = nodes

    return without_node


def _wait_until_ready(api: KubeApi, workloads: Collection[Ref]) -> dict[Ref, str]:
    """Return the reason for each workload that is not ready in time. Jobs and missing workloads do not count."""

    def find_unready() -> dict[Ref, str]:
        reasons = {workload: _unready_reason(api, workload) for workload in sorted(workloads)}
        return {workload: reason for workload, reason in reasons.items() if reason}

    return poll(find_unready, until=not_, seconds=READY_SECONDS, interval=_POLL_SECONDS)


def _unready_reason(api: KubeApi, workload: Ref) -> str:
    kind, name = split_workload(workload)
    if kind not in _KINDS_WITH_READINESS:
        return ""

    live = get_if_exists(api, WORKLOAD_KINDS[kind].object_path(workload.namespace, name))
    return unready_reason(live) if live else ""


def _sites_of(namespaces: Collection[str], checks: Iterable[HealthUrl], routes: Iterable[HostRoute]) -> list[HealthUrl]:
    """Return the health URLs, except those that are known to be served by other namespaces only."""
    namespaces_by_host = defaultdict(set)
    for route in routes:
        namespaces_by_host[route.host].add(route.namespace)

    sites = []
    for check in checks:
        serving = namespaces_by_host.get(check.host)
        if serving is None or not serving.isdisjoint(namespaces):
            sites.append(check)

    return sites


def _check_sites(call: StepCall, checks: Iterable[HealthUrl]) -> None:
    for check in checks:
        host = check.host
        addresses = resolve_url(check.url)
        if not addresses:
            call.warn(f"the site {host} was not checked: this machine cannot resolve its name")
            continue

        find_problem = partial(check_any_address, check, addresses)
        if problem := poll(find_problem, until=not_, seconds=_SITE_SECONDS):
            call.partial(f"the site {host}", reason=problem, retry="look at the application's log with kubectl logs")
