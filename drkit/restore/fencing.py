"""What ``--replace``, ``--switch-off`` and ``--old-is-dead`` do to the old cluster, and when.

Two clusters must never write at the same time. The functions are in the order in which a restore calls them.
``old_cluster`` weighs the evidence. ``drkit.providers.hetzner.old_servers`` selects the servers and acts on them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from drkit.common.config.sections import Target
from drkit.common.errors import PreflightFailed, ProviderFailed, TargetNotEmpty, UsageError
from drkit.providers.provider import DesiredResources, Provider
from drkit.restore import old_cluster
from drkit.restore.request import RestoreRequest
from drkit.steps.executor import StepCall

StepResults = Mapping[str, Mapping[str, Any]]


FENCE = "fence"
"""The id and action of the step that powers off the old servers."""


class FenceTiming(Enum):
    """The place of the ``fence`` step in the plan of a full restore."""

    FIRST = auto()
    """After the preflight checks, and before anything is created."""
    LAST = auto()
    """After the data is verified, and before old volumes are reattached and workloads resume."""
    NEVER = auto()


def require_replaceable(request: RestoreRequest, name: str, target: Target) -> None:
    """Raise ``UsageError`` for ``--replace`` with a target that consists of existing machines."""
    if request.replace and not target.creates_servers:
        raise UsageError(f"--replace: target {name} uses existing servers, which keep their names")


def reject_replacing_rehearsal(request: RestoreRequest) -> None:
    """Raise ``UsageError`` for ``--replace`` in a rehearsal."""
    if request.replace and request.is_rehearsal:
        raise UsageError("--rehearsal: --replace would take the names of the live cluster's servers")


def fence_timing(request: RestoreRequest) -> FenceTiming:
    """Return when the old servers are powered off."""
    if request.is_rehearsal:  # it runs next to the live cluster
        return FenceTiming.NEVER
    # The old servers' names can be reused only once those servers are off.
    return FenceTiming.FIRST if request.replace else FenceTiming.LAST


def fence_title(request: RestoreRequest) -> str:
    """Return the title of the ``fence`` step."""
    if request.old_is_dead:
        return "skip fencing (--old-is-dead)"
    return "check that the old cluster is dead, or power it off"


def check_takeover(request: RestoreRequest, health_urls: Sequence[str]) -> str:
    """Probe the health URLs, and return what the user must confirm by typing the cluster's name, if anything.

    Raises:
        TargetNotEmpty: ``--replace`` alone would power off a cluster that serves its users.
    """
    urls = health_urls if request.replace or request.old_is_dead else ()
    serving = ", ".join(map(str, old_cluster.probe_health_urls(urls)))
    if serving and not (request.switch_off or request.old_is_dead):
        raise TargetNotEmpty(
            f"--replace would power off a cluster that serves its users: {serving} answers; nothing was changed",
            "to test a restore beside it, use --rehearsal 4h instead; to give it up, add --switch-off",
        )
    if request.replace:
        action = "--replace powers off the old servers before anything is restored"
    elif request.switch_off:
        action = "--switch-off powers off the old servers once the data is restored"
    elif serving:
        action = f"--old-is-dead moves traffic to the new cluster although {serving} answers"
    else:
        return ""
    return f"{action}; data written since the backup will be missing from the new cluster"


def powers_off_after_loading(request: RestoreRequest) -> bool:
    """Return whether the old cluster may still run, and hold all its data, while the backup is loaded."""
    return request.switch_off and not request.replace


@dataclass(frozen=True)
class Fence:
    """The checks on the old cluster during one restore, and the step that powers it off.

    Attributes:
        desired: the resources of the restore, which also name the old servers.
        probe: collects the evidence, given the results of the completed steps.
    """

    request: RestoreRequest
    provider: Provider
    desired: DesiredResources
    probe: Callable[[StepResults], old_cluster.OldClusterState]

    def preflight(self, results: StepResults) -> None:
        """Raise ``PreflightFailed`` before the first step if the old cluster cannot be powered off in time."""
        if self.request.old_is_dead or self.request.is_rehearsal:
            return
        # The cloud controller of the new cluster takes over such a load balancer as soon as it starts.
        takes_traffic_early = self.desired.balancer is not None and self.desired.balancer.managed_by_cluster
        is_late = fence_timing(self.request) is FenceTiming.LAST
        self.require_fenceable(results, must_be_off=takes_traffic_early and is_late)

    def require_fenceable(self, results: StepResults, *, must_be_off: bool = False) -> old_cluster.OldClusterState:
        """Check that the old cluster is dead or may be powered off, and return the evidence.

        Args:
            must_be_off: the old cluster has to be off before the new one starts.

        Raises:
            PreflightFailed: the old cluster is alive, or its state is unknown.
        """
        state = self.probe(results)
        may_switch_off = self.request.replace or self.request.switch_off
        blocker = old_cluster.find_restore_blocker(state, may_switch_off=may_switch_off, must_be_off=must_be_off)
        if blocker is not None:
            raise PreflightFailed(*blocker)
        return state

    def run(self, call: StepCall) -> dict[str, Any]:
        """Ensure that the old cluster is off. Even without traffic, it would keep running jobs and backups.

        Raises:
            PreflightFailed: the old cluster is alive and cannot be powered off, or its state is unknown.
            ProviderFailed: powering off a server failed.
        """
        if self.request.old_is_dead:
            call.note("the old cluster was not checked or fenced (--old-is-dead)")
            return {"old_is_dead": True}
        # Check before powering anything off: partial fencing would leave users without any working cluster.
        state = self.require_fenceable(call.results)
        try:
            fenced = self.provider.fence(self.desired)
        except ProviderFailed as error:
            error.hint = f"{error.hint}; {old_cluster.OLD_IS_DEAD_HINT}" if error.hint else old_cluster.OLD_IS_DEAD_HINT
            raise
        responding = old_cluster.probe_endpoints(state.responding)
        for endpoint in responding:
            call.warn(f"{endpoint} still answers, although the provider reports it as powered off")
        return {
            "unresponsive": [str(endpoint) for endpoint in state.endpoints if endpoint not in responding],
            "powered_off": [server.name for server in fenced if server.exists and server.off],
        }

    def require_still_dead(self, results: StepResults) -> None:
        """Raise ``PreflightFailed`` before traffic is moved if the old cluster has come back since it was fenced."""
        if self.request.old_is_dead:
            return
        fenced = results.get(FENCE, {}).get("powered_off", ())
        blocker = old_cluster.find_cutover_blocker(self.probe(results), fenced)
        if blocker is not None:
            raise PreflightFailed(*blocker)
