"""The components that a probe's requests pass through. Only these can explain its outages. Pure."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

from drkit.cluster import fields
from drkit.drill.values import KUBE_API

if TYPE_CHECKING:
    from drkit.drill.values import Probe

API_SERVICE: Final = "default/kubernetes"


@dataclass(frozen=True, kw_only=True)
class RequestPath:
    """The components that a probe's requests pass through. Only these can explain its outages.

    All names are ``namespace/name``.

    Attributes:
        ports: the load balancer's ports that the requests arrive at.
        services: the Services that route them.
        workloads: the workloads and PostgreSQL clusters that answer them.
        lost: the workloads among these that lose all their pods in this drill. Others need no rescheduled pod.
        databases: the PostgreSQL clusters whose primary they need.
        pooled: whether they pass through PgBouncer.
    """

    ports: tuple[str, ...] = ()
    services: tuple[str, ...] = ()
    workloads: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()
    databases: tuple[str, ...] = ()
    pooled: bool = False

    def as_json(self) -> dict[str, Any]:
        """Return the form that ``BeginEntry.paths`` holds."""
        return {key: list(value) if isinstance(value, tuple) else value for key, value in asdict(self).items()}


def from_record(recorded: Any, probe: Probe) -> RequestPath:
    """Return a probe's path from ``BeginEntry.paths``, or derive it from the options if none was recorded."""
    data = fields.mapping(recorded, probe.name)
    if not data:
        service = API_SERVICE if probe.kind == KUBE_API else fields.text(probe.options, "service")
        return RequestPath(services=(service,), databases=(fields.text(probe.options, "cluster"),))

    def names(key: str) -> tuple[str, ...]:
        return tuple(map(str, fields.items(data, key)))

    return RequestPath(
        ports=names("ports"),
        services=names("services"),
        workloads=names("workloads"),
        lost=names("lost"),
        databases=names("databases"),
        pooled=data.get("pooled") is True,
    )
