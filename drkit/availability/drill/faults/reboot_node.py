"""``reboot``: restart a worker in the order of planned maintenance, so that no request meets a node that is going down.

1. Remove the node from the load balancer. A health check would notice only after requests have failed.
2. Drain the node, and wait until its pods have stopped. CloudNativePG first moves a primary away.
3. Shut the operating system down.

The revert powers the machine on, waits for its pods, uncordons it, and adds it to the load balancer again.
Each step is a fault of its own, whose revert is armed separately and outlives drkit.
"""

from __future__ import annotations

import logging
from dataclasses import replace

from drkit.availability.drill.faults.base import FaultAssessment, FaultContext
from drkit.availability.drill.faults.kubernetes_api import Drain
from drkit.availability.drill.faults.provider import Detach, PowerOff
from drkit.availability.drill.faults.revert_timer import script_output
from drkit.availability.drill.resolved_scenario import Injection
from drkit.common.errors import DrkitError, FaultFailed
from drkit.common.text_format import join_truncated
from drkit.common.waiting import NotReady, poll, wait_for
from drkit.target.providers.power_control import ProviderRevert

_log = logging.getLogger(__name__)

_STEP_SECONDS = 120.0
"""How long the pods may take to stop, the machine to shut down, and the node to start."""
_TIMER_ALLOWANCE_SECONDS = 3 * _STEP_SECONDS
"""Other faults take effect at once. The timers of this one must not fire while it is still under way."""
_MAX_LISTED_PODS = 3

# A timer lets the SSH command end before sshd does.
_SHUTDOWN_SCRIPT = "systemd-run --quiet --on-active=1s --timer-property=AccuracySec=100ms systemctl poweroff"


class _ShutDown(PowerOff):
    """Powers a machine off from within, so that its services stop and close their connections."""

    _may_be_shutting_down = False

    def apply(self, original: ProviderRevert) -> str:
        self._may_be_shutting_down = True
        script_output(self.context.node(original.machine), _SHUTDOWN_SCRIPT)

        self._finish_shutdown()
        return f"{original.machine} has shut down"

    def revert(self) -> str | None:
        # A machine that went off after the revert would stay off.
        if self._may_be_shutting_down:
            self._finish_shutdown()

        return super().revert()

    def _finish_shutdown(self) -> None:
        if not poll(self.confirm, seconds=_STEP_SECONDS):
            self.power.power_off(self.target)

        self._may_be_shutting_down = False


class Reboot:
    """Detaches, drains and shuts down a node. It implements ``drkit.availability.drill.faults.base.Fault``.

    Raises:
        PreflightFailed: the context has no provider, no API access or no SSH access to the node.
    """

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        self._node = context.node(injection.target)
        self._is_server = injection.target in context.k3s_servers

        # The run's id is part of each timer's name, and one machine may hold all three timers.
        self._detach = Detach(injection, replace(context, run=f"{context.run}-detach"), number)
        self._drain = Drain(injection, replace(context, run=f"{context.run}-drain"), number)
        self._shutdown = _ShutDown(injection, context, number)

        self._is_balancer_target = False
        self._stopped_containers: set[str] = set()

    def prepare(self) -> FaultAssessment:
        assessment = self._shutdown.prepare()
        if assessment.obstacle:
            return assessment

        if self._is_server:
            return replace(assessment, obstacle=f"{self._node.name} is a k3s server, and holds the revert timers")
        return replace(assessment, obstacle=self._drain.prepare().obstacle)

    def arm(self, seconds: float) -> str:
        seconds += _TIMER_ALLOWANCE_SECONDS
        places = [self._shutdown.arm(seconds), self._drain.arm(seconds)]

        self._is_balancer_target = not self._detach.find_obstacle()
        if self._is_balancer_target:
            places.append(self._detach.arm(seconds))

        return "; ".join(places)

    def inject(self) -> str:
        done = []
        if self._is_balancer_target:
            done.append(self._detach.inject())

        done.append(self._drain.inject())
        wait_for(f"the drain of {self._node.name}", self._require_drained, seconds=_STEP_SECONDS, error=FaultFailed)

        self._stopped_containers = self._ready_containers()
        done.append(self._shutdown.inject())
        return "; ".join(done)

    def confirm(self) -> str:
        return self._shutdown.confirm()

    def revert(self) -> str | None:
        powered_on = self._shutdown.revert()
        if powered_on and not poll(self._has_started, seconds=_STEP_SECONDS):
            _log.info("uncordoning %s although its pods are not ready: the drill will report them", self._node.name)

        try:
            uncordoned = self._drain.revert()
        finally:
            attached = self._detach.revert()

        return "; ".join(message for message in (powered_on, uncordoned, attached) if message) or None

    def _require_drained(self) -> None:
        remaining = [str(pod.ref) for pod in self._drain.read_pods() if pod.is_evictable]
        if remaining:
            raise NotReady(f"it still runs {join_truncated(remaining, _MAX_LISTED_PODS)}")

    def _ready_containers(self) -> set[str]:
        return {container.id for pod in self._drain.read_pods() for container in pod.containers if container.ready}

    def _has_started(self) -> bool:
        """Return whether the node and the pods of its DaemonSets are ready again.

        After a quick reboot, the API still shows the old containers as ready. New ones have other ids.
        """
        try:
            node = self._drain.read_node()
            new_containers = self._ready_containers() - self._stopped_containers
        except DrkitError:
            return False

        return node is not None and node.ready and len(new_containers) >= len(self._stopped_containers)
