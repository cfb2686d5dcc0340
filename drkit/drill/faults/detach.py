"""``detach``: remove a running node from the load balancer's targets."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from drkit.drill.faults.by_provider import ProviderFault
from drkit.providers.power import Recall

if TYPE_CHECKING:
    from drkit.drill.faults.means import Means
    from drkit.drill.values import Injection


class Detach(ProviderFault):
    """Removes a load balancer target. A node that is targeted by label selector cannot be removed."""

    kind: ClassVar[str] = "detach"
    dies: ClassVar[bool] = False

    def __init__(self, injection: Injection, means: Means, number: int) -> None:
        super().__init__(injection, means, number)
        self._was: Recall | None = None

    def impossible(self) -> str:
        if reason := super().impossible():
            return reason
        return "" if self.power.leads(self.target) else f"{self.target} is not a direct target of a load balancer"

    def recall(self) -> Recall:
        return Recall(self.target, self.power.leads(self.target))

    def do(self, wanted: Recall) -> str:
        self._was = wanted
        for attachment in wanted.leads:
            self.power.detach(attachment)
        balancers = ", ".join(attachment.balancer for attachment in wanted.leads)
        return f"{self.power.name} removed {self.target} from {balancers}"

    def confirm(self) -> str:
        """Confirm that no load balancer lists or health-checks the node."""
        if self._was is None or not self._was.leads:
            return ""
        if self.power.leads(self.target) or self.power.health({self.target}):
            return ""
        return f"no load balancer has {self.target} as its target"
