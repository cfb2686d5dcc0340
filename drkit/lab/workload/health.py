"""Whether the workload is healthy, from what the cluster lists: it is there, and whole as a drill sees it. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.cluster import fields
from drkit.drill import whole
from drkit.drill.whole import CLUSTER, DAEMON_SET, DEPLOYMENT
from drkit.lab.workload.manifests import SITES

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import datetime

    from drkit.cluster.kube import Object

KINDS = "deployments.apps,daemonsets.apps,clusters.postgresql.cnpg.io"
PATHS = {
    DEPLOYMENT: "/apis/apps/v1/deployments",
    DAEMON_SET: "/apis/apps/v1/daemonsets",
    CLUSTER: "/apis/postgresql.cnpg.io/v1/clusters",
}

DEPLOYMENTS = (*((site.name, site.name) for site in SITES), ("postgres", "main-db-pooler"), ("kube-system", "coredns"))
OPERATOR_NAMESPACE = "cnpg-system"
INGRESS = (DAEMON_SET, "kube-system", "ingress-stand-in")
TRAEFIK = (DAEMON_SET, "kube-system", "traefik")


def problems(listed: Iterable[Object], now: datetime) -> list[str]:
    """Return what is missing or unhealthy, given all objects of ``KINDS``. Drills use the same criteria."""
    by_key = {(fields.text(item, "kind"), fields.namespace(item), fields.name(item)): item for item in listed}
    operators = [key for key in by_key if key[:2] == (DEPLOYMENT, OPERATOR_NAMESPACE)]
    ingress = TRAEFIK if TRAEFIK in by_key else INGRESS
    expected = [*((DEPLOYMENT, *names) for names in DEPLOYMENTS), *operators, ingress, (CLUSTER, "postgres", "main-db")]
    messages = [] if operators else ["the PostgreSQL operator is missing"]
    messages += [f"{key[0]} {key[1]}/{key[2]} is missing" for key in expected if key not in by_key]
    if ingress in by_key and not fields.whole(by_key[ingress], "status", "desiredNumberScheduled"):
        messages.append("the ingress is not scheduled on any node yet")
    present = {kind: [by_key[key] for key in expected if key[0] == kind and key in by_key] for kind in whole.KINDS}
    return [*messages, *map(str, whole.problems(present, now))]
