"""The user's own checks: commands from ``rehearsal.checks``, each of which runs in a pod of the rehearsal."""

from __future__ import annotations

from functools import partial

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, Object, read_to_end
from drkit.cluster.workloads.cluster_pods import ClusterPods, without_kind, workload_of
from drkit.common import stall_timer
from drkit.common.errors import PodProgramFailed, SourceFailed, Stalled
from drkit.common.values import Ref
from drkit.config.rehearsal_section import RehearsalCheck
from drkit.sources.objects.ready_pods import is_ready

_SECONDS = 120.0
_DEFAULT_CONTAINER = "kubectl.kubernetes.io/default-container"


def pods_for(check: RehearsalCheck, cluster: ClusterPods) -> list[Object]:
    """Return the pods of the workload that a check names."""
    return [pod for pod in cluster.existing() if without_kind(workload_of(pod)) == Ref.parse(check.workload)]


def run_check(check: RehearsalCheck, api: KubeClient, cluster: ClusterPods) -> str:
    """Return why a check fails, or an empty string. Its output is not shown, because it may have secrets or data."""
    pod = next(filter(is_ready, pods_for(check, cluster)), None)
    if pod is None:
        return f"{check.workload} has no ready pod"

    try:
        stall_timer.StallTimer(_SECONDS).run(partial(_execute, check, api, pod))
    except Stalled:
        return f"it did not end within {_SECONDS:.0f} s"
    except PodProgramFailed as error:
        return error.summary or "it failed"
    except SourceFailed as error:
        return error.message

    return ""


def _execute(check: RehearsalCheck, api: KubeClient, pod: Object) -> None:
    first_container, *_ = fields.items(pod, "spec", "containers")
    container = fields.text(pod, "metadata", "annotations", _DEFAULT_CONTAINER) or first_container["name"]

    with api.execute(*fields.namespaced_name(pod), container, check.command) as running:
        read_to_end(running)
