"""The refusal to stop a pod that holds a deleted claim.

Kubernetes removes such a claim when its last pod has ended. The next pod then cannot start, and with the reclaim policy
``Delete``, the data is lost (kubernetes.io/docs/concepts/storage/persistent-volumes/#storage-object-in-use-protection).
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import list_if_served
from drkit.cluster.workloads.claims import CLAIMS, claim_key
from drkit.cluster.workloads.cluster_pods import ClusterPods, is_on_node
from drkit.common.errors import PreflightFailed
from drkit.common.values import Ref
from drkit.steps.base import RestoreContext
from drkit.target.gate.data_users import claims_of
from drkit.target.live_objects import MANIFESTS_SOURCE, LiveObjects


def require_no_held_claims(context: RestoreContext, namespaces: Collection[str]) -> None:
    """Raise ``PreflightFailed`` if a pod in these namespaces holds a deleted claim that the plan does not keep."""
    held = find_held_claims(context.shared(LiveObjects), namespaces)

    for claim, volume in held.items():
        is_kept = context.survey.data_of(f"volumes/{claim}").old_volume == volume
        if not is_kept:
            raise PreflightFailed(
                f"the claim {claim} is being deleted, and would be gone if its pod were stopped",
                f"to keep the claim and its data, first run: {command_to_keep(held)}\n"
                "if you do not need its data, first stop that pod yourself",
            )


def command_to_keep(claims: Iterable[Ref]) -> str:
    """Return the undo that creates deleted claims again, with the volumes that they have now."""
    selectors = [f"{MANIFESTS_SOURCE}/{claim.namespace}/PersistentVolumeClaim/{claim.name}" for claim in claims]
    return shlex.join(["drkit", "undo", *selectors])


def find_held_claims(live: LiveObjects, namespaces: Collection[str]) -> dict[Ref, str]:
    """Return the name of each such claim's volume. The pods of a deleted namespace stop in any case."""
    claims = [claim for claim in list_if_served(live.api, CLAIMS) if fields.namespace(claim) in namespaces]
    deleted = {claim_key(claim): claim for claim in claims if restorable.is_being_deleted(claim)}

    pods = ClusterPods(live.api).existing() if deleted else []
    mounted = {claim for pod in pods if is_on_node(pod) for claim in claims_of(pod)}

    return {
        ref: fields.text(claim, "spec", "volumeName")
        for ref, claim in deleted.items()
        if ref in mounted and live.has_namespace(ref.namespace)
    }
