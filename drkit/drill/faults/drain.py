"""``drain``: cordon a node and evict its pods as far as disruption budgets allow.

Works like ``kubectl drain --ignore-daemonsets --delete-emptydir-data``, and likewise refuses pods without a controller.
drkit's own pod is not evicted, because it has to revert the fault.
"""

from __future__ import annotations

import time
from dataclasses import replace
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

from drkit import process
from drkit.cluster import fields
from drkit.drill.faults.cordon import Cordon
from drkit.drill.watch.views import owner
from drkit.errors import KubeRefused
from drkit.observe.text import few
from drkit.restore.etcd.scrub import PODS

if TYPE_CHECKING:
    from drkit.cluster.kube import Object
    from drkit.drill.faults.means import Means
    from drkit.drill.faults.port import Prepared
    from drkit.drill.values import Injection

_TOO_MANY: Final = 429
_DRAIN_SECONDS = 120.0
"""How long to retry evictions that a disruption budget blocks."""
_AGAIN_SECONDS = 1.0
_SHOWN = 3
_MIRROR = "kubernetes.io/config.mirror"
_ENDED = frozenset({"Succeeded", "Failed"})


class Drain(Cordon):
    """Cordons a node and evicts its pods."""

    def __init__(self, injection: Injection, means: Means, number: int) -> None:
        super().__init__(injection, means, number)
        self._evicted: set[str] = set()
        self._own = means.pod

    def prepare(self) -> Prepared:
        assessment = super().prepare()
        if assessment.impossible:
            return assessment
        unmanaged = [
            f"{pod['metadata']['namespace']}/{pod['metadata']['name']}"
            for pod in self._pods()
            if not pod["metadata"].get("ownerReferences")
        ]
        reason = f"{few(unmanaged, _SHOWN)} has no controller and would not be recreated" if unmanaged else ""
        return replace(assessment, impossible=reason)

    def inject(self) -> str:
        """Cordon the node, then evict pods until none is left or the time is up."""
        message = super().inject()
        deadline = time.monotonic() + _DRAIN_SECONDS
        blocked = self._evict()
        while blocked and time.monotonic() < deadline and self.armed.waits():
            process.pause(_AGAIN_SECONDS)
            process.see_interrupt()
            blocked = self._evict()
        message = f"{message}; {len(self._evicted)} pods evicted"
        return f"{message}; disruption budgets protect {', '.join(blocked)}" if blocked else message

    def confirm(self) -> str:
        """Confirm that the node is cordoned and evicted pods are deleted or terminating."""
        cordoned = super().confirm()
        if not cordoned or not self._evicted:
            return ""
        running = {_uid(pod) for pod in self._pods() if not pod["metadata"].get("deletionTimestamp")}
        removed = len(self._evicted - running)
        return f"{cordoned}, and {removed} pods have left it" if removed else ""

    def _pods(self) -> list[Object]:
        path = f"{PODS.path}?{urlencode({'fieldSelector': f'spec.nodeName={self.target}'})}"
        pods = self.api.get(path).get("items") or ()
        return [pod for pod in pods if evictable(pod, self.target) and pod["metadata"]["name"] != self._own]

    def _evict(self) -> list[str]:
        """Request all evictions and return the pods that a disruption budget protects."""
        blocked = []
        for pod in self._pods():
            if pod["metadata"].get("deletionTimestamp"):
                continue
            namespace, name = pod["metadata"]["namespace"], pod["metadata"]["name"]
            try:
                self.api.evict(PODS.object_path(namespace, name), uid=_uid(pod))
            except KubeRefused as error:
                if error.status != _TOO_MANY:
                    raise
                blocked.append(f"{namespace}/{name}")
            else:
                self._evicted.add(_uid(pod))
        return blocked


def evictable(pod: Object, node: str) -> bool:
    """Return whether draining the node evicts the pod."""
    return (
        fields.text(pod, "spec", "nodeName") == node
        and fields.text(pod, "status", "phase") not in _ENDED
        and _MIRROR not in fields.mapping(pod, "metadata", "annotations")
        and not owner(pod).startswith("DaemonSet/")
    )


def _uid(pod: Object) -> str:
    return str(pod["metadata"].get("uid", ""))
