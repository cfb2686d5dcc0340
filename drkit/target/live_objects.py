"""Looking at the objects of a running cluster, where a namespace may be in the middle of its deletion.

The user may run ``drkit undo`` right after ``kubectl delete namespace``, while some of the objects still exist. So
``LiveObjects`` treats them as missing when the undo lists its changes, and steps call ``wait_for_deletions`` first.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from functools import cache, partial
from operator import not_
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, Resource, get_if_exists, list_if_served
from drkit.cluster.kube.resources import PODS
from drkit.common.errors import PreflightFailed, RestoreFailed
from drkit.common.text_format import join_truncated
from drkit.common.waiting import poll
from drkit.steps.base import RestoreContext, StepCall
from drkit.target.admin_api import AdminApi, admin_api

_POD_SECONDS = 180.0
_FINALIZER_SECONDS = 30.0
"""The time for the other objects, once the pods have stopped. A controller that is alive needs a few seconds."""
_HAS_FINALIZER = "has the finalizer"
_MAX_SHOWN = 5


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
        RestoreFailed: a pod does not stop, or a finalizer keeps an object.
    """
    api = admin_api(call)

    for name in call.context.plan.namespaces:
        if not _is_terminating(_read_namespace(api, name)):
            continue

        call.context.reporter.note(f"namespace {name} is being deleted; waiting for that")

        # Since Kubernetes 1.33, the pods are deleted first.
        remains = poll(partial(_list_remains, api, name, [PODS]), until=not_, seconds=_POD_SECONDS)
        if not remains:
            remains = poll(partial(_list_obstacles, api, name), until=not_, seconds=_FINALIZER_SECONDS)

        if remains:
            raise _blocked_error(name, remains)


def _list_obstacles(api: KubeApi, name: str) -> dict[str, str]:
    """Return what keeps a namespace from being deleted, with the reasons; nothing once it is gone."""
    namespace = _read_namespace(api, name)
    if not _is_terminating(namespace):
        return {}

    # The conditions name the kinds: "Some resources are remaining: queues.example.org has 1 resource instances".
    conditions = [item for item in fields.items(namespace, "status", "conditions") if item["status"] == "True"]
    report = "; ".join(fields.text(condition, "message") for condition in conditions)
    named = {word.removesuffix(".") for word in report.split()}

    kinds = [kind for kind in api.discover().resources if kind.namespaced and kind.full_name in named] if named else []
    return _list_remains(api, name, kinds) or {"its deletion": report or "has not finished"}


def _list_remains(api: KubeApi, namespace: str, kinds: Iterable[Resource]) -> dict[str, str]:
    remains = {}
    for kind in kinds:
        for obj in list_if_served(api, kind.collection_path(namespace)):
            finalizers = ", ".join(obj["metadata"].get("finalizers", ()))
            reason = f"{_HAS_FINALIZER} {finalizers}" if finalizers else "has not stopped"
            remains[f"{kind.full_name}/{fields.name(obj)}"] = reason

    return remains


def _blocked_error(namespace: str, remains: Mapping[str, str]) -> RestoreFailed:
    reasons = join_truncated([f"{name} {reason}" for name, reason in remains.items()], _MAX_SHOWN)
    hint = "repeat the command once the namespace is gone"

    if held := [name for name, reason in remains.items() if reason.startswith(_HAS_FINALIZER)]:
        patch = '--patch={"metadata":{"finalizers":null}}'
        command = shlex.join(["kubectl", "patch", f"--namespace={namespace}", *held, "--type=merge", patch])
        hint += f"; if the controller of a finalizer no longer exists: {command}"

    return RestoreFailed(f"namespace {namespace} is still being deleted: {reasons}", hint)


def _read_namespace(api: KubeApi, name: str) -> Object | None:
    return get_if_exists(api, f"/api/v1/namespaces/{name}")


def _is_terminating(namespace: Object | None) -> bool:
    return bool(fields.at(namespace, "metadata", "deletionTimestamp"))


MANIFESTS_SOURCE: Final = "manifests"
