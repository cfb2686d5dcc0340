"""Looking at the objects of a running cluster, where a namespace may be in the middle of its deletion.

The user may run ``drkit undo`` right after ``kubectl delete namespace``, while some of the objects still exist. So
``LiveObjects`` treats them as missing when the undo lists its changes, and steps call ``wait_for_deletions`` first.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache, partial
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, list_if_served
from drkit.common.errors import PreflightFailed, RestoreFailed
from drkit.common.waiting import NotReady, wait_for
from drkit.steps.base import RestoreContext, StepCall
from drkit.target.admin_api import AdminApi, admin_api

_DELETION_SECONDS = 180.0


class AlsoNeeded(PreflightFailed):
    """A source cannot be restored without an object or another source that the request does not name.

    Attributes:
        selectors: the arguments of ``drkit undo`` for what is needed. An undo of entire sources catches the error, and
            plans again with those added.
    """

    def __init__(self, reason: str, *selectors: str) -> None:
        super().__init__(reason, f"restore that first: drkit undo {' '.join(selectors)}")
        self.selectors = selectors


class AlsoDeleted(AlsoNeeded):
    """The objects that a source needs were deleted too."""

    def __init__(self, what: str, *selectors: str) -> None:
        verb = "was" if len(selectors) == 1 else "were"
        super().__init__(f"{what} {verb} deleted too", *selectors)


class MissingFromBackup(PreflightFailed):
    """A source cannot be restored, because the chosen backup of the objects does not have one that it needs.

    Attributes:
        selector: the argument of ``drkit undo`` for that object. An undo catches the error, and searches for it.
    """

    def __init__(self, message: str, hint: str = "", *, selector: str = "") -> None:
        super().__init__(message, hint)
        self.selector = selector


class LiveObjects:
    """The cluster as a restore will find it, once the namespaces that are being deleted are gone.

    Each namespace is read only once, so the answers about it do not change during an attempt.
    """

    def __init__(self, context: RestoreContext) -> None:
        self.api = context.shared(AdminApi).reader()
        self._cached_namespace = cache(partial(_read_namespace, self.api))

    def has_namespace(self, name: str) -> bool:
        """Return whether a namespace exists and is not being deleted."""
        return self._cached_namespace(name) is not None and not self.is_terminating(name)

    def is_terminating(self, namespace: str) -> bool:
        """Return whether a namespace still exists, but is being deleted."""
        return _is_terminating(self._cached_namespace(namespace))

    def get(self, namespace: str, path: str) -> Object | None:
        """Return the object at an API path, or None if it is missing or its namespace is being deleted.

        Args:
            namespace: empty for a cluster-scoped object.
        """
        if namespace and self.is_terminating(namespace):
            return None

        return get_if_exists(self.api, path)


def wait_for_deletions(call: StepCall) -> None:
    """Wait until no namespace of the plan is being deleted. Until then, the API server refuses its objects.

    Raises:
        RestoreFailed: the deletion of a namespace takes more than three minutes.
    """
    api = admin_api(call)

    for name in call.context.plan.namespaces:
        if not _is_terminating(_read_namespace(api, name)):
            continue

        call.context.reporter.note(f"namespace {name} is being deleted; waiting up to three minutes for that")
        wait_for(
            f"the deletion of namespace {name}",
            partial(_check_deleted, api, name),
            seconds=_DELETION_SECONDS,
            error=RestoreFailed,
            hint="wait for the controller of each finalizer; if that is gone, remove the finalizer with kubectl edit",
        )


def _check_deleted(api: KubeApi, name: str) -> None:
    namespace = _read_namespace(api, name)
    if _is_terminating(namespace):
        raise NotReady("; ".join(_describe_remains(api, name, namespace)))


def _describe_remains(api: KubeApi, name: str, namespace: Object | None) -> Iterator[str]:
    """Since Kubernetes 1.33, the pods are deleted first, and the namespace's conditions may say nothing of them."""
    for pod in list_if_served(api, f"/api/v1/namespaces/{name}/pods"):
        finalizers = ", ".join(pod["metadata"].get("finalizers", ()))
        reason = f"has the finalizer {finalizers}" if finalizers else "has not stopped"
        yield f"pod {fields.name(pod)} {reason}"

    for condition in fields.items(namespace, "status", "conditions"):
        if condition["status"] == "True":
            yield fields.text(condition, "message")


def _read_namespace(api: KubeApi, name: str) -> Object | None:
    return get_if_exists(api, f"/api/v1/namespaces/{name}")


def _is_terminating(namespace: Object | None) -> bool:
    return bool(fields.at(namespace, "metadata", "deletionTimestamp"))


MANIFESTS_SOURCE: Final = "manifests"
