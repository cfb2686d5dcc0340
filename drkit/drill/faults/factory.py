"""The implementation of each fault kind."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.common.errors import UsageError
from drkit.drill.faults.api_faults import Cordon, DeletePod, Drain
from drkit.drill.faults.fill_disk import FillDisk
from drkit.drill.faults.network_partitions import BlockClient, Isolate, IsolateFromApi
from drkit.drill.faults.press_memory import PressMemory
from drkit.drill.faults.process_faults import KillProcess, RestartService
from drkit.drill.faults.provider_faults import Detach, PowerOff, Reset
from drkit.drill.faults.slow_network import SlowNetwork
from drkit.drill.faults.upgrade_k3s import UpgradeK3s

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from drkit.drill.faults.fault import Fault, FaultContext
    from drkit.drill.resolved_scenario import Injection


FACTORIES: Mapping[str, Callable[[Injection, FaultContext, int], Fault]] = {
    "power-off": PowerOff,
    "reset": Reset,
    "detach": Detach,
    "isolate": Isolate,
    "isolate-from-api": IsolateFromApi,
    "block-client": BlockClient,
    "slow-network": SlowNetwork,
    "fill-disk": FillDisk,
    "press-memory": PressMemory,
    "kill-process": KillProcess,
    "restart-service": RestartService,
    "upgrade-k3s": UpgradeK3s,
    "delete-pod": DeletePod,
    "cordon": Cordon,
    "drain": Drain,
}


def create_fault(injection: Injection, context: FaultContext, number: int = 0) -> Fault:
    """Return the fault for an injection, without injecting it.

    Args:
        number: the index of the injection within its drill.

    Raises:
        UsageError: the fault kind is unknown.
        PreflightFailed: the context is missing something that the fault needs.
    """
    factory = FACTORIES.get(injection.fault)
    if factory is None:
        raise UsageError(f"there is no fault {injection.fault!r}", f"there are: {', '.join(sorted(FACTORIES))}")
    return factory(injection, context, number)
