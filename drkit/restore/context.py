"""The inputs shared by the steps of a cluster restore, and lookups in its plan."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.cluster.cnpg import PostgresCluster
from drkit.restore.plan import cluster_plan

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.cluster.volume_claims import Claim
    from drkit.common.clock import Clock
    from drkit.common.config.model import Config
    from drkit.common.progress import Reporter
    from drkit.points.descriptor import SourceEntry
    from drkit.postgres.connection import Dsn
    from drkit.restore.engine.step_graph import RestorePlan
    from drkit.vault.vault import Vault


_LOOPBACK_HOSTS = frozenset({"localhost", "127.0.0.1", "::1"})


@dataclass(frozen=True)
class RestoreContext:
    """The inputs shared by all steps of a cluster restore.

    Attributes:
        sources: the sources that the plan reads, with full details, by name.
        dsns: the connection strings of the target's external databases, by name.
        old_is_dead: ``--old-is-dead`` was given for this attempt. The plan records it for the first attempt.
        accept_incomplete: continue even if something, such as an image, is unavailable.
        switch_off: the remaining servers of the old cluster may be powered off.
    """

    plan: RestorePlan
    config: Config
    vaults: Mapping[str, Vault]
    sources: Mapping[str, SourceEntry]
    dsns: Mapping[str, Dsn]
    old_is_dead: bool
    clock: Clock
    reporter: Reporter
    accept_incomplete: bool = False
    switch_off: bool = False


def database_hosts(context: RestoreContext) -> tuple[str, ...]:
    """Return the remote host names in the connection strings of the target's databases."""
    hosts = (dsn.parameters.get("host", "") for dsn in context.dsns.values())
    return tuple(sorted({host for host in hosts if host and not host.startswith("/") and host not in _LOOPBACK_HOSTS}))


def volume_claims(details: Mapping[str, Any]) -> frozenset[Claim]:
    """Return the claims that a step's details list for restoring."""
    parts = (claim.partition("/") for claim in details.get("volumes", ()))
    return frozenset((namespace, name) for namespace, _, name in parts)


def parse_cluster_name(text: str) -> PostgresCluster:
    """Parse a CloudNativePG cluster name of the form ``NAMESPACE/NAME``."""
    namespace, _, name = text.partition("/")
    return PostgresCluster(namespace, name)


def planned_databases(context: RestoreContext, postgres: PostgresCluster) -> dict[str, Mapping[str, Any]]:
    """Return the descriptor details of the databases that the plan restores into a cluster, by name."""
    action = f"{cluster_plan.POD_PREFIX}load"
    steps = [step for step in context.plan.steps if step.action == action and step.details["cluster"] == str(postgres)]
    return {step.details["database"]: context.sources[step.details["source"]].details for step in steps}
