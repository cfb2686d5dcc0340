"""Pure functions that derive a cluster's status and the next actions from its observed state."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from .cluster_spec import INSTANCE_ROLE_LABEL, PRIMARY, ClusterSpec, Object

HEALTHY = "Cluster in healthy state"
SETTING_UP = "Setting up primary"
FAILING_OVER = "Failing over"
JOINING = "Creating a new replica"
WAITING = "Waiting for the instances to become active"
UNRECOVERABLE = "Cluster is unrecoverable and needs manual intervention"
"""CloudNativePG's phase names (api/v1/cluster_types.go)."""


_PATRONI_QUERY_SECONDS = 2.0
"""Patroni waits this long for a primary on a lost node before it takes a free lock. That is part of the wait."""


@dataclass(frozen=True)
class ObservedInstances:
    """A cluster's existing pods and volume claims, by instance name."""

    pods: Mapping[str, Object] = field(default_factory=dict)
    claims: Mapping[str, Object] = field(default_factory=dict)
    leader: str | None = None
    last_number: int = 0
    """The highest instance number ever used."""


@dataclass(frozen=True)
class ReconcileActions:
    """The changes of one reconcile pass, as instance numbers or names."""

    new_claims: tuple[int, ...] = ()
    new_pods: tuple[int, ...] = ()
    failed_pods: tuple[str, ...] = ()
    to_remove: tuple[str, ...] = ()
    to_relabel: tuple[str, ...] = ()
    to_replace: tuple[str, ...] = ()


def is_terminating(resource: Object) -> bool:
    """Return whether an object is marked for deletion."""
    return "deletionTimestamp" in resource["metadata"]


def is_ready(pod: Object) -> bool:
    """Return whether a pod is Ready and not terminating."""
    conditions = pod.get("status", {}).get("conditions", [])
    return not is_terminating(pod) and any(
        condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions
    )


def find_primary(state: ObservedInstances) -> str | None:
    """Return the holder of Patroni's lease, if its pod is also labeled as the primary."""
    pod = state.pods.get(state.leader or "")
    has_label = pod is not None and pod["metadata"].get("labels", {}).get(INSTANCE_ROLE_LABEL) == PRIMARY
    return state.leader if has_label else None


def plan_actions(spec: ClusterSpec, state: ObservedInstances, operator_image: str) -> ReconcileActions:
    """Return the next changes that bring a cluster closer to its spec.

    - As in CloudNativePG, the volume claim identifies an instance. A missing pod is recreated and waits for the
      volume's node. Only a missing claim leads to a new instance with a new number.
    - The primary's pod is recreated only after a ready replica has taken over.
    - Replicas are added one at a time, and only if there is a primary to clone.
    - A cluster that has lost all its claims is left alone, because an empty instance would hide the data loss.
    """
    claims = {name: claim for name, claim in state.claims.items() if not is_terminating(claim)}
    exited = tuple(
        name
        for name, pod in state.pods.items()
        if pod.get("status", {}).get("phase") in {"Failed", "Succeeded"} and not is_terminating(pod)
    )
    without_pod = tuple(
        spec.instance_number(name)
        for name in sorted(claims)
        if name not in state.pods and not _is_failover_pending(state, name)
    )
    new: tuple[int, ...] = ()
    if (not state.claims and not _has_lost_all_data(state)) or (
        len(claims) < spec.instances and _can_add_replica(state, claims)
    ):
        new = (state.last_number + 1,)
    return ReconcileActions(
        new_claims=new,
        new_pods=(*without_pod, *new),
        failed_pods=exited,
        to_remove=_surplus_instances(spec, state, claims),
        to_relabel=_mislabeled_pods(state),
        to_replace=_next_outdated_pod(spec, state, operator_image),
    )


def _has_lost_all_data(state: ObservedInstances) -> bool:
    return state.last_number > 0 and not state.claims


def _is_failover_pending(state: ObservedInstances, name: str) -> bool:
    """Return whether a replica is about to take over. A pod recreated now would reclaim the lease."""
    return name == state.leader and any(is_ready(pod) for pod in state.pods.values())


def _can_add_replica(state: ObservedInstances, claims: Mapping[str, Object]) -> bool:
    leader = find_primary(state)
    return leader is not None and all(name in state.pods and is_ready(state.pods[name]) for name in claims)


def _surplus_instances(spec: ClusterSpec, state: ObservedInstances, claims: Mapping[str, Object]) -> tuple[str, ...]:
    if len(claims) <= spec.instances or find_primary(state) is None:
        return ()
    newest = sorted((name for name in claims if name != state.leader), key=spec.instance_number)
    return tuple(newest[-1:])


def _next_outdated_pod(spec: ClusterSpec, state: ObservedInstances, operator_image: str) -> tuple[str, ...]:
    """Return the next pod to recreate after an image change: one at a time, the primary last."""
    leader = find_primary(state)
    if leader is None or len(state.pods) < spec.instances or not all(is_ready(pod) for pod in state.pods.values()):
        return ()
    old = [name for name, pod in state.pods.items() if _images(pod) != (operator_image, spec.image)]
    return tuple(sorted(old, key=lambda name: (name == leader, spec.instance_number(name)))[:1])


def _images(pod: Object) -> tuple[str, ...]:
    containers = (*pod["spec"].get("initContainers", []), *pod["spec"]["containers"])
    return tuple(container["image"] for container in containers)


def _mislabeled_pods(state: ObservedInstances) -> tuple[str, ...]:
    """Return the pods with a stale primary label. A pod on a failed node cannot relabel itself."""
    leader = find_primary(state)
    return tuple(
        name
        for name, pod in state.pods.items()
        if leader not in {None, name} and pod["metadata"].get("labels", {}).get(INSTANCE_ROLE_LABEL) == PRIMARY
    )


def build_status(spec: ClusterSpec, state: ObservedInstances, previous: Object) -> Object:
    """Return the Cluster's status. During a failover it keeps the primary of the ``previous`` status."""
    leader = find_primary(state)
    ready = sorted(name for name, pod in state.pods.items() if is_ready(pod))
    current = leader or previous.get("currentPrimary")
    healthy = leader in ready and len(ready) == spec.instances == len(state.claims)
    fields: Object = {
        "instances": len(state.claims),
        "readyInstances": len(ready),
        "instanceNames": sorted(state.claims),
        "latestGeneratedNode": state.last_number,
        "image": spec.image,
        "writeService": f"{spec.name}-rw",
        "readService": f"{spec.name}-r",
        "phase": _phase(spec, state, leader, previous, healthy=healthy),
        "phaseReason": "drkit's stand-in for CloudNativePG",
    }
    return {**fields, "currentPrimary": current, "targetPrimary": leader or "pending"} if current else fields


def _phase(spec: ClusterSpec, state: ObservedInstances, leader: str | None, previous: Object, *, healthy: bool) -> str:
    if _has_lost_all_data(state):
        return UNRECOVERABLE
    if healthy:
        return HEALTHY
    if leader is None:
        return FAILING_OVER if previous.get("currentPrimary") else SETTING_UP
    return JOINING if len(state.claims) < spec.instances else WAITING


class LeaseWaits:
    """Times the Lease of each failed primary as CloudNativePG 1.30 does (instance/run/lease/runnable.go).

    The wait starts when the primary's pod is no longer ready, however long it has been dead. A renewal restarts it.
    """

    def __init__(self) -> None:
        self._observed: dict[str, tuple[str, float]] = {}

    def remaining(self, spec: ClusterSpec, state: ObservedInstances, renewed: str, now: float) -> float | None:
        """Return the seconds until the lock is to be removed, or None if no failover is due."""
        ready = [name for name, pod in state.pods.items() if is_ready(pod)]
        if not state.leader or not ready or state.leader in ready:
            self._observed.pop(spec.uid, None)
            return None
        if spec.uid not in self._observed or self._observed[spec.uid][0] != renewed:
            self._observed[spec.uid] = renewed, now
        lead = _PATRONI_QUERY_SECONDS if state.leader in state.pods else 0.0
        return self._observed[spec.uid][1] + spec.lease_seconds - lead - now
