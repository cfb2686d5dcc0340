"""Running pods, and the budgets that limit their eviction.

Each view reads fields of a Kubernetes object: from the path in ``at``, or else from the key with the field's name in
camel case. A missing or malformed field has its default. An ``IsSet`` field says only whether there is a value.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timedelta

from drkit.cluster.views.base import IsSet, Items, LabelSelector, ObjectView, View, api_resource, at
from drkit.common.values import Timestamp


class OwnerReference(View):
    """An object that a pod belongs to."""

    kind: str = ""
    name: str = ""
    controller: bool = False


class ContainerStatus(View):
    """A container of a pod. Its ``id`` changes with every restart."""

    name: str = ""
    id: str = at("containerID", default="")
    ready: bool = False
    running: View | None = at("state.running", default=None)
    """None unless the container is running."""
    waiting_for: str = at("state.waiting.reason", default="")
    """Why the container does not run yet, such as ``ImagePullBackOff``."""


class PodView(ObjectView):
    """A pod. ``node`` is empty until it is scheduled."""

    resource = api_resource("v1", "pods", "Pod")

    uid: str = at("metadata.uid", default="")
    owners: Items[OwnerReference] = at("metadata.ownerReferences", default=())
    terminating: IsSet = at("metadata.deletionTimestamp", default=False)
    deletion_deadline: Timestamp | None = at("metadata.deletionTimestamp", default=None)
    """When the grace period of a terminating pod ends."""
    grace_seconds: int = at("metadata.deletionGracePeriodSeconds", default=0)
    node: str = at("spec.nodeName", default="")
    host_network: bool = at("spec.hostNetwork", default=False)
    phase: str = at("status.phase", default="")
    containers: Items[ContainerStatus] = at("status.containerStatuses", default=())

    @property
    def has_ended(self) -> bool:
        return self.phase in {"Succeeded", "Failed"}

    @property
    def state(self) -> str:
        """Why a container is waiting, or else the phase of the pod."""
        return next((container.waiting_for for container in self.containers if container.waiting_for), self.phase)

    @property
    def deletion_requested(self) -> datetime | None:
        """When the grace period began; None if the pod is not terminating."""
        if self.deletion_deadline is None:
            return None

        try:
            return self.deletion_deadline - timedelta(seconds=self.grace_seconds)
        except OverflowError:
            return self.deletion_deadline

    @property
    def workload(self) -> str:
        """The workload that controls the pod, such as ``Deployment/docfast``; empty for a bare pod."""
        controller = next((owner for owner in self.owners if owner.controller and owner.kind), None)
        if controller is None:
            return ""

        # A Deployment names its ReplicaSets NAME-HASH, and labels their pods with the hash.
        template_hash = self.labels.get("pod-template-hash")
        if controller.kind == "ReplicaSet" and template_hash and controller.name.endswith(f"-{template_hash}"):
            deployment = controller.name.removesuffix(f"-{template_hash}")
            return f"Deployment/{deployment}"

        return f"{controller.kind}/{controller.name}"

    @property
    def is_evictable(self) -> bool:
        """Whether draining its node evicts the pod."""
        is_static = "kubernetes.io/config.mirror" in self.annotations
        return not (self.has_ended or is_static or self.workload.startswith("DaemonSet/"))


class BudgetView(ObjectView):
    """A PodDisruptionBudget. Its limits are a number of pods or a percentage."""

    resource = api_resource("policy/v1", "poddisruptionbudgets", "PodDisruptionBudget")

    selector: LabelSelector | None = at("spec.selector", default=None)
    min_available: int | str | None = at("spec.minAvailable", default=None)
    max_unavailable: int | str | None = at("spec.maxUnavailable", default=None)
    disruptions_allowed: int = at("status.disruptionsAllowed", default=0)

    def covers(self, namespace: str, labels: Mapping[str, str]) -> bool:
        """Return whether the budget applies to such pods. An empty selector matches all, and a missing one none."""
        return namespace == self.namespace and self.selector is not None and self.selector.matches(labels)
