"""The inputs shared by the steps of a cluster restore, and lookups in its plan."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from drkit.cluster.cnpg import PostgresCluster
from drkit.cluster.sql.connection import Dsn
from drkit.common.clock import Clock
from drkit.common.config.model import Config
from drkit.common.progress import Reporter
from drkit.restore.plan import cluster_plan
from drkit.steps.step_graph import DatabaseDetails, RestorePlan
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.vault import Vault

_LOOPBACK_HOSTS = frozenset({"localhost", "127.0.0.1", "::1"})


@dataclass(frozen=True)
class RestoreContext:
    """The inputs shared by all steps of a cluster restore.

    Attributes:
        sources: the sources that the plan reads, with full details, by name.
        dsns: the connection strings of the target's external databases, by name.
    """

    plan: RestorePlan
    config: Config
    vaults: Mapping[str, Vault]
    sources: Mapping[str, SourceEntry]
    dsns: Mapping[str, Dsn]
    clock: Clock
    reporter: Reporter


def database_hosts(context: RestoreContext) -> tuple[str, ...]:
    """Return the remote host names in the connection strings of the target's databases."""
    hosts = (dsn.parameters.get("host", "") for dsn in context.dsns.values())
    return tuple(sorted({host for host in hosts if host and not host.startswith("/") and host not in _LOOPBACK_HOSTS}))


def retry_command(plan: RestorePlan, source: str, *, from_wal: bool = False) -> str:
    """Return the command that restores one of the plan's sources into the cluster once it runs."""
    point = "".join(f" --point {planned.point}" for planned in plan.sources if planned.source == source)
    if from_wal:  # no vault lists a point that was recovered from the WAL
        point = f" --at {plan.request.at.isoformat()}" if plan.request.at else ""
    renames = "".join(f" --namespace {old}={new}" for old, new in plan.request.namespaces)
    return f"drkit restore --to {plan.target}{point} --only {source}{renames}"


def parse_cluster_name(text: str) -> PostgresCluster:
    """Parse a CloudNativePG cluster name of the form ``NAMESPACE/NAME``."""
    namespace, _, name = text.partition("/")
    return PostgresCluster(namespace, name)


def planned_databases(context: RestoreContext, postgres: PostgresCluster) -> dict[str, dict[str, Any]]:
    """Return the descriptor details of the databases that the plan restores into a cluster, by name."""
    loads = context.plan.details_of(f"{cluster_plan.POD_PREFIX}load", DatabaseDetails)
    return {load.database: context.sources[load.source].details for load in loads if load.cluster == str(postgres)}
