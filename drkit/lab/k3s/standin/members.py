"""Keep etcd's members in line with the Node objects (k3s: pkg/etcd/member_controller.go)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from . import log

if TYPE_CHECKING:
    from .kube import Kube
    from .store import Store

ANNOTATION = "etcd.k3s.cattle.io/node-name"
FINALIZER = "wrangler.cattle.io/managed-etcd-controller"


def promote_learners(store: Store) -> None:
    """Promote every learner that has started."""
    for member in store.members():
        if member.learner and member.name:
            store.promote(member.number)
            log.info(f"Promoted learner {member.name}")


def finalize(kube: Kube, store: Store, metadata: dict[str, Any]) -> None:
    """Add the finalizer to a Node; once the Node is deleted, remove its etcd member and then the finalizer.

    Raises:
        FatalError: etcd refuses to remove the member, as it does for the last one. The finalizer stays.
    """
    finalizers = metadata.get("finalizers", [])
    deleted = "deletionTimestamp" in metadata
    if not deleted and FINALIZER not in finalizers:
        finalizers = [*finalizers, FINALIZER]
    elif deleted and FINALIZER in finalizers:
        for member in store.members():
            if member.name == metadata.get("annotations", {}).get(ANNOTATION):
                log.info(f"Removing etcd member {member.name} from cluster")
                store.remove(member.number)
        finalizers = [name for name in finalizers if name != FINALIZER]
    else:
        return
    patch = {"finalizers": finalizers, "resourceVersion": metadata["resourceVersion"]}
    kube.patch(f"/api/v1/nodes/{metadata['name']}", {"metadata": patch})
