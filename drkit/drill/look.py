"""A live cluster, looked at for a drill: its objects, a snapshot of it, and whether it is whole."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from drkit.cluster.cnpg import ROOT
from drkit.cluster.kube import list_if_served
from drkit.cluster.members import NODES
from drkit.drill import snapshot, whole
from drkit.errors import DrkitError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from drkit.clock import Clock
    from drkit.cluster.kube import Api, Object
    from drkit.drill.snapshot import Snapshot
    from drkit.drill.whole import Problem
    from drkit.providers.port import TargetHealth

    Objects = Mapping[str, Sequence[Object]]

POOLER, SERVICE, SLICE, BUDGET = "Pooler", "Service", "EndpointSlice", "PodDisruptionBudget"
PATHS = {
    whole.NODE: NODES,
    whole.POD: "/api/v1/pods",
    whole.DEPLOYMENT: "/apis/apps/v1/deployments",
    whole.STATEFUL_SET: "/apis/apps/v1/statefulsets",
    whole.DAEMON_SET: "/apis/apps/v1/daemonsets",
    whole.CLUSTER: f"{ROOT}/clusters",
    POOLER: f"{ROOT}/poolers",
    SERVICE: "/api/v1/services",
    SLICE: "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
    BUDGET: "/apis/policy/v1/poddisruptionbudgets",
}
"""EndpointSlices are listed only in ``default``, which has those of the API."""
_SIDE_BY_SIDE = 4


def objects(api: Api, kinds: Iterable[str] = tuple(PATHS)) -> dict[str, list[Object]]:
    """List all objects of these kinds. A kind that the cluster does not serve has an empty list.

    Raises:
        KubeUnreachable: the API does not respond.
        KubeRefused: listing is denied.
    """
    requested = tuple(kinds)
    with ThreadPoolExecutor(_SIDE_BY_SIDE, "look") as pool:
        return dict(zip(requested, pool.map(partial(_listed, api), requested), strict=True))


def _listed(api: Api, kind: str) -> list[Object]:
    return list(list_if_served(api, PATHS[kind]))


def taken(
    found: Objects,
    *,
    targets: Iterable[TargetHealth] | None = None,
    health: Sequence[str] = (),
    servers: Sequence[str] = (),
) -> Snapshot:
    """Return the snapshot from which targets and probe endpoints are chosen.

    Args:
        by_kind: the result of ``list_objects``.
        targets: the load balancer's health checks; None without a load balancer.
        health: the URLs under ``health:`` in drkit.yaml.
        servers: the kubeconfig's server URLs. If empty, the first internal API endpoint is used.
    """
    base = snapshot.from_objects(
        found.get(whole.NODE, ()),
        found.get(whole.POD, ()),
        found.get(whole.CLUSTER, ()),
        found.get(POOLER, ()),
        found.get(SERVICE, ()),
        found.get(SLICE, ()),
    )
    names = None if targets is None else tuple(sorted({check.target for check in targets}))
    server_urls = tuple(servers) or tuple(f"https://{endpoint}" for endpoint in base.api[:1])
    return replace(base, targets=names, health=tuple(health), servers=server_urls)


class Wholeness:
    """Compares the cluster's health with its state before the drill.

    Args:
        targets: returns the load balancer's health checks, if available.
    """

    def __init__(self, api: Api, clock: Clock, targets: Callable[[], Iterable[TargetHealth]] | None = None) -> None:
        self._api, self._clock, self._targets = api, clock, targets
        self._expected: Objects = {}
        self._before: tuple[Problem, ...] = ()

    @property
    def before(self) -> tuple[Problem, ...]:
        """The problems that existed when the baseline was captured."""
        return self._before

    def begin(self, found: Objects) -> tuple[Problem, ...]:
        """Use these objects as the baseline and return the problems that already exist.

        Raises:
            DrkitError: the load balancer could not be queried.
        """
        self._expected = found
        self._before = whole.problems(found, self._clock.now(), targets=self._targets() if self._targets else ())
        return self._before

    def problems(self) -> list[str]:
        """Describe the new problems. An unreachable API is returned as a problem, not raised."""
        return self._problems(whole.KINDS, self._targets or (lambda: ()))

    def nodes(self) -> list[str]:
        """Describe the new problems of nodes only."""
        return self._problems((whole.NODE,), lambda: ())

    def _problems(self, kinds: Collection[str], targets: Callable[[], Iterable[TargetHealth]]) -> list[str]:
        try:
            by_kind = objects(self._api, kinds)
            expected = {kind: items for kind, items in self._expected.items() if kind in kinds}
            current = whole.problems(by_kind, self._clock.now(), targets=targets(), expected=expected)
        except DrkitError as error:
            return [error.message]
        return [str(problem) for problem in whole.blamed(current, self._before)]
