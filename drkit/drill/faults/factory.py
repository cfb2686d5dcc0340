"""The implementation of each fault kind."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from drkit.common.errors import UsageError
from drkit.drill.faults.block_client import BlockClient
from drkit.drill.faults.cordon import Cordon
from drkit.drill.faults.delete_pod import DeletePod
from drkit.drill.faults.detach import Detach
from drkit.drill.faults.drain import Drain
from drkit.drill.faults.fill_disk import FillDisk
from drkit.drill.faults.isolate import Isolate
from drkit.drill.faults.isolate_from_api import IsolateFromApi
from drkit.drill.faults.kill_process import KillProcess
from drkit.drill.faults.power_off import PowerOff
from drkit.drill.faults.press_memory import PressMemory
from drkit.drill.faults.reset import Reset
from drkit.drill.faults.restart_service import RestartService
from drkit.drill.faults.slow_network import SlowNetwork
from drkit.drill.faults.upgrade_k3s import UpgradeK3s

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.drill.faults.fault import Fault, FaultContext
    from drkit.drill.resolved_scenario import Injection


class FaultFactory(Protocol):
    """The constructor that all faults share."""

    def __call__(self, injection: Injection, context: FaultContext, number: int) -> Fault: ...


FACTORIES: Mapping[str, FaultFactory] = {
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
