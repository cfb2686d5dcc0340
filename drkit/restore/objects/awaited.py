"""Wait for the prerequisites of each restore phase: served CRDs, namespaces and ready operators."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from drkit.cluster.kube import get_if_there, list_if_served
from drkit.restore.objects import kept, ready
from drkit.restore.objects.rounds import Pace

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from drkit.cluster.kube import Api, Discovery, Object
    from drkit.restore.objects.gather import Entry
    from drkit.restore.objects.kept import Own

_DEFINITIONS: Final = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
_NAMESPACES: Final = "/api/v1/namespaces"


def own(api: Api) -> Own:
    """Return the addons and packaged charts that k3s has deployed."""
    paths = (f"/apis/{group}/v1/{plural}" for group, plural in (kept.ADDONS, kept.CHARTS))
    addons, charts = (list(list_if_served(api, path)) for path in paths)
    return kept.own(addons, charts)


def definitions(api: Api, entries: Sequence[Entry], patience: float) -> dict[Entry, str]:
    """Wait until the CRDs are established and discoverable. Return the reason for each one that is not."""
    backoff = Pace(patience)
    previous_count = -1
    while True:
        live = {obj["metadata"]["name"]: obj for obj in list_if_served(api, _DEFINITIONS)} if entries else {}
        pending = {entry: reason for entry in entries if (reason := _not_established(live.get(entry.name)))}
        if not pending:
            kinds = {entry: kind for entry in entries if (kind := ready.served(live[entry.name]))}
            served = _served(api.discover()) if kinds else set()
            pending = {entry: "not served yet" for entry, kind in kinds.items() if kind not in served}
        if not pending:
            return {}
        if len(pending) != previous_count:
            backoff.begin()
        elif backoff.is_over():
            return pending
        previous_count = len(pending)
        backoff.wait()


def _not_established(obj: Object | None) -> str:
    return "it no longer exists" if obj is None else ready.definition(obj)


def unserved(api: Api, entries: Iterable[Entry]) -> dict[Entry, str]:
    """Return a failure reason for each object whose kind the cluster does not serve."""
    discovery = api.discover()
    served = _served(discovery)
    failures: dict[Entry, str] = {}
    for entry in entries:
        if (entry.kind.group, entry.kind.plural) not in served:
            reason = discovery.failed.get(entry.kind.api_version)
            failures[entry] = (
                f"the new cluster cannot serve {entry.kind.api_version} now: {reason}"
                if reason
                else f"the new cluster does not know {entry.kind.plural} of {entry.kind.api_version}"
            )
    return failures


def _served(discovery: Discovery) -> set[tuple[str, str]]:
    return {(resource.group, resource.plural) for resource in discovery.resources}


def homeless(api: Api, entries: Iterable[Entry]) -> dict[Entry, str]:
    """Return a failure reason for each object whose namespace is missing."""
    namespaces = {obj["metadata"]["name"] for obj in list_if_served(api, _NAMESPACES)}
    return {
        entry: f"namespace {entry.namespace} not found"
        for entry in entries
        if entry.namespace and entry.namespace not in namespaces
    }


def operators(api: Api, entries: Sequence[Entry], seconds: float) -> dict[Entry, str]:
    """Wait until the workloads are ready. Return the reason for each one that timed out."""
    backoff = Pace(seconds)
    unready: dict[Entry, str] = {}
    waiting = list(entries)
    while waiting:
        unready = {entry: reason for entry in waiting if (reason := _not_ready(get_if_there(api, entry.path)))}
        if not unready or backoff.is_over():
            return unready
        waiting = list(unready)
        backoff.wait()
    return {}


def _not_ready(obj: Object | None) -> str:
    reason = "it no longer exists" if obj is None else ready.workload(obj)
    return f"operator is not ready: {reason}" if reason else ""
