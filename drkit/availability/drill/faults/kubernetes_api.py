"""Faults that are injected through the Kubernetes API.

- ``cordon``: mark a node unschedulable. An annotation identifies the drill's cordon, so the revert leaves other cordons
  in place. The revert timer runs on a k3s server, where the API is local.
- ``drain``: also evict the node's pods as far as disruption budgets allow, like ``kubectl drain --ignore-daemonsets
  --delete-emptydir-data``. Pods without a controller are refused. drkit's own pod stays, to revert the fault.
- ``delete-pod``: delete a pod. No revert is needed, because its controller replaces it.

Each class implements ``drkit.availability.drill.faults.base.Fault``. A drill calls ``prepare`` to look for an obstacle,
``arm`` to start the timer that reverts the fault even if drkit dies, ``inject``, ``confirm`` until it returns a text
that is not empty, and finally ``revert``.
"""

from __future__ import annotations

import json
import logging
from dataclasses import replace
from http import HTTPStatus
from typing import Final
from urllib.parse import urlencode

from drkit.availability.drill.faults import revert_timer
from drkit.availability.drill.faults.base import FaultAssessment, FaultContext
from drkit.availability.drill.faults.revert_timer import RevertTimer
from drkit.availability.drill.resolved_scenario import Injection
from drkit.availability.drill.scenario_model import DeletePodOptions
from drkit.cluster.kube.api import Object
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.pods import PodView
from drkit.common import process
from drkit.common.errors import FaultFailed, KubeRefused, PreflightFailed
from drkit.common.text_format import join_truncated
from drkit.common.values import Ref
from drkit.common.waiting import poll

_log = logging.getLogger(__name__)

ANNOTATION: Final = "drkit.dev/drill"
"""Holds the name of the injection that cordoned the node."""

_UNCORDON_TEMPLATE = """
kubectl() {{ k3s kubectl --request-timeout=10s "$@"; }}
annotation='jsonpath={{.metadata.annotations.drkit\\.dev/drill}}'
owner=$(kubectl get node {node} --ignore-not-found --output="$annotation") || return 1
if [ "$owner" = {name} ]; then
    kubectl patch node {node} --type=merge --patch='{patch}' >/dev/null || return 1
fi
"""
UNCORDON_PATCH: Final[Object] = {"metadata": {"annotations": {ANNOTATION: None}}, "spec": {"unschedulable": None}}

_DRAIN_SECONDS = 120.0
"""How long to retry evictions that a disruption budget blocks."""
_RETRY_SECONDS = 1.0
_MAX_LISTED_PODS = 3

_MIN_GRACE_SECONDS = 1
"""With 0, the API removes the pod before its processes exit.

A replacement could then start on the same disk, or CloudNativePG could promote a replica while the old primary still
writes. Its documentation ("Failure modes") forbids that in tests. The kubelet grants two seconds in either case.
"""


class Cordon:
    """Cordons a node through the API.

    Raises:
        PreflightFailed: the context has no API access, or no k3s server for the revert timer.
    """

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        self.api = context.api()
        self.target = injection.target
        self._name = context.name(number)
        self._path = NodeView.resource.object_path("", injection.target)

        timer_node = _choose_timer_node(context, injection.target)
        self.timer = RevertTimer(context.node(timer_node), self._name)

    def prepare(self) -> FaultAssessment:
        if problem := revert_timer.unmet_requirements(self.timer.node, ["k3s"]):
            obstacle = f"{self.timer.node.name} cannot run the revert timer: {problem}"
        elif self.read_node() is None:
            obstacle = f"there is no node {self.target}"
        else:
            obstacle = ""

        return FaultAssessment(obstacle, affected_nodes=(self.target,))

    def arm(self, seconds: float) -> str:
        body = _UNCORDON_TEMPLATE.format(node=self.target, name=self._name, patch=json.dumps(UNCORDON_PATCH))
        return self.timer.arm(body, "the node is schedulable again", seconds)

    def inject(self) -> str:
        # Even an empty script marks the fault as started, and fails unless the revert is armed.
        self.timer.run_while_armed("")

        if self._cordon():
            return f"{self.target} is cordoned"

        _log.info("%s will stay cordoned after the drill: it was cordoned before", self.target)
        return f"{self.target} is already cordoned"

    def confirm(self) -> str:
        node = self.read_node()
        return f"{self.target} is unschedulable" if node and node.cordoned else ""

    def revert(self) -> str | None:
        node = self.read_node()
        if node is not None and node.annotations.get(ANNOTATION) == self._name:
            # Patch directly, because the k3s server with the revert timer may be down.
            self.api.patch(self._path, UNCORDON_PATCH)

        # This runs the revert script and cancels its timer. It returns None if the script is missing or has run before.
        return self.timer.fire()

    def read_node(self) -> NodeView | None:
        return NodeView.read(self.api, Ref("", self.target))

    def _cordon(self) -> bool:
        """Cordon and annotate the node atomically. Return False if it has an unrelated cordon."""
        while True:
            node = self.read_node()
            if node is None:
                raise FaultFailed(f"there is no node {self.target}")
            if node.cordoned:
                return node.annotations.get(ANNOTATION) == self._name

            # With the resourceVersion, the patch conflicts if the node has changed since it was read.
            patch = {
                "metadata": {"annotations": {ANNOTATION: self._name}, "resourceVersion": node.resource_version},
                "spec": {"unschedulable": True},
            }
            try:
                self.api.patch(self._path, patch)
            except KubeRefused as error:
                if error.status != HTTPStatus.CONFLICT:
                    raise
            else:
                return True


def _choose_timer_node(context: FaultContext, target: str) -> str:
    """Return the k3s server that runs the revert timer. It is the target only if there is no other."""
    if not context.k3s_servers:
        raise PreflightFailed(
            "no control plane node available to run the revert timer", "see cluster.servers in drkit.yaml"
        )

    return next((server for server in context.k3s_servers if server != target), target)


class Drain(Cordon):
    """Cordons a node and evicts its pods."""

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        self._evicted_uids: set[str] = set()
        self._own_pod = context.pod

    def prepare(self) -> FaultAssessment:
        assessment = super().prepare()
        if assessment.obstacle:
            return assessment

        pods = self._evictable_pods()
        unmanaged = [str(pod.ref) for pod in pods if not pod.owners]
        if not unmanaged:
            return assessment

        names = join_truncated(unmanaged, _MAX_LISTED_PODS)
        return replace(assessment, obstacle=f"{names} has no controller and would not be recreated")

    def inject(self) -> str:
        """Cordon the node, then evict pods until none is left or the time is up."""
        cordon_message = super().inject()

        # Once the timer has reverted the cordon, no further pod may be evicted.
        protected_pods = poll(
            self._evict,
            until=lambda blocked: not blocked or not self.timer.is_armed(),
            seconds=_DRAIN_SECONDS,
            interval=_RETRY_SECONDS,
        )

        message = f"{cordon_message}; {len(self._evicted_uids)} pods evicted"
        if protected_pods:
            message += f"; disruption budgets protect {', '.join(protected_pods)}"
        return message

    def confirm(self) -> str:
        """Confirm that the node is cordoned and evicted pods are deleted or terminating."""
        cordoned = super().confirm()
        if not cordoned or not self._evicted_uids:
            return ""

        running = {pod.uid for pod in self._evictable_pods() if not pod.terminating}
        removed = len(self._evicted_uids - running)
        return f"{cordoned}, and {removed} pods have left it" if removed else ""

    def read_pods(self) -> list[PodView]:
        """Return all pods on the node."""
        query = urlencode({"fieldSelector": f"spec.nodeName={self.target}"})
        listing = self.api.get(f"{PodView.resource.path}?{query}")

        pods = map(PodView.of, listing.get("items") or ())
        return [pod for pod in pods if pod.node == self.target]

    def _evictable_pods(self) -> list[PodView]:
        return [pod for pod in self.read_pods() if pod.is_evictable and pod.name != self._own_pod]

    def _evict(self) -> list[str]:
        """Request all evictions and return the pods that a disruption budget protects."""
        process.check_interrupt()

        blocked = []
        for pod in self._evictable_pods():
            if pod.terminating:
                continue

            try:
                self.api.evict(PodView.resource.object_path(*pod.ref), uid=pod.uid)
            except KubeRefused as error:
                if error.status != HTTPStatus.TOO_MANY_REQUESTS:  # the API's answer if a budget forbids it
                    raise
                blocked.append(str(pod.ref))
            else:
                self._evicted_uids.add(pod.uid)

        return blocked


class DeletePod:
    """Deletes the pod given as ``namespace/pod``.

    Options: ``grace``, the grace period in seconds (at least 1). None uses the pod's own.

    Raises:
        PreflightFailed: the context has no API access, or the target is malformed.
    """

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:  # noqa: ARG002 - the signature of all faults
        self._api = context.api()
        self._target = Ref.parse(injection.target)
        try:
            self._path = PodView.resource.object_path(*self._target)
        except ValueError as error:
            raise PreflightFailed(f"invalid pod name: {injection.target!r}", "use namespace/pod") from error

        grace = DeletePodOptions.model_validate(injection.options).grace
        self._grace = None if grace is None else max(_MIN_GRACE_SECONDS, grace)

        self._uid = ""
        """Set by ``prepare``. It tells the pod apart from a replacement with the same name."""

    def prepare(self) -> FaultAssessment:
        pod = PodView.read(self._api, self._target)
        if pod is None:
            return FaultAssessment(f"there is no pod {self._target}")
        self._uid = pod.uid

        affected_nodes = (pod.node,) if pod.node else ()
        if not pod.owners:
            return FaultAssessment(f"{self._target} has no controller and would not be recreated", affected_nodes)
        return FaultAssessment(affected_nodes=affected_nodes)

    def arm(self, seconds: float) -> str:  # noqa: ARG002 - nothing to revert
        if not self._uid:
            assessment = self.prepare()
            if assessment.obstacle:
                raise PreflightFailed(assessment.obstacle)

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

        pod = PodView.read(self._api, self._target)
        if pod is None:
            return f"{self._target} was deleted"
        return f"{self._target} was replaced ({pod.uid})" if pod.uid != self._uid else ""

    def revert(self) -> str:
        return "nothing to revert"
