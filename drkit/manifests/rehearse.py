"""Check with a server-side dry run whether an API server would accept the objects of an export."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final

from drkit.errors import KubeRefused

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.cluster.kube import Api, Object, Resource

THREADS: Final = 4
_AT_ONCE: Final = 64
_NOT_FOUND: Final = 404
_GOING: Final = "because it is being terminated"


@dataclass(frozen=True)
class Refusal:
    """An object that the API server did not accept."""

    kind: str
    namespace: str
    name: str
    why: str


@dataclass(frozen=True)
class Rehearsal:
    """The outcome of a dry run."""

    taken: int
    refused: tuple[Refusal, ...]
    untried: tuple[Refusal, ...]
    """Objects whose namespace is terminating, or whose namespace or kind a restore would create first."""


def rehearse(api: Api, objects: Iterable[tuple[Resource, Object]]) -> Rehearsal:
    """Apply the result of ``restorable_objects`` as a dry run.

    Raises:
        KubeUnreachable: the API server is unreachable.
    """
    accepted = 0
    refused: list[Refusal] = []
    skipped: list[Refusal] = []
    remaining = iter(objects)
    with ThreadPoolExecutor(THREADS, "rehearse") as pool:
        while batch := list(islice(remaining, _AT_ONCE)):
            for status, rejection in pool.map(lambda item: _try(api, *item), batch):
                if rejection is None:
                    accepted += 1
                else:
                    (skipped if status == _NOT_FOUND or _GOING in rejection.why else refused).append(rejection)
    return Rehearsal(accepted, tuple(refused), tuple(skipped))


def _try(api: Api, kind: Resource, obj: Object) -> tuple[int, Refusal | None]:
    metadata = obj.get("metadata") or {}
    namespace, name = str(metadata.get("namespace", "")), str(metadata.get("name", ""))
    kind_name = f"{kind.api_version}/{kind.plural}"
    try:
        api.apply(kind.object_path(namespace, name), obj, dry_run=True)
    except KubeRefused as error:
        return error.status, Refusal(kind_name, namespace, name, error.message)
    except ValueError:
        return 0, Refusal(kind_name, namespace, name, "invalid object name")
    except RecursionError:
        return 0, Refusal(kind_name, namespace, name, "nested too deeply")
    return 0, None
