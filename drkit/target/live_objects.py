"""Looking at the objects of a running cluster, where a namespace may be in the middle of its deletion."""

from __future__ import annotations

from functools import cache, partial

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists
from drkit.common.errors import PreflightFailed, RestoreFailed
from drkit.common.waiting import NotReady, wait_for
from drkit.steps.base import RestoreContext, StepCall
from drkit.target.admin_api import AdminApi, admin_api

_DELETION_SECONDS = 600.0


class AlsoDeleted(PreflightFailed):
    """A source cannot be restored without an object. An undo adds ``selector`` to what the user has named."""

    def __init__(self, what: str, selector: str, source: str) -> None:
        super().__init__(f"{what} was deleted too", f"restore it with its data: drkit undo {selector} {source}")
        self.selector = selector


class LiveObjects:
    """The cluster as a restore will find it, once the namespaces that are being deleted are gone."""

    def __init__(self, context: RestoreContext) -> None:
        self.api = context.shared(AdminApi).reader()
        self._namespace = cache(partial(_read_namespace, self.api))

    def has_namespace(self, name: str) -> bool:
        return self._namespace(name) is not None and not self.is_terminating(name)

    def is_terminating(self, namespace: str) -> bool:
        return _is_terminating(self._namespace(namespace))

    def get(self, namespace: str, path: str) -> Object | None:
        """Return the object at an API path. ``namespace`` is empty for a cluster-scoped one."""
        return None if namespace and self.is_terminating(namespace) else get_if_exists(self.api, path)


def wait_for_deletions(call: StepCall) -> None:
    """Wait until no namespace of the plan is being deleted. Until then, the API server refuses its objects."""
    api = admin_api(call)
    for name in call.context.plan.namespaces:
        if _is_terminating(_read_namespace(api, name)):
            call.context.reporter.note(f"namespace {name} is being deleted; waiting until that has finished")
            wait_for(
                f"the deletion of namespace {name}",
                partial(_check_deleted, api, name),
                seconds=_DELETION_SECONDS,
                error=RestoreFailed,
                hint=f"find the finalizer that blocks it: kubectl describe namespace {name}",
            )


def _check_deleted(api: KubeApi, name: str) -> None:
    if _is_terminating(namespace := _read_namespace(api, name)):
        raise NotReady(fields.text(fields.condition(namespace, "NamespaceContentRemaining"), "message"))


def _read_namespace(api: KubeApi, name: str) -> Object | None:
    return get_if_exists(api, f"/api/v1/namespaces/{name}")


def _is_terminating(namespace: Object | None) -> bool:
    return bool(fields.at(namespace, "metadata", "deletionTimestamp"))
