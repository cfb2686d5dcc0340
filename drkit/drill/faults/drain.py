"""``drain``: cordon a node and evict its pods as far as disruption budgets allow.

Works like ``kubectl drain --ignore-daemonsets --delete-emptydir-data``, and likewise refuses pods without a controller.
drkit's own pod is not evicted, because it has to revert the fault.
"""

from __future__ import annotations

import time
from dataclasses import replace
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

from drkit.cluster.kube import fields
from drkit.common import process
from drkit.common.errors import KubeRefused
from drkit.common.text_format import join_truncated
from drkit.drill.faults.cordon import Cordon
from drkit.drill.watch.object_changes import owning_workload
from drkit.restore.nodes.stale_objects import PODS

if TYPE_CHECKING:
    from drkit.cluster.kube.api import Object
    from drkit.drill.faults.fault import FaultAssessment, FaultContext
    from drkit.drill.resolved_scenario import Injection


_TOO_MANY_REQUESTS: Final = 429
_DRAIN_SECONDS = 120.0
"""How long to retry evictions that a disruption budget blocks."""
_RETRY_SECONDS = 1.0
_MAX_LISTED = 3
_MIRROR = "kubernetes.io/config.mirror"
_TERMINAL_PHASES = frozenset({"Succeeded", "Failed"})


class Drain(Cordon):
    """Cordons a node and evicts its pods."""

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        self._evicted: set[str] = set()
        self._own_pod = context.pod

    def prepare(self) -> FaultAssessment:
        assessment = super().prepare()
        if assessment.obstacle:
            return assessment
        unmanaged = [
            f"{pod['metadata']['namespace']}/{pod['metadata']['name']}"
            for pod in self._evictable_pods()
            if not pod["metadata"].get("ownerReferences")
        ]
        reason = (
            f"{join_truncated(unmanaged, _MAX_LISTED)} has no controller and would not be recreated"
            if unmanaged
            else ""
        )
        return replace(assessment, obstacle=reason)

    def inject(self) -> str:
        """Cordon the node, then evict pods until none is left or the time is up."""
        message = super().inject()
        deadline = time.monotonic() + _DRAIN_SECONDS
        blocked = self._evict()
        while blocked and time.monotonic() < deadline and self.timer.is_armed():
            process.pause(_RETRY_SECONDS)
            process.check_interrupt()
            blocked = self._evict()
        message = f"{message}; {len(self._evicted)} pods evicted"
        return f"{message}; disruption budgets protect {', '.join(blocked)}" if blocked else message

    def confirm(self) -> str:
        """Confirm that the node is cordoned and evicted pods are deleted or terminating."""
        cordoned = super().confirm()
        if not cordoned or not self._evicted:
            return ""
        running = {_uid(pod) for pod in self._evictable_pods() if not pod["metadata"].get("deletionTimestamp")}
        removed = len(self._evicted - running)
        return f"{cordoned}, and {removed} pods have left it" if removed else ""

    def _evictable_pods(self) -> list[Object]:
        path = f"{PODS.path}?{urlencode({'fieldSelector': f'spec.nodeName={self.target}'})}"
        pods = self.api.get(path).get("items") or ()
        return [pod for pod in pods if is_evictable(pod, self.target) and pod["metadata"]["name"] != self._own_pod]

    def _evict(self) -> list[str]:
        """Request all evictions and return the pods that a disruption budget protects."""
        blocked = []
        for pod in self._evictable_pods():
            if pod["metadata"].get("deletionTimestamp"):
                continue
            namespace, name = pod["metadata"]["namespace"], pod["metadata"]["name"]
            try:
                self.api.evict(PODS.object_path(namespace, name), uid=_uid(pod))
            except KubeRefused as error:
                if error.status != _TOO_MANY_REQUESTS:
                    raise
                blocked.append(f"{namespace}/{name}")
            else:
                self._evicted.add(_uid(pod))
        return blocked


def is_evictable(pod: Object, node: str) -> bool:
    """Return whether draining the node evicts the pod."""
    return (
        fields.text(pod, "spec", "nodeName") == node
        and fields.text(pod, "status", "phase") not in _TERMINAL_PHASES
        and _MIRROR not in fields.mapping(pod, "metadata", "annotations")
        and not owning_workload(pod).startswith("DaemonSet/")
    )


def _uid(pod: Object) -> str:
    return str(pod["metadata"].get("uid", ""))
