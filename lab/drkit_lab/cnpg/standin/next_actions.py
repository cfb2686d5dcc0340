"""Pure functions that derive a cluster's status and the next actions from its observed state."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from .cluster_spec import (
    INSTANCE_ROLE_LABEL,
    OLD_ROLE_LABEL,
    PLACEMENT_ANNOTATION,
    PRIMARY,
    REPLICA,
    ClusterSpec,
    Object,
)

HEALTHY = "Cluster in healthy state"
SETTING_UP = "Setting up primary"
FAILING_OVER = "Failing over"
SWITCHING_OVER = "Switchover in progress"
JOINING = "Creating a new replica"
WAITING = "Waiting for the instances to become active"
UNRECOVERABLE = "Cluster is unrecoverable and needs manual intervention"
"""CloudNativePG's phase names (api/v1/cluster_types.go)."""


_PATRONI_QUERY_SECONDS = 2.0
"""Before Patroni takes a free lock, it waits this long for an answer from a primary on a lost node.

The lock is removed that much earlier, so that the whole wait lasts as long as the Lease.
"""
_STATUS_TIMEOUT_SECONDS = 2.0
"""Each pass of CloudNativePG waits this long for a pod on a lost node, until that pod is being deleted.

See ``GetStatusFromInstances`` in pkg/management/postgres/webserver/client/remote/instance.go.
"""
_PASSES_UNTIL_LABELED = 2
"""After a promotion, the first pass ends with a conflict in the status, and the second labels the new primary."""


@dataclass(frozen=True)
class ObservedInstances:
    """A cluster's existing pods and volume claims, by instance name."""

    pods: Mapping[str, Object] = field(default_factory=dict)
    claims: Mapping[str, Object] = field(default_factory=dict)
    leader: str | None = None
    """The instance that holds Patroni's lock. Its pod may be dead, missing or not yet promoted."""
    last_number: int = 0
    """The highest instance number ever used."""
    cordoned_nodes: frozenset[str] = frozenset()


@dataclass(frozen=True)
class ReconcileActions:
    """The changes of one reconcile pass, as instance numbers or names."""

    new_claims: tuple[int, ...] = ()
    new_pods: tuple[int, ...] = ()
    failed_pods: tuple[str, ...] = ()
    """Pods that have exited. They are deleted, and a later pass recreates them."""
    to_remove: tuple[str, ...] = ()
    """Surplus instances, which lose both their pod and their claim."""
    new_roles: Mapping[str, str] = field(default_factory=dict)
    """The role to label each pod with whose label is missing or wrong."""
    to_replace: tuple[str, ...] = ()
    """Pods with outdated images or placement. They are deleted, and a later pass recreates them."""
    switch_to: str | None = None
    """The replica that is to take over from a working primary."""


def is_terminating(resource: Object) -> bool:
    """Return whether an object is marked for deletion."""
    return "deletionTimestamp" in resource["metadata"]


def is_ready(pod: Object) -> bool:
    """Return whether a pod is Ready and not terminating."""
    if is_terminating(pod):
        return False

    conditions = pod.get("status", {}).get("conditions", [])
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


def _has_exited(pod: Object) -> bool:
    return pod.get("status", {}).get("phase") in {"Failed", "Succeeded"}


def _label(pod: Object, key: str) -> str | None:
    labels: dict[str, str] = pod["metadata"].get("labels", {})
    return labels.get(key)


def _is_on_lost_node(pod: Object) -> bool:
    """Return whether the node controller has marked a pod as not ready. A kubelet would mark its containers too."""
    conditions = {entry["type"]: entry["status"] for entry in pod.get("status", {}).get("conditions", [])}
    return conditions.get("Ready") == "False" and conditions.get("ContainersReady") == "True"


def _status_wait(state: ObservedInstances) -> float:
    """Return the seconds that a pass of CloudNativePG would wait for pods that cannot answer."""
    silent = [pod for pod in state.pods.values() if _is_on_lost_node(pod) and not is_terminating(pod)]
    return len(silent) * _STATUS_TIMEOUT_SECONDS


def find_primary(state: ObservedInstances) -> str | None:
    """Return the holder of Patroni's lock, if it also reports that it is the primary."""
    pod = state.pods.get(state.leader or "")
    if pod is None or _label(pod, OLD_ROLE_LABEL) != PRIMARY:
        return None

    return state.leader


def plan_actions(spec: ClusterSpec, state: ObservedInstances, operator_image: str) -> ReconcileActions:
    """Return the next changes that bring a cluster closer to its spec.

    - As in CloudNativePG, the volume claim identifies an instance. A missing pod is recreated and waits for the
      volume's node. Only a missing claim leads to a new instance with a new number.
    - The primary's pod is recreated only after a ready replica has taken over.
    - Replicas are added one at a time, and only if there is a primary to clone.
    - A cluster that has lost all its claims is left alone, because an empty instance would hide the data loss.
    """
    claims = {name: claim for name, claim in state.claims.items() if not is_terminating(claim)}
    exited = tuple(name for name, pod in state.pods.items() if _has_exited(pod) and not is_terminating(pod))

    new_pods = []
    for name in sorted(claims):
        if name not in state.pods and not _is_failover_pending(state, name):
            new_pods.append(spec.instance_number(name))

    new_claims = []
    is_new_cluster = not state.claims and not _has_lost_all_data(state)
    needs_replica = len(claims) < spec.instances
    if is_new_cluster or (needs_replica and _can_add_replica(state, claims)):
        number = state.last_number + 1
        new_claims.append(number)
        new_pods.append(number)

    outdated = _next_outdated_pod(spec, state, operator_image)
    switch_to = _switchover_candidate(spec, state, outdated)

    return ReconcileActions(
        new_claims=tuple(new_claims),
        new_pods=tuple(new_pods),
        failed_pods=exited,
        to_remove=_surplus_instances(spec, state, claims),
        new_roles=_new_roles(state),
        to_replace=() if switch_to else outdated,
        switch_to=switch_to,
    )


def _has_lost_all_data(state: ObservedInstances) -> bool:
    return state.last_number > 0 and not state.claims


def _is_failover_pending(state: ObservedInstances, name: str) -> bool:
    """Return whether a replica is about to take over from an instance. A pod recreated now would reclaim the lock."""
    return name == state.leader and any(is_ready(pod) for pod in state.pods.values())


def _can_add_replica(state: ObservedInstances, claims: Mapping[str, Object]) -> bool:
    if find_primary(state) is None:
        return False

    return all(name in state.pods and is_ready(state.pods[name]) for name in claims)


def _surplus_instances(spec: ClusterSpec, state: ObservedInstances, claims: Mapping[str, Object]) -> tuple[str, ...]:
    """Return the next instance to remove from a cluster that has too many: the newest replica."""
    if len(claims) <= spec.instances or find_primary(state) is None:
        return ()

    replicas = [name for name in claims if name != state.leader]
    if not replicas:
        return ()

    return (max(replicas, key=spec.instance_number),)


def _next_outdated_pod(spec: ClusterSpec, state: ObservedInstances, operator_image: str) -> tuple[str, ...]:
    """Return the next pod to recreate after a change of the spec: one at a time, the primary last."""
    primary = find_primary(state)
    if primary is None or len(state.pods) < spec.instances:
        return ()
    if not all(is_ready(pod) for pod in state.pods.values()):
        return ()

    outdated = [name for name, pod in state.pods.items() if not _is_up_to_date(pod, spec, operator_image)]
    if not outdated:
        return ()

    outdated_replicas = [name for name in outdated if name != primary]
    if outdated_replicas:
        return (min(outdated_replicas, key=spec.instance_number),)
    return (primary,)


def _is_up_to_date(pod: Object, spec: ClusterSpec, operator_image: str) -> bool:
    containers = (*pod["spec"].get("initContainers", []), *pod["spec"]["containers"])
    images = tuple(container["image"] for container in containers)
    placement: str | None = pod["metadata"].get("annotations", {}).get(PLACEMENT_ANNOTATION)

    return images == (operator_image, spec.image) and placement == spec.placement


def _switchover_candidate(spec: ClusterSpec, state: ObservedInstances, outdated: tuple[str, ...]) -> str | None:
    """Return the replica to switch to, if the primary's node is cordoned or its pod is to be updated that way."""
    primary = find_primary(state)
    ready = sorted(name for name, pod in state.pods.items() if is_ready(pod))
    if primary is None or len(ready) < spec.instances:
        return None

    cordoned = {name for name in ready if state.pods[name]["spec"].get("nodeName") in state.cordoned_nodes}
    needs_update = spec.updates_by_switchover and primary in outdated
    if primary not in cordoned and not needs_update:
        return None

    return next((name for name in ready if name != primary and name not in cordoned), None)


def forced_successor(spec: ClusterSpec, state: ObservedInstances, synchronous: Collection[str]) -> str | None:
    """Return the replica to promote after a failure, or None if Patroni promotes one by itself.

    CloudNativePG promotes any ready replica. With synchronous replication, Patroni promotes only one that the primary
    has recorded as ``synchronous``, which it does some seconds after the replica has become ready.
    """
    ready = sorted(name for name, pod in state.pods.items() if is_ready(pod))
    if not spec.synchronous or any(name in synchronous for name in ready):
        return None

    return next(iter(ready), None)


def _new_roles(state: ObservedInstances) -> dict[str, str]:
    """Return the changes of role labels. A pod on a lost node still reports its old role, so the lock decides."""
    primary = find_primary(state)
    if primary is None:
        return {}

    changes = {}
    for name, pod in state.pods.items():
        role = PRIMARY if name == primary else REPLICA
        has_started = _label(pod, OLD_ROLE_LABEL) is not None
        if has_started and _label(pod, INSTANCE_ROLE_LABEL) != role:
            changes[name] = role

    return changes


def build_status(spec: ClusterSpec, state: ObservedInstances, previous: Object) -> Object:
    """Return the Cluster's status. During a failover it keeps the primary of the ``previous`` status."""
    primary = find_primary(state)
    ready = sorted(name for name, pod in state.pods.items() if is_ready(pod))
    healthy = primary in ready and len(ready) == spec.instances == len(state.claims)

    status: Object = {
        "instances": len(state.claims),
        "readyInstances": len(ready),
        "instanceNames": sorted(state.claims),
        "latestGeneratedNode": state.last_number,
        "image": spec.image,
        "writeService": f"{spec.name}-rw",
        "readService": f"{spec.name}-r",
        "phase": _phase(spec, state, primary, previous, healthy=healthy),
        "phaseReason": "drkit's stand-in for CloudNativePG",
    }

    if current_primary := primary or previous.get("currentPrimary"):
        status["currentPrimary"] = current_primary
        status["targetPrimary"] = primary or "pending"

    return status


def _phase(spec: ClusterSpec, state: ObservedInstances, primary: str | None, previous: Object, *, healthy: bool) -> str:
    if _has_lost_all_data(state):
        return UNRECOVERABLE
    if healthy:
        return HEALTHY

    if primary is None:
        return FAILING_OVER if previous.get("currentPrimary") else SETTING_UP
    return JOINING if len(state.claims) < spec.instances else WAITING


class _Wait(NamedTuple):
    renewed: str
    """The lock's ``renewTime`` when the wait started."""
    started_at: float


class LeaseWaits:
    """Times the Lease of each failed primary as CloudNativePG 1.30 does (instance/run/lease/runnable.go).

    The wait starts when the primary's pod is no longer ready, however long it has been dead. A renewal restarts it.
    """

    def __init__(self) -> None:
        self._waits: dict[str, _Wait] = {}
        """The running waits, by the Cluster's uid."""

    def remaining(self, spec: ClusterSpec, state: ObservedInstances, renewed: str, now: float) -> float | None:
        """Return the seconds until Patroni's lock is to be removed, or None if no failover is due.

        A failover is due if the lock's holder is not ready and another instance is. The result can be negative.

        Args:
            renewed: the lock's ``renewTime``. Only a change of this text matters.
            now: monotonic seconds.
        """
        ready = [name for name, pod in state.pods.items() if is_ready(pod)]
        if not state.leader or not ready or state.leader in ready:
            self._waits.pop(spec.uid, None)
            return None

        wait = self._waits.get(spec.uid)
        if wait is None or wait.renewed != renewed:
            wait = _Wait(renewed, started_at=now + _status_wait(state))
            self._waits[spec.uid] = wait

        remove_at = wait.started_at + spec.lease_seconds
        if state.leader in state.pods:
            remove_at -= _PATRONI_QUERY_SECONDS

        return remove_at - now


class LabelWaits:
    """Delays the label that puts a new primary behind the Service, for as long as CloudNativePG's passes would take."""

    def __init__(self) -> None:
        self._due: dict[str, float] = {}
        """When to change the labels, in monotonic seconds, by the Cluster's uid."""

    def is_over(self, spec: ClusterSpec, state: ObservedInstances, now: float) -> bool:
        """Return whether pods that need a new role can be labeled now. The first call starts the wait."""
        due = self._due.setdefault(spec.uid, now + _PASSES_UNTIL_LABELED * _status_wait(state))
        if now < due:
            return False

        del self._due[spec.uid]
        return True
