"""``cordon``: mark a node unschedulable without evicting its pods.

An annotation identifies the drill's cordon, so the revert leaves other cordons in place. The revert timer runs on a
server, where the API is local.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from drkit.cluster.kube import get_if_there
from drkit.drill.faults import armed
from drkit.drill.faults.armed import Armed
from drkit.drill.faults.port import Prepared
from drkit.errors import FaultFailed, KubeRefused, PreflightFailed
from drkit.restore.etcd.scrub import NODES

if TYPE_CHECKING:
    from drkit.cluster.kube import Object
    from drkit.drill.faults.means import Means
    from drkit.drill.values import Injection

ANNOTATION: Final = "drkit.dev/drill"
"""Holds the name of the injection that cordoned the node."""
_CONFLICT = 409
_UNCORDON = """
k() {{ k3s kubectl --request-timeout=10s "$@"; }}
annotation='jsonpath={{.metadata.annotations.drkit\\.dev/drill}}'
owner=$(k get node {node} --ignore-not-found --output="$annotation") || return 1
if [ "$owner" = {name} ]; then k patch node {node} --type=merge --patch='{patch}' >/dev/null || return 1; fi
"""
UNCORDONED: Final[Object] = {"metadata": {"annotations": {ANNOTATION: None}}, "spec": {"unschedulable": None}}


class Cordon:
    """Cordons a node through the API.

    Raises:
        PreflightFailed: the context has no API access, or no server for the revert timer.
    """

    def __init__(self, injection: Injection, means: Means, number: int) -> None:
        self.api = means.api()
        self.target = injection.target
        self._name = means.name(number)
        self._path = NODES.object_path("", injection.target)
        others = [server for server in means.servers if server != injection.target]
        if not (others or means.servers):
            raise PreflightFailed(
                "no server available to run the revert timer", "see cluster.servers in drkit.yaml"
            )
        self.armed = Armed(means.node((others or list(means.servers))[0]), self._name)

    def prepare(self) -> Prepared:
        if problem := armed.missing(self.armed.node, ["k3s"]):
            return Prepared(f"{self.armed.node.name} cannot run the revert timer: {problem}", (self.target,))
        if self.node() is None:
            return Prepared(f"there is no node {self.target}", (self.target,))
        return Prepared(hits=(self.target,))

    def arm(self, seconds: float) -> str:
        body = _UNCORDON.format(node=self.target, name=self._name, patch=json.dumps(UNCORDONED))
        return self.armed.place(body, "the node is schedulable again", seconds)

    def inject(self) -> str:
        # Marks the fault as started, and fails unless the revert is armed.
        self.armed.act("")
        return f"{self.target} is {'cordoned' if self._cordon() else 'already cordoned'}"

    def confirm(self) -> str:
        return f"{self.target} is unschedulable" if (self.node() or {}).get("spec", {}).get("unschedulable") else ""

    def undo(self) -> str:
        node = self.node()
        if node is not None and _whose(node) == self._name:
            # Patch directly, because the server with the revert timer may be down.
            self.api.patch(self._path, UNCORDONED)
        return self.armed.fire()

    def node(self) -> Object | None:
        return get_if_there(self.api, self._path)

    def _cordon(self) -> bool:
        """Cordon and annotate the node atomically. Return False if it has an unrelated cordon."""
        while True:
            node = self.node()
            if node is None:
                raise FaultFailed(f"there is no node {self.target}")
            if node.get("spec", {}).get("unschedulable"):
                return _whose(node) == self._name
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


def _whose(node: Object) -> str:
    return str((node["metadata"].get("annotations") or {}).get(ANNOTATION, ""))
