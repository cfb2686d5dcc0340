"""What the steps of the cutover share: where they ask the site, how long they wait, and when they go on without it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from drkit.common.errors import RestoreFailed
from drkit.restore.fencing import MovedTraffic
from drkit.steps.base import RestoreContext, StepCall
from drkit.target.machines import TargetMachines

NO_HEALTH_URL = "no health URL shows whether the site works without it"

_HEALTHY_SECONDS = 300.0
"""Several times the load balancer's retries times its check interval, 45 s with Hetzner's defaults."""
_OUTAGE_PATIENCE = 0.2
"""The share of that time to wait if the user has given up data, so that the site may never become healthy."""


def ingress_addresses(context: RestoreContext) -> tuple[str, ...]:
    """Return the load balancer's addresses, else those of the agents, else those of the k3s servers."""
    for balancer in context.results_of(MovedTraffic):
        if balancer.addresses:
            return balancer.addresses

    machines = [machine for machine in context.plan.machines if machine.role == "agent"] or context.plan.machines
    nodes = (context.shared(TargetMachines).machine(machine.name) for machine in machines)
    return tuple(address for node in nodes for address in node.external or node.internal)


def _expects_outage(call: StepCall) -> bool:
    """Return whether a source is given up, and the user has agreed to that with an option."""
    request = call.context.request
    return bool(call.context.given_up and (request.accept_failures or request.give_up))


def patience(call: StepCall) -> float:
    """Return the seconds that the site gets to become healthy."""
    return _HEALTHY_SECONDS * _OUTAGE_PATIENCE if _expects_outage(call) else _HEALTHY_SECONDS


@contextmanager
def unless_data_is_given_up(call: StepCall) -> Iterator[None]:
    """Report a failed health check in the block as a partial restore, and go on, if the user has given up data.

    Otherwise one workload that waits for its data would hold back the traffic of all others.
    """
    try:
        yield
    except RestoreFailed as error:
        if _expects_outage(call):
            call.partial(call.step.id, reason=error.message, retry="check again once the waiting pods run")
            return

        if call.context.given_up:
            error.hint += "\nif the missing data is the cause, move the traffic anyway: --resume --allow-data-loss"
        raise
