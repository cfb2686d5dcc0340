"""Which workloads mount a volume that is to be filled, and so must not wake before. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.restore.database_users import pod_spec
from drkit.restore.holds import identity

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from drkit.cluster.kube import Object
    from drkit.cluster.volumes import Claim
    from drkit.restore.holds import Identity


def users(workloads: Iterable[Object], claims: Collection[Claim]) -> set[Identity]:
    """Return the workloads that mount one of the claims."""
    return {identity(workload) for workload in workloads if _mounts(workload, claims)}


def _mounts(workload: Object, claims: Collection[Claim]) -> bool:
    namespace = workload["metadata"].get("namespace", "")
    names = {name for claim_namespace, name in claims if claim_namespace == namespace}
    volumes = pod_spec(workload).get("volumes") or []
    if any((volume.get("persistentVolumeClaim") or {}).get("claimName") in names for volume in volumes):
        return True
    return workload.get("kind") == "StatefulSet" and any(_is_of(workload, name) for name in names)


def _is_of(stateful_set: Object, claim: str) -> bool:
    """Return whether the claim's name has the StatefulSet's form ``TEMPLATE-NAME-ORDINAL``."""
    templates = (stateful_set.get("spec") or {}).get("volumeClaimTemplates") or []
    prefixes = [f"{template['metadata']['name']}-{stateful_set['metadata']['name']}-" for template in templates]
    return any(claim.startswith(prefix) and claim.removeprefix(prefix).isdecimal() for prefix in prefixes)
