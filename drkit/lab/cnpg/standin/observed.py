"""Pure functions that derive a cluster's status and the next actions from its observed state."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from .spec import INSTANCE_ROLE_LABEL, PRIMARY

if TYPE_CHECKING:
    from collections.abc import Mapping

    from .spec import ClusterSpec, Object

LEADER_ANNOTATION = "leader"
"""Names the lease holder on Patroni's ConfigMap ``<cluster>-leader``."""

HEALTHY = "Cluster in healthy state"
SETTING_UP = "Setting up primary"
FAILING_OVER = "Failing over"
JOINING = "Creating a new replica"
WAITING = "Waiting for the instances to become active"
UNRECOVERABLE = "Cluster is unrecoverable and needs manual intervention"
"""CloudNativePG's phase names (api/v1/cluster_types.go)."""


@dataclass(frozen=True)
class Observed:
    """A cluster's existing pods and volume claims, by instance name."""

    pods: Mapping[str, Object] = field(default_factory=dict)
    claims: Mapping[str, Object] = field(default_factory=dict)
    leader: str | None = None
    last_number: int = 0
    """The highest instance number ever used."""


@dataclass(frozen=True)
class Actions:
    """The changes of one reconcile pass, as instance numbers or names."""

    new_claims: tuple[int, ...] = ()
    new_pods: tuple[int, ...] = ()
    failed_pods: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    relabelled: tuple[str, ...] = ()
    replaced: tuple[str, ...] = ()


def is_leaving(thing: Object) -> bool:
    """Return whether an object is marked for deletion."""
    return "deletionTimestamp" in thing["metadata"]


def is_ready(pod: Object) -> bool:
    """Return whether a pod is Ready and not terminating."""
    conditions = pod.get("status", {}).get("conditions", [])
    return not is_leaving(pod) and any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


def primary(seen: Observed) -> str | None:
    """Return the holder of Patroni's lease, if its pod is also labeled as the primary."""
    pod = seen.pods.get(seen.leader or "")
    has_label = pod is not None and pod["metadata"].get("labels", {}).get(INSTANCE_ROLE_LABEL) == PRIMARY
    return seen.leader if has_label else None


def actions(spec: ClusterSpec, seen: Observed, operator_image: str) -> Actions:
    """Return the next changes that bring a cluster closer to its spec.

    - As in CloudNativePG, the volume claim identifies an instance. A missing pod is recreated and waits for the
      volume's node. Only a missing claim leads to a new instance with a new number.
    - The primary's pod is recreated only after a ready replica has taken over.
    - Replicas are added one at a time, and only if there is a primary to clone.
    - A cluster that has lost all its claims is left alone, because an empty instance would hide the data loss.
    """
    claims = {name: claim for name, claim in seen.claims.items() if not is_leaving(claim)}
    exited = tuple(
        name
        for name, pod in seen.pods.items()
        if pod.get("status", {}).get("phase") in {"Failed", "Succeeded"} and not is_leaving(pod)
    )
    without_pod = tuple(
        spec.number(name) for name in sorted(claims) if name not in seen.pods and not _is_being_succeeded(seen, name)
    )
    new: tuple[int, ...] = ()
    if (not seen.claims and not _is_lost(seen)) or (len(claims) < spec.instances and _may_join(seen, claims)):
        new = (seen.last_number + 1,)
    return Actions(
        new_claims=new,
        new_pods=(*without_pod, *new),
        failed_pods=exited,
        removed=_surplus(spec, seen, claims),
        relabelled=_mislabelled(seen),
        replaced=_outdated(spec, seen, operator_image),
    )


def _is_lost(seen: Observed) -> bool:
    return seen.last_number > 0 and not seen.claims


def _is_being_succeeded(seen: Observed, name: str) -> bool:
    """Return whether a replica is about to take over. A pod recreated now would reclaim the lease."""
    return name == seen.leader and any(is_ready(pod) for pod in seen.pods.values())


def _may_join(seen: Observed, claims: Mapping[str, Object]) -> bool:
    leader = primary(seen)
    return leader is not None and all(name in seen.pods and is_ready(seen.pods[name]) for name in claims)


def _surplus(spec: ClusterSpec, seen: Observed, claims: Mapping[str, Object]) -> tuple[str, ...]:
    if len(claims) <= spec.instances or primary(seen) is None:
        return ()
    newest = sorted((name for name in claims if name != seen.leader), key=spec.number)
    return tuple(newest[-1:])


def _outdated(spec: ClusterSpec, seen: Observed, operator_image: str) -> tuple[str, ...]:
    """Return the next pod to recreate after an image change: one at a time, the primary last."""
    leader = primary(seen)
    if leader is None or len(seen.pods) < spec.instances or not all(is_ready(pod) for pod in seen.pods.values()):
        return ()
    old = [name for name, pod in seen.pods.items() if _images(pod) != (operator_image, spec.image)]
    return tuple(sorted(old, key=lambda name: (name == leader, spec.number(name)))[:1])


def _images(pod: Object) -> tuple[str, ...]:
    containers = (*pod["spec"].get("initContainers", []), *pod["spec"]["containers"])
    return tuple(container["image"] for container in containers)


def _mislabelled(seen: Observed) -> tuple[str, ...]:
    """Return the pods with a stale primary label. A pod on a failed node cannot relabel itself."""
    leader = primary(seen)
    return tuple(
        name
        for name, pod in seen.pods.items()
        if leader not in {None, name} and pod["metadata"].get("labels", {}).get(INSTANCE_ROLE_LABEL) == PRIMARY
    )


def status(spec: ClusterSpec, seen: Observed, before: Object) -> Object:
    """Return the Cluster's status. During a failover it keeps the primary of the ``previous`` status."""
    leader = primary(seen)
    ready = sorted(name for name, pod in seen.pods.items() if is_ready(pod))
    current = leader or before.get("currentPrimary")
    healthy = leader in ready and len(ready) == spec.instances == len(seen.claims)
    fields: Object = {
        "instances": len(seen.claims),
        "readyInstances": len(ready),
        "instanceNames": sorted(seen.claims),
        "latestGeneratedNode": seen.last_number,
        "image": spec.image,
        "writeService": f"{spec.name}-rw",
        "readService": f"{spec.name}-r",
        "phase": _phase(spec, seen, leader, before, healthy=healthy),
        "phaseReason": "drkit's stand-in for CloudNativePG",
    }
    return {**fields, "currentPrimary": current, "targetPrimary": current} if current else fields


def _phase(spec: ClusterSpec, seen: Observed, leader: str | None, before: Object, *, healthy: bool) -> str:
    if _is_lost(seen):
        return UNRECOVERABLE
    if healthy:
        return HEALTHY
    if leader is None:
        return FAILING_OVER if before.get("currentPrimary") else SETTING_UP
    return JOINING if len(seen.claims) < spec.instances else WAITING
