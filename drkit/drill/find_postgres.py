"""Which PostgreSQL a scenario means, and where its primary runs. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.errors import PreflightFailed

if TYPE_CHECKING:
    from drkit.drill.snapshot import Pod, Postgres, Snapshot


def postgres(what: str, named: str | None, snapshot: Snapshot) -> Postgres:
    """Return the PostgreSQL cluster ``namespace/name``, or the only one if ``name`` is None.

    Args:
        label: the prefix for error messages.

    Raises:
        PreflightFailed: there is not exactly one match.
    """
    matches = [cluster for cluster in snapshot.postgres if named in {None, str(cluster)}]
    available = ", ".join(map(str, snapshot.postgres))
    if not matches:
        name_filter = f"called {named}" if named else "found"
        raise PreflightFailed(
            f"{what}: no CloudNativePG cluster {name_filter}; available: {available or 'none'}",
            "`kubectl get clusters.postgresql.cnpg.io --all-namespaces` lists the clusters",
        )
    if len(matches) > 1:
        raise PreflightFailed(
            f"{what}: expected one PostgreSQL cluster; there are {available}", "name one: `cluster: NAMESPACE/NAME`"
        )
    return matches[0]


def primary_of(what: str, named: str | None, snapshot: Snapshot) -> Pod:
    """Return the primary pod of the cluster that ``find_postgres`` selects.

    Raises:
        PreflightFailed: the cluster was not found or currently has no primary.
    """
    cluster = postgres(what, named, snapshot)
    pod = snapshot.pod(cluster.namespace, cluster.primary)
    if pod is None or not pod.node:
        raise PreflightFailed(
            f"{what}: {cluster} has no primary now",
            f"check its status: kubectl get clusters.postgresql.cnpg.io -n {cluster.namespace} {cluster.name}",
        )
    return pod


def primary_pods(snapshot: Snapshot) -> list[Pod]:
    """Return the primary pods of all PostgreSQL clusters."""
    pods = (snapshot.pod(cluster.namespace, cluster.primary) for cluster in snapshot.postgres)
    return [pod for pod in pods if pod is not None]
