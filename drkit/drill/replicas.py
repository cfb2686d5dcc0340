"""Whether replicas follow their primary. A failover to one that does not loses all that was written since it stopped.

CloudNativePG calls a replica ready as long as it answers, and a cluster healthy whose replicas are ready.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from drkit import process
from drkit.cluster.server import InPod
from drkit.drill.whole import CLUSTER, Problem, named
from drkit.errors import SourceFailed
from drkit.postgres.session import StatementFailed

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from drkit.cluster.kube import Kube
    from drkit.drill.probes.ledger import Reached
    from drkit.drill.snapshot import Postgres

_MOST_BYTES = 16 * 1024 * 1024
"""One WAL segment."""
_PATIENCE_SECONDS, _LOOK_SECONDS = 20.0, 1.0
_FOLLOW = f"""select application_name from pg_catalog.pg_stat_replication
 where state = 'streaming' and pg_catalog.pg_wal_lsn_diff(
 case when pg_catalog.pg_is_in_recovery() then pg_catalog.pg_last_wal_receive_lsn()
 else pg_catalog.pg_current_wal_lsn() end, flush_lsn) <= {_MOST_BYTES}"""  # noqa: S608 - a constant


def problems(kube: Kube, clusters: Iterable[Postgres]) -> Iterator[Problem]:
    """Yield a problem for each cluster with lagging replicas, skipping clusters that cannot be queried.

    CloudNativePG reports a replica as ready even if it has stopped replicating. A failover to it would lose every write
    since then.
    """
    for cluster in clusters:
        replicas = [name for name in cluster.instances if name != cluster.primary]
        if not cluster.primary or not replicas:
            continue
        try:
            lagging = behind(InPod(kube, cluster.namespace, cluster.primary, "postgres"), replicas)
        except (SourceFailed, StatementFailed):
            continue
        if lagging:
            message = f"has replicas that lag behind {cluster.primary}: {', '.join(lagging)}; a failover would lose data"
            yield Problem(named(CLUSTER, cluster.namespace, cluster.name), message)


def behind(primary: Reached, replicas: Sequence[str]) -> list[str]:
    """Return the replicas, by ``application_name``, that do not catch up in time.

    Raises:
        SourceFailed: the primary does not respond.
        StatementFailed: the query failed.
    """
    session = primary.connect()
    try:
        deadline = time.monotonic() + _PATIENCE_SECONDS
        while True:
            streaming = {str(name) for (name,) in session.execute(_FOLLOW)}
            lagging = [replica for replica in replicas if replica not in streaming]
            if not lagging or time.monotonic() > deadline:
                return lagging
            process.pause(_LOOK_SECONDS)
    finally:
        session.close()
