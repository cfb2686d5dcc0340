"""What ``--replace``, ``--switch-off`` and ``--old-is-dead`` do to the old cluster.

Two clusters must never write at the same time, so a rebuild *fences* the old one: it makes sure that it is off.

- Without an option, the restore starts only if the old cluster is dead.
- ``--replace`` powers the old machines off first, and ``--switch-off`` does so once the data is restored.
- ``--old-is-dead`` skips the step and its checks.

``old_cluster`` weighs the evidence, ``step_order`` decides when to fence, and
``drkit.target.providers.hetzner.old_servers`` selects the machines and acts on them. The *cutover*, which sends users
to the new cluster, checks the evidence again.
"""

from __future__ import annotations

import logging
from abc import abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import ClassVar

from drkit.cluster import health_urls
from drkit.cluster.kube import kubeconfig
from drkit.cluster.nodes import inventory
from drkit.cluster.nodes.base import Node
from drkit.cluster.topology import hetzner_resources
from drkit.cluster.views.nodes import NodeView
from drkit.common import process
from drkit.common.errors import DrkitError, PreflightFailed, TargetNotEmpty
from drkit.common.process import DeadlineExceeded
from drkit.config.health_section import HealthUrl
from drkit.restore.cutover import old_cluster
from drkit.steps.base import RestoreContext, Stake, Step, StepCall, StepCategory
from drkit.steps.request import RestoreRequest
from drkit.steps.results import StepResult
from drkit.steps.stakes import require_stake
from drkit.target.infrastructure import Infrastructure
from drkit.target.machines import TargetMachines
from drkit.target.providers.base import OldMachineStatus
from drkit.target.traffic.moves import TrafficPlan

_log = logging.getLogger(__name__)


def check_takeover(request: RestoreRequest, checks: Sequence[HealthUrl]) -> str:
    """Probe the health URLs, and return what the user must confirm by typing the cluster's name; empty if nothing.

    Raises:
        TargetNotEmpty: ``--replace`` alone would power off a cluster that serves its users.
    """
    urls = checks if request.replace_servers or request.old_is_dead else ()
    serving = ", ".join(map(str, health_urls.probe_health_urls(urls)))
    if serving and not (request.switch_off or request.old_is_dead):
        raise TargetNotEmpty(
            f"--replace would power off a cluster that serves its users: {serving} answers; nothing was changed",
            "to test a restore beside it, use `drkit rehearse` instead; to give it up, add --switch-off",
        )

    if request.replace_servers:
        action = "--replace powers off the old machines before anything is restored"
        outage = "all applications are down until the restore has loaded their data"
    elif request.switch_off:
        action = "--switch-off powers off the old machines once the data is restored"
        outage = "all applications are then down until their pods have started and the traffic has moved"
    elif serving:
        action = f"--old-is-dead moves traffic to the new cluster although {serving} answers"
        outage = "both clusters run until you stop the old one"
    else:
        return ""

    return f"{action}; {outage}; data written since the backup will be missing from the new cluster"


class OldClusterIsAlive(PreflightFailed):
    """Machines of the old cluster answer. If it is healthy, it can be moved instead."""


class FencedCluster(StepResult):
    """The old machines that are powered off."""

    unmasked = ("powered_off",)

    powered_off: tuple[str, ...] = ()

    @classmethod
    def of(cls, statuses: Iterable[OldMachineStatus]) -> FencedCluster:
        return cls(powered_off=tuple(status.name for status in statuses if status.exists and status.off))


class _OldVolumes(Stake):
    """The volumes of the old nodes that are about to be powered off. The user has accepted their loss."""

    def secure(self, call: StepCall) -> None:
        context = call.context
        request = context.request
        if context.site is None or request.old_is_dead or not (request.replace_servers or request.switch_off):
            return

        infrastructure = context.shared(Infrastructure)
        statuses = infrastructure.provider.old_machine_statuses(infrastructure.desired)
        if all(status.off for status in statuses):
            return

        for member in _find_responding_nodes(context):
            try:
                self._save(call, inventory.connect_machine(context.config.cluster, member))
            except (DrkitError, DeadlineExceeded) as error:
                process.check_interrupt()
                call.warn(f"the newer files of {member.name} remain only on its disk: {error}")

    def _save(self, call: StepCall, node: Node) -> None:
        from drkit.restore.workloads import node_data, save_sources  # noqa: PLC0415 - slow to import

        known = list(node_data.backed_up_directories(call.context.sources.values()))
        volumes = node_data.open_node_volumes(call.context, node, known)
        save_sources.save_sources(call, f"the files of {node.name}", volumes, node=node.name)


class _NodesTakenForLost(Stake):
    """The old nodes, if a diagnosis has led to the rebuild. ``--old-is-dead`` covers none that lets drkit in."""

    def check(self, context: RestoreContext) -> None:
        if not (context.request.old_is_dead and context.request.replaces_repair):
            return

        from drkit.restore.rebuild.install_k3s import BLANK, read_k3s_state  # noqa: PLC0415 - slow to import

        for member in _find_responding_nodes(context):
            try:
                state = read_k3s_state(inventory.connect_machine(context.config.cluster, member), member.role)
            except (DrkitError, DeadlineExceeded) as error:
                process.check_interrupt()
                _log.info("taking %s for dead: %s", member.name, error)
                continue

            if state != BLANK:
                raise OldClusterIsAlive(
                    f"{member.name} is not dead: drkit can log in to it, and it may have newer data than the backup",
                    "to keep that data, run `drkit restore` without options; to give it up, power the machine off",
                )

    def secure(self, call: StepCall) -> None:
        self.check(call.context)


def _find_responding_nodes(context: RestoreContext) -> list[NodeView]:
    responding = {endpoint.node for endpoint in probe_old_cluster(context, again=True).responding}
    members = inventory.merge_members(context.config.cluster.servers, old_cluster.recorded_nodes(context.topology))

    return [member for member in members if member.name in responding]


def power_off_old_machines(call: StepCall) -> Sequence[OldMachineStatus]:
    """Have the provider fence the old machines that it knows, and return the status of each."""
    require_stake(call)

    infrastructure = call.context.shared(Infrastructure)
    return infrastructure.provider.fence(infrastructure.desired)


class Fence(Step):
    """Ensures that the old cluster is off. Even without traffic, it would keep running jobs and backups."""

    action = "fence"
    instead_of_done = old_cluster.POWER_OFF_HINT
    title = "check that the old cluster is dead, or power it off"
    category = StepCategory.TRAFFIC
    stakes: ClassVar[tuple[Stake, ...]] = (_NodesTakenForLost(), _OldVolumes())
    always_run = True

    old_is_dead: bool = False
    """Only for the title: the option may also be given with ``--resume``."""

    def describe(self) -> str:
        return "skip fencing (--old-is-dead)" if self.old_is_dead else self.title

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        if context.request.old_is_dead:
            return

        # The cloud controller starts before this step, unless --replace puts the step first.
        must_be_off = cloud_controller_takes_over(context) and not context.request.replace_servers
        _require_fenceable(context, probe_old_cluster(context), must_be_off=must_be_off)

    def reason_to_wait(self, call: StepCall) -> str:
        # While volumes still load, an empty answer lets the step start. Without --switch-off that is safe, because
        # the old cluster is dead already.
        if call.context.request.powers_off_after_loading:
            return "--switch-off lets the old cluster run until all data is restored"
        return ""

    def run(self, call: StepCall) -> FencedCluster:
        if call.context.request.old_is_dead:
            call.note("the old cluster was not checked or fenced (--old-is-dead)")
            return FencedCluster(skipped=True)

        # Check before powering anything off: partial fencing would leave users without any working cluster.
        state = probe_old_cluster(call.context, again=True)
        _require_fenceable(call.context, state)

        fenced = power_off_old_machines(call)

        for endpoint in old_cluster.probe_endpoints(state.responding):
            call.warn(f"{endpoint} still answers, although the provider reports it as powered off")

        return FencedCluster.of(fenced)


class MovedTraffic(StepResult):
    """The addresses at which users reach the new cluster."""

    addresses: tuple[str, ...] = ()
    is_new_entry: bool = False
    """The addresses are those of a newly created load balancer, to which no DNS record points yet."""


class _OldTraffic(Stake):
    """The load balancers, addresses and DNS records of the old cluster. It must not have come back since the fence."""

    def secure(self, call: StepCall) -> None:
        context = call.context

        # A move has stopped k3s on the old machines itself. They may still answer.
        if context.request.old_is_dead or context.policies.moves_live_cluster:
            return

        fenced = [name for result in context.results_of(FencedCluster) for name in result.powered_off]
        if blocker := old_cluster.find_cutover_blocker(probe_old_cluster(context, again=True), fenced):
            raise PreflightFailed(blocker.message, blocker.hint)


class CutoverStep(Step):
    """A step that sends users to the new cluster."""

    category = StepCategory.TRAFFIC
    stakes = (_OldTraffic(),)

    def run(self, call: StepCall) -> MovedTraffic:
        return self.move_traffic(call)

    @abstractmethod
    def move_traffic(self, call: StepCall) -> MovedTraffic: ...


def _require_fenceable(
    context: RestoreContext, state: old_cluster.OldClusterState, *, must_be_off: bool = False
) -> None:
    """Raise ``PreflightFailed`` unless the old cluster is dead or may be powered off."""
    may_switch_off = context.request.replace_servers or context.request.switch_off
    if blocker := old_cluster.find_restore_blocker(state, may_switch_off=may_switch_off, must_be_off=must_be_off):
        error_class = OldClusterIsAlive if state.responding and not may_switch_off else PreflightFailed
        raise error_class(blocker.message, blocker.hint)


def probe_old_cluster(context: RestoreContext, *, again: bool = False) -> old_cluster.OldClusterState:
    """Collect evidence about the old cluster without changing anything. New machines may have reused its addresses.

    Args:
        again: this attempt has probed before. Machines that the provider has deleted cannot have come back since.
    """
    infrastructure = context.shared(Infrastructure)
    servers = infrastructure.provider.old_machine_statuses(infrastructure.desired)
    checks = _conclusive_health_urls(context)
    new_addresses = _new_addresses(context)

    endpoints = _old_endpoints(context)
    address_reused = any(endpoint.addresses & new_addresses for endpoint in endpoints)

    deleted = {server.name for server in servers if server.off and not server.exists}
    are_deleted = bool(servers) and len(deleted) == len(servers)
    if again and are_deleted:
        endpoints = tuple(endpoint for endpoint in endpoints if endpoint.node not in deleted)

    urls = [check for check in checks if not _may_have_moved(context, check)]
    if _may_have_traffic(context, address_reused=address_reused):
        _log.info("not probing the health URLs for the old cluster: the new one may answer them already")
        urls = []

    # A dead cluster lets both kinds of probe run into their timeouts.
    with process.thread_pool(1, "old-cluster") as pool:
        answers = pool.submit(health_urls.probe_health_urls, urls)
        probed = old_cluster.probe_machines(
            endpoints, new_addresses, has_health_urls=bool(checks), are_deleted=are_deleted
        )
        serving = tuple(answer for answer in answers.result() if answer.address not in new_addresses)

    return replace(probed, servers=servers, serving=serving)


def _old_endpoints(context: RestoreContext) -> tuple[old_cluster.OldEndpoint, ...]:
    cluster = context.config.cluster

    api_url = ""
    if isinstance(cluster.kubeconfig, Path) and cluster.kubeconfig.exists():
        api_url = kubeconfig.load_kubeconfig(cluster.kubeconfig).server

    return old_cluster.list_old_endpoints(cluster, api_url, context.topology, old_cluster.resolve_host)


def traffic_plan(context: RestoreContext) -> TrafficPlan:
    """Return how each public name moves. Steps get it through ``context.shared``."""
    return TrafficPlan(context.topology, context.target)


def _conclusive_health_urls(context: RestoreContext) -> list[HealthUrl]:
    """Return the health URLs whose answer is a sign of life. A proxy redirects to its login without any cluster."""
    moves = context.shared(traffic_plan).moves
    from_proxy = {name for name, planned in moves.items() if planned.may_be_answered_by_proxy}
    return [check for check in context.config.health_or(context.plan.sites) if check.host not in from_proxy]


def _may_have_moved(context: RestoreContext, check: HealthUrl) -> bool:
    """Return whether the new cluster's own pods may have taken a URL over, as a tunnel does after the fence."""
    planned = context.shared(traffic_plan).moves.get(check.host)
    return planned is not None and planned.arrives_unaided and Fence().id in context.results


def _new_addresses(context: RestoreContext) -> set[str]:
    """Return the host names and addresses of the new machines, and of the load balancer once it has moved."""
    infrastructure = context.shared(Infrastructure)
    hosts = set(infrastructure.provider.machine_addresses(infrastructure.desired))
    hosts.update(context.shared(TargetMachines).addresses())
    for cutover in context.results_of(MovedTraffic):
        hosts.update(cutover.addresses)

    return {address for host in hosts for address in old_cluster.resolve_host(host)}


def _may_have_traffic(context: RestoreContext, *, address_reused: bool) -> bool:
    """Return whether the new cluster may answer the health URLs already, at an old address or through a CDN."""
    started = [step for step in context.plan.steps if step.id in context.started or step.id in context.results]
    for step in started:
        result = context.results.get(step.id)
        is_unknown_to_users = isinstance(result, MovedTraffic) and result.is_new_entry
        if isinstance(step, CutoverStep) and not is_unknown_to_users:
            return True

    inherits_address = (
        address_reused or context.shared(Infrastructure).desired.replace or _has_managed_balancer(context)
    )
    return inherits_address and any(step.starts_pods for step in started)


def cloud_controller_takes_over(context: RestoreContext) -> bool:
    """Return whether the new cluster's cloud controller takes the load balancer or the pods' routes when it starts."""
    networks = hetzner_resources(context.topology, "networks")
    routed = {route["destination"] for network in networks for route in network.get("routes", ())}

    has_managed_routes = any(
        node.get("provider_id", "").startswith("hcloud://") and not routed.isdisjoint(node["pod_cidrs"])
        for node in context.topology.get("nodes", ())
    )
    return has_managed_routes or _has_managed_balancer(context)


def _has_managed_balancer(context: RestoreContext) -> bool:
    return any(balancer.service_uid for balancer in context.shared(Infrastructure).desired.balancers)
