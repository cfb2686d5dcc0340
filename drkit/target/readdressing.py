"""How the steps for objects learn what has taken the place of the old nodes' addresses and interfaces."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping

from drkit.cluster.kube.api import Object
from drkit.steps.base import RestoreContext, Step


class ReaddressingStep(Step):
    """A step of a rebuild that configures a new node. Each one answers for all nodes, once they have their files."""

    @classmethod
    def of(cls, context: RestoreContext) -> ReaddressingStep:
        """Return such a step of a rebuild's plan."""
        return next(step for step in context.plan.steps if isinstance(step, cls))

    @abstractmethod
    def new_addresses(self, context: RestoreContext) -> Mapping[str, str]:
        """Return the new address for each old one."""

    @abstractmethod
    def move_pod_network(self, context: RestoreContext, obj: Object) -> Object:
        """Return any object, with the new addresses and interfaces if it configures the network plugin."""
