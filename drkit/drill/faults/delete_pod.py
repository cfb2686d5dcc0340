"""``delete-pod``: delete a pod. No revert is needed, because its controller replaces it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.cluster.kube.api import get_if_exists
from drkit.common.errors import FaultFailed, PreflightFailed
from drkit.drill.faults.fault import FaultAssessment
from drkit.restore.nodes.stale_objects import PODS

if TYPE_CHECKING:
    from drkit.cluster.kube.api import Object
    from drkit.drill.faults.fault import FaultContext
    from drkit.drill.resolved_scenario import Injection


_MIN_GRACE_SECONDS = 1
"""With 0, the API removes the pod before its processes exit.

A replacement could then start on the same disk, or CloudNativePG could promote a replica while the old primary still
writes. Its documentation ("Failure modes") forbids that in tests. The kubelet grants two seconds in either case.
"""


class DeletePod:
    """Deletes the pod given as ``namespace/pod``.

    Options: ``grace``, the grace period in seconds (at least 1). None uses the pod's own.

    Raises:
        PreflightFailed: the context has no API access, or the target is malformed.
    """

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:  # noqa: ARG002 - FaultFactory signature
        namespace, _, name = injection.target.partition("/")
        self._api = context.api()
        self._target = injection.target
        try:
            self._path = PODS.object_path(namespace, name)
        except ValueError as error:
            raise PreflightFailed(f"invalid pod name: {injection.target!r}", "use namespace/pod") from error
        grace = injection.options.get("grace")
        self._grace = None if grace is None else max(_MIN_GRACE_SECONDS, int(grace))
        self._uid = ""

    def prepare(self) -> FaultAssessment:
        pod = self._read_pod()
        if pod is None:
            return FaultAssessment(f"there is no pod {self._target}")
        self._uid = str(pod["metadata"].get("uid", ""))
        node = str(pod.get("spec", {}).get("nodeName") or "")
        hits = (node,) if node else ()
        if not pod["metadata"].get("ownerReferences"):
            return FaultAssessment(f"{self._target} has no controller and would not be recreated", hits)
        return FaultAssessment(affected_nodes=hits)

    def arm(self, seconds: float) -> str:  # noqa: ARG002 - nothing to revert
        if not self._uid and (refused := self.prepare().obstacle):
            raise PreflightFailed(refused)
        return "nothing to revert: the pod's controller replaces it"

    def inject(self) -> str:
        if not self._uid:
            raise FaultFailed(f"{self._target} is not armed", "arm the fault first")
        existed = self._api.delete(self._path, uid=self._uid, grace=self._grace)
        return f"requested deletion of {self._target}" if existed else f"{self._target} was already deleted"

    def confirm(self) -> str:
        """Confirm that the pod was deleted or replaced."""
        if not self._uid:
            return ""
        pod = self._read_pod()
        if pod is None:
            return f"{self._target} was deleted"
        uid = str(pod["metadata"].get("uid", ""))
        return f"{self._target} was replaced ({uid})" if uid != self._uid else ""

    def revert(self) -> str:
        return "nothing to revert"

    def _read_pod(self) -> Object | None:
        return get_if_exists(self._api, self._path)
