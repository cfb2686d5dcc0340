"""Check with a server-side dry run whether an API server would accept the objects of an export.

This is ``drkit verify --deep --api KUBECONFIG``. It changes nothing in that cluster.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http import HTTPStatus
from itertools import islice
from typing import Final, NamedTuple

from drkit.cluster.kube.api import KubeApi, Object, Resource
from drkit.cluster.kube.api_errors import is_apply_limitation
from drkit.cluster.kube.restorable import strip_generated_fields, without_cluster_ip
from drkit.common.errors import KubeRefused

THREADS: Final = 4
_BATCH_SIZE: Final = 64
"""A thread pool reads all of its input at once, so it gets the objects in batches."""
_UNTESTABLE: Final = re.compile("because it is being terminated|port is already allocated")
"""The API server's messages for refusals that are caused by the state of the live cluster, not by the object."""
_DRY_RUN_MANAGER: Final = "drkit-verify"
"""Differs from the field manager of a restore, because an apply removes what its manager has set before and now omits.

In a restored cluster, the dry run would otherwise try to remove the bindings of claims.
"""


@dataclass(frozen=True)
class RejectedObject:
    """An object that the API server did not accept."""

    kind: str
    """The API version and the plural, such as ``apps/v1/deployments``."""
    namespace: str
    name: str
    reason: str


@dataclass(frozen=True)
class DryRunResult:
    """The outcome of a dry run."""

    accepted: int
    refused: tuple[RejectedObject, ...]
    skipped: tuple[RejectedObject, ...]
    """Objects whose rejection does not show that a restore would fail, such as those whose namespace is missing."""


class _Rejection(NamedTuple):
    rejected: RejectedObject
    is_untestable: bool = False
    """The rejection does not show whether a restore would succeed."""


def dry_run_objects(api: KubeApi, objects: Iterable[tuple[Resource, Object]]) -> DryRunResult:
    """Apply the result of ``restorable_objects`` as a dry run.

    Raises:
        KubeUnreachable: the API server is unreachable.
    """
    accepted = 0
    refused: list[RejectedObject] = []
    skipped: list[RejectedObject] = []

    remaining = iter(objects)
    with ThreadPoolExecutor(THREADS, "dry run") as pool:
        while batch := list(islice(remaining, _BATCH_SIZE)):
            for rejection in pool.map(lambda item: _dry_run_object(api, *item), batch):
                if rejection is None:
                    accepted += 1
                elif rejection.is_untestable:
                    skipped.append(rejection.rejected)
                else:
                    refused.append(rejection.rejected)

    return DryRunResult(accepted, tuple(refused), tuple(skipped))


def _dry_run_object(api: KubeApi, kind: Resource, obj: Object) -> _Rejection | None:
    """Return None if the API server accepts the object."""
    metadata = obj.get("metadata") or {}
    namespace = str(metadata.get("namespace", ""))
    name = str(metadata.get("name", ""))

    kind_name = f"{kind.api_version}/{kind.plural}"
    if kind_name == "v1/services":
        obj = without_cluster_ip(obj)

    try:
        api.apply(kind.object_path(namespace, name), obj, dry_run=True, manager=_DRY_RUN_MANAGER)
    except KubeRefused as error:
        is_untestable = (
            error.status == HTTPStatus.NOT_FOUND
            or is_apply_limitation(error)
            or _UNTESTABLE.search(error.server_message) is not None
            or _exists_unchanged(api, kind.object_path(namespace, name), obj)
        )
        return _Rejection(RejectedObject(kind_name, namespace, name, error.message), is_untestable=is_untestable)
    except ValueError:
        return _Rejection(RejectedObject(kind_name, namespace, name, "invalid object name"))
    except RecursionError:
        return _Rejection(RejectedObject(kind_name, namespace, name, "nested too deeply"))

    return None


def _exists_unchanged(api: KubeApi, path: str, obj: Object) -> bool:
    """Return whether the cluster has an identical object, which then predates the rule that rejects it."""
    try:
        return strip_generated_fields(api.get(path)) == obj
    except KubeRefused:
        return False
