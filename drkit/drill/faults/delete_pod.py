"""``delete-pod``: delete a pod. No revert is needed, because its controller replaces it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.cluster.kube import get_if_there
from drkit.drill.faults.port import Prepared
from drkit.errors import FaultFailed, PreflightFailed
from drkit.restore.etcd.scrub import PODS

if TYPE_CHECKING:
    from drkit.cluster.kube import Object
    from drkit.drill.faults.means import Means
    from drkit.drill.values import Injection


_SHORTEST = 1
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

    def __init__(self, injection: Injection, means: Means, number: int) -> None:  # noqa: ARG002 - FaultFactory signature
        namespace, _, name = injection.target.partition("/")
        self._api = means.api()
        self._target = injection.target
        try:
            self._path = PODS.object_path(namespace, name)
        except ValueError as error:
            raise PreflightFailed(f"invalid pod name: {injection.target!r}", "use namespace/pod") from error
        grace = injection.options.get("grace")
        self._grace = None if grace is None else max(_SHORTEST, int(grace))
        self._uid = ""

    def prepare(self) -> Prepared:
        pod = self._found()
        if pod is None:
            return Prepared(f"there is no pod {self._target}")
        self._uid = str(pod["metadata"].get("uid", ""))
        node = str(pod.get("spec", {}).get("nodeName") or "")
        hits = (node,) if node else ()
        if not pod["metadata"].get("ownerReferences"):
            return Prepared(f"{self._target} has no controller and would not be recreated", hits)
        return Prepared(hits=hits)

    def arm(self, seconds: float) -> str:  # noqa: ARG002 - nothing to revert
        if not self._uid and (refused := self.prepare().impossible):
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
        pod = self._found()
        if pod is None:
            return f"{self._target} was deleted"
        uid = str(pod["metadata"].get("uid", ""))
        return f"{self._target} was replaced ({uid})" if uid != self._uid else ""

    def undo(self) -> str:
        return "nothing to revert"

    def _found(self) -> Object | None:
        return get_if_there(self._api, self._path)
