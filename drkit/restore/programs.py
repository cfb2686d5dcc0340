"""Which programs pods run, as far as it matters who wakes when: told by their images. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from drkit.cluster.kube import Object

OUTSIDE: Final = ("external-dns", "cluster-autoscaler")
"""Programs that change DNS records, and servers at a provider: the second one deletes those that are not its nodes."""
FROM_GIT: Final = ("argocd", "argo-cd", "kustomize-controller", "helm-controller", "flux2")
"""Programs, by image and chart, that put back what git says: they would wake what a restore holds, within seconds."""
UPGRADES: Final = ("system-upgrade-controller", "k3s-upgrade")
"""The controller and its Jobs, which would drain and upgrade new nodes while data loads."""
WAKE_LAST: Final = (*OUTSIDE, *FROM_GIT, *UPGRADES)


def containers(obj: Object) -> list[Object]:
    """Those of a pod, or of the pods that an object makes."""
    spec = obj.get("spec") or {}
    pod = spec if obj["kind"] == "Pod" else (spec.get("template") or {}).get("spec") or {}
    return [*(pod.get("containers") or ()), *(pod.get("initContainers") or ())]


def is_one_of(named: Any, known: tuple[str, ...]) -> bool:
    """Whether an image or a chart, wherever it comes from, is of one of these names."""
    return str(named).rpartition("/")[2].startswith(known)


def wakes_last(obj: Object) -> bool:
    """Whether the pods that an object makes have to sleep until all is back, and in a rehearsal for ever."""
    return any(is_one_of(each.get("image"), WAKE_LAST) for each in containers(obj))
