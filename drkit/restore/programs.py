"""Which programs pods run, as far as it matters who wakes when: told by their images. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from drkit.cluster.kube import Object

OUTSIDE: Final = ("external-dns", "cluster-autoscaler")
"""These would point DNS at the cluster before it is ready, or delete servers that are not its nodes."""
FROM_GIT: Final = ("argocd", "argo-cd", "kustomize-controller", "helm-controller", "flux2")
"""These would resume suspended workloads within seconds."""
UPGRADES: Final = ("system-upgrade-controller", "k3s-upgrade")
"""The controller and its Jobs, which would drain and upgrade new nodes while data loads."""
WAKE_LAST: Final = (*OUTSIDE, *FROM_GIT, *UPGRADES)


def containers(obj: Object) -> list[Object]:
    """Return the containers and init containers of a pod or of a workload's pod template."""
    spec = obj.get("spec") or {}
    pod = spec if obj["kind"] == "Pod" else (spec.get("template") or {}).get("spec") or {}
    return [*(pod.get("containers") or ()), *(pod.get("initContainers") or ())]


def is_one_of(named: Any, known: tuple[str, ...]) -> bool:
    """Return whether an image or chart name, without its repository, starts with one of the prefixes."""
    return str(named).rpartition("/")[2].startswith(known)


def wakes_last(obj: Object) -> bool:
    """Return whether a workload must stay suspended until the restore ends, and never run in a rehearsal."""
    return any(is_one_of(container.get("image"), WAKE_LAST) for container in containers(obj))
