"""``cordon``: mark a node unschedulable without evicting its pods.

An annotation identifies the drill's cordon, so the revert leaves other cordons in place. The revert timer runs on a
server, where the API is local.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from drkit.cluster.kube.api import get_if_exists
from drkit.common.errors import FaultFailed, KubeRefused, PreflightFailed
from drkit.drill.faults import revert_timer
from drkit.drill.faults.fault import FaultAssessment
from drkit.drill.faults.revert_timer import RevertTimer
from drkit.restore.nodes.stale_objects import NODES

if TYPE_CHECKING:
    from drkit.cluster.kube.api import Object
    from drkit.drill.faults.fault import FaultContext
    from drkit.drill.resolved_scenario import Injection


ANNOTATION: Final = "drkit.dev/drill"
"""Holds the name of the injection that cordoned the node."""
_CONFLICT = 409
_UNCORDON = """
k() {{ k3s kubectl --request-timeout=10s "$@"; }}
annotation='jsonpath={{.metadata.annotations.drkit\\.dev/drill}}'
owner=$(k get node {node} --ignore-not-found --output="$annotation") || return 1
if [ "$owner" = {name} ]; then k patch node {node} --type=merge --patch='{patch}' >/dev/null || return 1; fi
"""
UNCORDON_PATCH: Final[Object] = {"metadata": {"annotations": {ANNOTATION: None}}, "spec": {"unschedulable": None}}


class Cordon:
    """Cordons a node through the API.

    Raises:
        PreflightFailed: the context has no API access, or no server for the revert timer.
    """

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        self.api = context.api()
        self.target = injection.target
        self._name = context.name(number)
        self._path = NODES.object_path("", injection.target)
        others = [server for server in context.servers if server != injection.target]
        if not (others or context.servers):
            raise PreflightFailed("no server available to run the revert timer", "see cluster.servers in drkit.yaml")
        self.timer = RevertTimer(context.node((others or list(context.servers))[0]), self._name)

    def prepare(self) -> FaultAssessment:
        if problem := revert_timer.unmet_requirements(self.timer.node, ["k3s"]):
            return FaultAssessment(f"{self.timer.node.name} cannot run the revert timer: {problem}", (self.target,))
        if self.read_node() is None:
            return FaultAssessment(f"there is no node {self.target}", (self.target,))
        return FaultAssessment(affected_nodes=(self.target,))

    def arm(self, seconds: float) -> str:
        body = _UNCORDON.format(node=self.target, name=self._name, patch=json.dumps(UNCORDON_PATCH))
        return self.timer.arm(body, "the node is schedulable again", seconds)

    def inject(self) -> str:
        # Marks the fault as started, and fails unless the revert is armed.
        self.timer.run_guarded("")
        return f"{self.target} is {'cordoned' if self._cordon() else 'already cordoned'}"

    def confirm(self) -> str:
        return (
            f"{self.target} is unschedulable" if (self.read_node() or {}).get("spec", {}).get("unschedulable") else ""
        )

    def revert(self) -> str:
        node = self.read_node()
        if node is not None and _cordon_owner(node) == self._name:
            # Patch directly, because the server with the revert timer may be down.
            self.api.patch(self._path, UNCORDON_PATCH)
        return self.timer.fire()

    def read_node(self) -> Object | None:
        return get_if_exists(self.api, self._path)

    def _cordon(self) -> bool:
        """Cordon and annotate the node atomically. Return False if it has an unrelated cordon."""
        while True:
            node = self.read_node()
            if node is None:
                raise FaultFailed(f"there is no node {self.target}")
            if node.get("spec", {}).get("unschedulable"):
                return _cordon_owner(node) == self._name
            version = node["metadata"].get("resourceVersion")
            patch = {
                "metadata": {"annotations": {ANNOTATION: self._name}, "resourceVersion": version},
                "spec": {"unschedulable": True},
            }
            try:
                self.api.patch(self._path, patch)
            except KubeRefused as error:
                if error.status != _CONFLICT:
                    raise
            else:
                return True


def _cordon_owner(node: Object) -> str:
    return str((node["metadata"].get("annotations") or {}).get(ANNOTATION, ""))
