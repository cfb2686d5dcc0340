"""The ``Fault`` protocol, and base classes for faults injected over SSH or through the provider."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol


@dataclass(frozen=True)
class Prepared:
    """The feasibility and blast radius of a fault, determined before any change.

    Attributes:
        obstacle: why the fault cannot be injected; empty if it can.
        disrupts_ssh: whether SSH to the affected nodes may fail. Probes must not tunnel through them.
        needs_watchdog: whether the revert calls the provider and must therefore be armed on the watchdog.
    """

    impossible: str = ""
    hits: tuple[str, ...] = ()
    disturbs_hosts: bool = False
    dies: bool = False
    watched: bool = False


class Fault(Protocol):
    """One fault on one target: prepared, armed, injected, confirmed and reverted, in that order.

    Every method can be interrupted and called again, and raises ``DrkitError`` if the node, API or provider fails.
    """

    def prepare(self) -> Prepared:
        """Check whether the fault can be injected, without changing anything."""
        ...

    def arm(self, seconds: float) -> str:
        """Schedule a revert that runs after ``seconds`` even if drkit dies, and return its location.

        Raises:
            PreflightFailed: the revert has nowhere to run, and the user did not override that.
        """
        ...

    def inject(self) -> str:
        """Inject the fault and return a description of what was done.

        Raises:
            FaultFailed: the revert is not armed. Nothing was changed.
        """
        ...

    def confirm(self) -> str:
        """Return the observed effect of the fault, or an empty string if there is none yet."""
        ...

    def undo(self) -> str:
        """Revert the fault if necessary, cancel its timer, and return a description of what was done."""
        ...
