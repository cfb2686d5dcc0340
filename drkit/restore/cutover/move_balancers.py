"""The steps that point the cluster's load balancers and Floating IPs at the new machines, and check them.

A load balancer has to become as healthy as it was at the backup, and no healthier. A port may have been dead already,
and with ``externalTrafficPolicy: Local`` only the nodes that run the pods ever pass the check.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from drkit.common.waiting import poll
from drkit.restore.cutover.fencing import CutoverStep
from drkit.restore.cutover.floating_ips import move_floating_ips
from drkit.restore.cutover.new_addresses import MovedBalancers
from drkit.restore.cutover.site_health import patience
from drkit.steps.base import Step, StepCall, StepCategory
from drkit.target.infrastructure import Infrastructure
from drkit.target.providers.base import CREATED, HEALTHY, DesiredLoadBalancer, TargetHealth


class MoveBalancer(CutoverStep):
    """Points all load balancers at the new machines."""

    action = "balancer"
    title = "move the load balancers and floating IPs"

    def move_traffic(self, call: StepCall) -> MovedBalancers:
        infrastructure = call.context.shared(Infrastructure)
        desired = infrastructure.desired

        moved = {balancer.name: balancer for balancer in infrastructure.provider.ensure_load_balancers(desired)}
        floating_addresses = move_floating_ips(call)

        entry = site_balancer(desired.balancers)
        if entry is None:
            return MovedBalancers(addresses=floating_addresses, by_name=moved)

        # Users reach a newly created load balancer only once DNS points to it.
        is_new_entry = moved[entry.name].outcome == CREATED and not floating_addresses
        return MovedBalancers(addresses=moved[entry.name].addresses, is_new_entry=is_new_entry, by_name=moved)


class CheckBalancers(Step):
    """Makes the restore partial if a port that used to work gets no healthy target."""

    action = "balancer-health"
    title = "wait for healthy load balancer targets"
    category = StepCategory.VERIFICATION

    def run(self, call: StepCall) -> None:
        for balancer in call.context.shared(Infrastructure).desired.balancers:
            _await_targets(call, balancer)


def site_balancer(balancers: Sequence[DesiredLoadBalancer]) -> DesiredLoadBalancer | None:
    """Return the load balancer that users most likely come through, or None if there is only that of the API."""
    candidates = [balancer for balancer in balancers if balancer.may_serve_web or not balancer.serves_api]
    return max(candidates, key=lambda balancer: (balancer.may_serve_web, balancer.public), default=None)


def _await_targets(call: StepCall, balancer: DesiredLoadBalancer) -> None:
    infrastructure = call.context.shared(Infrastructure)
    seconds = patience(call)
    is_announced = False

    def read_health() -> tuple[TargetHealth, ...]:
        nonlocal is_announced
        current = infrastructure.provider.target_health(infrastructure.desired, balancer)

        if unhealthy_targets(current, balancer) and not is_announced:
            is_announced = True
            subject = f"load balancer {balancer.name} to find the new nodes healthy"
            call.context.reporter.note(f"waiting up to {seconds:.0f} s for {subject}")

        return current

    for port in sorted(balancer.dead_ports):
        call.note(f"load balancer {balancer.name}: not waiting for port {port}, which was dead at the backup")

    statuses = poll(read_health, until=lambda current: not unhealthy_targets(current, balancer), seconds=seconds)
    unhealthy = ", ".join(unhealthy_targets(statuses, balancer))
    if not unhealthy:
        return

    if _has_lost_port(statuses, balancer):
        call.partial(
            f"load balancer {balancer.name}",
            reason=f"no healthy target after {seconds:.0f} s: {unhealthy}",
            retry="check that the ingress controller runs on these nodes and passes the load balancer's health check",
        )
    else:
        call.warn(f"load balancer {balancer.name}: {unhealthy}")


def unhealthy_targets(statuses: Sequence[TargetHealth], balancer: DesiredLoadBalancer) -> list[str]:
    """Describe the targets that have no status, or are not healthy at a port that did better at the backup."""
    served_nothing = balancer.is_recorded and balancer.ports <= balancer.dead_ports
    if served_nothing:
        return []

    healthy_counts = Counter(check.port for check in statuses if check.status == HEALTHY)
    as_before = {port for port, count in balancer.degraded_ports.items() if healthy_counts[port] >= count}
    failing = [check for check in statuses if check.status != HEALTHY and check.port not in as_before]
    reported = {check.target for check in statuses}

    return [
        *(f"{check.target} port {check.port} {check.status}" for check in failing),
        *(f"{target} unknown" for target in balancer.targets if target not in reported),
    ]


def _has_lost_port(statuses: Sequence[TargetHealth], balancer: DesiredLoadBalancer) -> bool:
    required = {check.port for check in statuses} - balancer.dead_ports
    served = {check.port for check in statuses if check.status == HEALTHY}
    return not served or not required <= served
