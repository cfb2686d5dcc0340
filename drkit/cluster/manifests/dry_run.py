"""Check with a server-side dry run whether an API server would accept the objects of an export."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final

from drkit.common.errors import KubeRefused

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.cluster.kube.api import KubeApi, Object, Resource


THREADS: Final = 4
_BATCH_SIZE: Final = 64
_NOT_FOUND: Final = 404
_NAMESPACE_TERMINATING: Final = "because it is being terminated"


@dataclass(frozen=True)
class RejectedObject:
    """An object that the API server did not accept."""

    kind: str
    namespace: str
    name: str
    reason: str


@dataclass(frozen=True)
class DryRunResult:
    """The outcome of a dry run."""

    accepted: int
    refused: tuple[RejectedObject, ...]
    skipped: tuple[RejectedObject, ...]
    """Objects whose namespace is terminating, or whose namespace or kind a restore would create first."""


def dry_run_objects(api: KubeApi, objects: Iterable[tuple[Resource, Object]]) -> DryRunResult:
    """Apply the result of ``restorable_objects`` as a dry run.

    Raises:
        KubeUnreachable: the API server is unreachable.
    """
    accepted = 0
    refused: list[RejectedObject] = []
    skipped: list[RejectedObject] = []
    remaining = iter(objects)
    with ThreadPoolExecutor(THREADS, "rehearse") as pool:
        while batch := list(islice(remaining, _BATCH_SIZE)):
            for status, rejection in pool.map(lambda item: _dry_run_object(api, *item), batch):
                if rejection is None:
                    accepted += 1
                else:
                    (skipped if status == _NOT_FOUND or _NAMESPACE_TERMINATING in rejection.reason else refused).append(
                        rejection
                    )
    return DryRunResult(accepted, tuple(refused), tuple(skipped))


def _dry_run_object(api: KubeApi, kind: Resource, obj: Object) -> tuple[int, RejectedObject | None]:
    metadata = obj.get("metadata") or {}
    namespace, name = str(metadata.get("namespace", "")), str(metadata.get("name", ""))
    kind_name = f"{kind.api_version}/{kind.plural}"
    try:
        api.apply(kind.object_path(namespace, name), obj, dry_run=True)
    except KubeRefused as error:
        return error.status, RejectedObject(kind_name, namespace, name, error.message)
    except ValueError:
        return 0, RejectedObject(kind_name, namespace, name, "invalid object name")
    except RecursionError:
        return 0, RejectedObject(kind_name, namespace, name, "nested too deeply")
    return 0, None
