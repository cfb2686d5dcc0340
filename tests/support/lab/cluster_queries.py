"""Queries about Kubernetes objects and PostgreSQL clusters in the lab."""

from __future__ import annotations

import json
from typing import Any

from tests.support.lab.lab_commands import kubectl
from tests.support.site import CommandResult

Lab = dict[str, Any]

CLUSTERS = "clusters.postgresql.cnpg.io"
HEALTHY = "Cluster in healthy state"


def get_object(lab: Lab, kind: str, name: str, namespace: str) -> dict[str, Any] | None:
    """Return the object, or None if it is missing or the API server is unreachable."""
    result = kubectl(lab, "get", kind, name, "-n", namespace, "-o", "json", "--request-timeout=5s")
    return dict(result.json()) if result.status == 0 else None


def list_objects(lab: Lab, kind: str, namespace: str, selector: str = "") -> list[dict[str, Any]]:
    """Return the objects of a kind, or an empty list if the API server is unreachable."""
    options = ["-l", selector] if selector else []
    result = kubectl(lab, "get", kind, "-n", namespace, "-o", "json", "--request-timeout=5s", *options)
    return list(result.json()["items"]) if result.status == 0 else []


def cluster_status(lab: Lab, name: str, namespace: str) -> dict[str, Any]:
    cluster = get_object(lab, CLUSTERS, name, namespace)
    return {} if cluster is None else dict(cluster.get("status", {}))


def is_healthy(lab: Lab, name: str, namespace: str, instances: int = 2) -> bool:
    """Return whether the operator reports a healthy cluster with ``instances`` ready instances."""
    status = cluster_status(lab, name, namespace)
    return status.get("phase") == HEALTHY and status.get("readyInstances") == instances


def try_psql(lab: Lab, pod: str, namespace: str, database: str, statement: str) -> CommandResult:
    """Run a statement in the pod without checking the exit status."""
    command = ["psql", "-XqtA", "-h", "/controller/run", "-U", "postgres", "-d", database, "-c", statement]
    return kubectl(lab, "exec", "-n", namespace, pod, "-c", "postgres", "--", *command)


def psql(lab: Lab, pod: str, namespace: str, database: str, statement: str) -> str:
    """Run a statement that must succeed and return its output."""
    result = try_psql(lab, pod, namespace, database, statement)
    assert result.status == 0, result.err
    return result.out.strip()


def is_replica_in_sync(lab: Lab, name: str, namespace: str) -> bool:
    """Return whether exactly one streaming replica has replayed all of the primary's WAL."""
    primary = cluster_status(lab, name, namespace).get("currentPrimary", "")
    query = "select count(*) from pg_stat_replication where state = 'streaming' and replay_lsn = pg_current_wal_lsn()"
    return try_psql(lab, primary, namespace, "postgres", query).out.strip() == "1"


def apply(lab: Lab, *objects: dict[str, Any]) -> None:
    object_list = {"apiVersion": "v1", "kind": "List", "items": list(objects)}
    result = kubectl(lab, "apply", "--server-side", "-f", "-", stdin=json.dumps(object_list))
    assert result.status == 0, result.err
