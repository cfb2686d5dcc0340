"""A disposable two-instance PostgreSQL cluster in the lab."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from tests.support.lab.cluster_queries import (
    CLUSTERS,
    apply,
    cluster_status,
    get_object,
    is_healthy,
    is_replica_in_sync,
    psql,
)
from tests.support.lab.lab_commands import kubectl
from tests.support.waiting import until

Lab = dict[str, Any]


@dataclass(frozen=True)
class PostgresPair:
    lab: Lab
    namespace: str
    image: str
    """The PostgreSQL image, available in the cluster and in the local Docker engine."""
    name: str = "pair"

    @property
    def primary(self) -> str:
        """The primary's pod."""
        return str(cluster_status(self.lab, self.name, self.namespace)["currentPrimary"])

    def sql(self, database: str, *statements: str) -> str:
        quoted = database.replace("\\", "\\\\").replace("'", "\\'")
        conninfo = f"dbname='{quoted}'"
        outputs = [psql(self.lab, self.primary, self.namespace, conninfo, statement) for statement in statements]
        return outputs[-1]

    def wait_until_in_sync(self) -> None:
        """Wait until both instances are ready and the replica has caught up."""
        until(lambda: is_healthy(self.lab, self.name, self.namespace), 180, 0.5)
        until(lambda: is_replica_in_sync(self.lab, self.name, self.namespace), 90, 0.5)


@contextmanager
def postgres_pair(lab: Lab, namespace: str) -> Iterator[PostgresPair]:
    """Create a healthy cluster, and delete its namespace on exit."""
    main = get_object(lab, CLUSTERS, "main-db", "postgres")
    assert main is not None

    cluster = {
        "apiVersion": "postgresql.cnpg.io/v1",
        "kind": "Cluster",
        "metadata": {"name": "pair", "namespace": namespace},
        "spec": {
            "instances": 2,
            "imageName": main["spec"]["imageName"],
            "imagePullPolicy": "Never",
            "storage": {"size": "1Gi", "storageClass": "local-path"},
            "bootstrap": {"initdb": {"database": "shop", "owner": "keeper"}},
            "affinity": {"podAntiAffinityType": "required"},
        },
    }
    apply(lab, {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}, cluster)

    instances = PostgresPair(lab, namespace, main["spec"]["imageName"])
    try:
        until(lambda: is_healthy(lab, "pair", namespace), 240, 0.5)
        yield instances
    finally:
        kubectl(lab, "delete", "namespace", namespace, "--wait=true")
