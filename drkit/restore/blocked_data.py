"""Continuing a restore without the data whose Cluster, claim or workload the API server refused."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from drkit.cluster.cnpg import PostgresCluster
from drkit.cluster.kube.api_errors import DENIALS
from drkit.common.errors import KubeRefused, RestoreFailed
from drkit.common.redaction import mask
from drkit.restore.context import RestoreContext, retry_command
from drkit.restore.fencing import powers_off_after_loading
from drkit.restore.plan import cluster_plan
from drkit.restore.request import RestoreRequest
from drkit.sources.postgres.restore import database_plan
from drkit.steps.executor import StepAction, StepCall
from drkit.steps.step_graph import DatabaseDetails

REFUSED_OBJECTS: Final = "refused_objects"
"""The key under which a step's result lists the ``--only`` selector and the reason of each refused object."""
CONTINUE_HINT: Final = "fix the cause and continue with --resume, or go on without it: --resume --accept-data-loss"
_MISSING_CLUSTER: Final = "missing_cluster"
_CLUSTER_DEFINITION: Final = "manifests/-/customresourcedefinitions.apiextensions.k8s.io/clusters.postgresql.cnpg.io"


def refusal_lookup(call: StepCall) -> Callable[[str], str]:
    """Return a function from a selector to the reason why an earlier step could not apply that object, if any."""
    reasons: dict[str, str] = dict(pair for result in call.results.values() for pair in result.get(REFUSED_OBJECTS, ()))
    # The journal masks secrets, even inside names.
    return lambda selector: (reasons.get(selector) or reasons.get(mask(selector), "")) if reasons else ""


def may_omit_data(request: RestoreRequest, call: StepCall, *, refused: bool) -> bool:
    """Return whether a rebuild continues without data that a step could not load.

    A refusal would meet every attempt. It stops only a strict restore, and one that is about to power off a cluster
    that still has the data.
    """
    # On the first run, --accept-data-loss is about the volumes that the plan names, not about this failure.
    is_accepted = request.accept_data_loss and call.is_retry
    return is_accepted or (refused and not request.strict and not powers_off_after_loading(request))


def create_or_omit_cluster(
    context: RestoreContext, call: StepCall, cluster: PostgresCluster, create: Callable[[], dict[str, Any]]
) -> dict[str, Any]:
    """Return the result of ``create``, or name the CloudNativePG Cluster and its databases as not restored.

    Raises:
        RestoreFailed: the Cluster was not created, and ``may_omit_data`` forbids going on.
    """
    request, refusal = context.plan.request, refusal_lookup(call)
    reason = refusal(_CLUSTER_DEFINITION) or refusal(f"manifests/-/namespaces/{cluster.namespace}")
    if reason and not call.is_retry and may_omit_data(request, call, refused=True):
        return _omit_cluster(context, call, cluster, f"its CRD or namespace was refused: {reason}")
    try:
        return create()
    except (KubeRefused, RestoreFailed) as error:
        if error.transient:
            raise
        refused = isinstance(error, KubeRefused) and error.status in DENIALS
        reason = error.reason if isinstance(error, KubeRefused) else error.message
        if not may_omit_data(request, call, refused=refused):
            raise RestoreFailed(reason, f"{error.hint}\n{CONTINUE_HINT}".strip()) from error
    return _omit_cluster(context, call, cluster, reason)


def _omit_cluster(context: RestoreContext, call: StepCall, cluster: PostgresCluster, reason: str) -> dict[str, Any]:
    plan = context.plan
    retry = "stop its clients and create it empty; to get its manifest: drkit restore --only manifests --into DIR"
    call.partial(f"Cluster {cluster}", reason=reason, retry=retry)
    for load in plan.details_of(f"{cluster_plan.POD_PREFIX}{database_plan.LOAD}", DatabaseDetails):
        if load.cluster == str(cluster):
            from_wal = context.sources[load.source].vault not in context.config.vaults
            retry = retry_command(plan, load.source, from_wal=from_wal)
            call.partial(load.source, reason=f"Cluster {cluster} was not restored", retry=retry)
    return {_MISSING_CLUSTER: str(cluster)}


def unless_cluster_omitted(action: StepAction) -> StepAction:
    """Return an action that does nothing for the databases and roles of a Cluster that was not restored."""

    def run(call: StepCall) -> Mapping[str, Any] | None:
        cluster = getattr(call.step.details, "cluster", "")
        if any(result.get(_MISSING_CLUSTER) == cluster for result in call.results.values()):
            return {"skipped": True}
        return action.run(call)

    return replace(action, run=run)
