"""The windows of every probe class for every single failure, as a table. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from drkit.drill.values import DNS, HTTP, KUBE_API, SQL_READ, SQL_WRITE
from drkit.posture.paths import (
    DRAINED,
    NODE_DOWN,
    NODE_ISOLATED,
    POD_DELETED,
    POOLER,
    RW,
    TARGET_REMOVED,
    Failure,
    Prediction,
    Target,
)
from drkit.posture.predict import predict

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.posture.settings import Settings

LASTS: Final = 600.0
"""The assumed duration of a failure: long enough to tell automatic recovery from the end of the failure."""
_HTTPS: Final = 443


@dataclass(frozen=True)
class Row:
    """The worst predicted outage of a probe for one kind of failure. ``probe`` and ``failure`` are display names."""

    probe: str
    failure: str
    prediction: Prediction

    def as_json(self) -> dict[str, Any]:
        return {
            "probe": self.probe,
            "failure": self.failure,
            **self.prediction.as_json(),
            "lasting": self.prediction.lasting,
            "share": self.prediction.share,
        }


def outlook(settings: Settings) -> tuple[Row, ...]:
    """Return a row for every combination of probe and single failure."""
    rows = []
    for probe, target in _targets(settings):
        for failure, candidates in _failures(settings, target):
            worst = max((predict(settings, target, candidate) for candidate in candidates), key=_badness)
            rows.append(Row(probe, failure, worst))
    return tuple(rows)


def _badness(found: Prediction) -> tuple[bool, float]:
    return found.lasting, found.seconds + found.error


def _targets(settings: Settings) -> Iterator[tuple[str, Target]]:
    ports = {check.port for check in settings.checks}
    port = _HTTPS if _HTTPS in ports or not ports else min(ports)
    for route in settings.routes:
        if route.host:
            yield f"http {route.host}{route.path.rstrip('/')}", Target(HTTP, workload=route.workload, port=port)
    for database in settings.databases:
        name = str(database)
        pooled = any(pooler.database == name for pooler in settings.poolers)
        for kind in (SQL_WRITE, SQL_READ):
            if pooled:
                yield f"{kind} {name}, pooler", Target(kind, database=name, route=POOLER)
            yield f"{kind} {name}, -rw", Target(kind, database=name, route=RW)
    if settings.servers:
        yield "kube-api", Target(KUBE_API, server=settings.servers[0])
    yield "dns", Target(DNS)


def _failures(settings: Settings, target: Target) -> Iterator[tuple[str, list[Failure]]]:
    """Yield each kind of failure that can affect a target, with one case per node."""
    primaries = [database.primary for database in settings.databases if str(database) == target.database and database.primary]
    workers = [node for node in settings.agents or settings.servers if node not in primaries]

    def on_nodes(kind: str, nodes: tuple[str, ...] | list[str]) -> list[Failure]:
        return [Failure(kind, node=node, lasts=LASTS) for node in nodes]

    kinds = [
        ("a worker is lost", on_nodes(NODE_DOWN, workers)),
        ("the primary's node is lost", on_nodes(NODE_DOWN, primaries)),
        ("a control plane is lost", on_nodes(NODE_DOWN, settings.servers)),
        ("a node is isolated", on_nodes(NODE_ISOLATED, settings.agents or settings.servers)),
        ("a node is drained", on_nodes(DRAINED, settings.agents or settings.servers)),
    ]
    owner = target.workload or target.database
    if owner:
        kinds.append(("a pod is deleted", [Failure(POD_DELETED, pod_of=owner, lasts=LASTS)]))
    if target.kind == HTTP:
        balanced = sorted({node for check in settings.checks for node in check.targets})
        kinds.append(("a target is removed", on_nodes(TARGET_REMOVED, balanced)))
    yield from ((name, cases) for name, cases in kinds if cases)
