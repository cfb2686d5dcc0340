"""The settings that determine how long an outage lasts, and their ``--what-if`` overrides."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any


@dataclass(frozen=True)
class Setting:
    """A value, in seconds unless it is a count, and its origin: a field of an object, or a default."""

    value: float
    where: str


@dataclass(frozen=True)
class NodeLoss:
    """Settings for the detection of a lost node.

    Attributes:
        heartbeat: the kubelet's lease renewal interval, a quarter of the lease duration of 40 s
            (pkg/kubelet/kubelet.go, ``nodeLeaseRenewIntervalFraction``). ``node-status-update-frequency`` does not
            affect it.
        period: ``node-monitor-period``.
        grace: ``node-monitor-grace-period``.
    """

    heartbeat: Setting
    period: Setting
    grace: Setting


@dataclass(frozen=True)
class Check:
    """The health check of one load balancer port.

    Attributes:
        targets: node names.
        retries: the number of consecutive failures that mark a target as unhealthy.
        proxy: whether PROXY protocol is enabled.
    """

    balancer: str
    port: int
    destination: int
    targets: tuple[str, ...]
    interval: Setting
    timeout: Setting
    retries: Setting
    proxy: bool = False


@dataclass(frozen=True)
class ProbeTimes:
    """The timing and failure threshold of a readiness or liveness probe."""

    period: Setting
    failures: Setting
    timeout: Setting
    delay: Setting


@dataclass(frozen=True)
class Workload:
    """Settings of a Deployment, StatefulSet or DaemonSet.

    Attributes:
        nodes: the node of each pod.
        eviction: how long pods stay on a lost node; infinite if they are never replaced.
        termination: the termination grace period.
        ingress: whether the workload is an ingress controller.
        asks: ``namespace/name`` of the PostgreSQL services that its configuration refers to.
    """

    kind: str
    namespace: str
    name: str
    replicas: int
    nodes: tuple[str, ...]
    eviction: Setting
    termination: Setting
    readiness: ProbeTimes | None = None
    liveness: ProbeTimes | None = None
    ingress: bool = False
    asks: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


@dataclass(frozen=True)
class Operator:
    """Settings of the CloudNativePG operator.

    Attributes:
        stand_in: whether this is the lab's stand-in.
        nodes: the node of each pod.
        leader: the node of the leader; empty if unknown.
        lease: the duration of the leader election lease.
        retry: the interval between attempts to acquire the lease.
        eviction: how long pods stay on a lost node.
    """

    name: str
    stand_in: bool
    replicas: int
    nodes: tuple[str, ...]
    leader: str
    lease: Setting
    retry: Setting
    eviction: Setting


@dataclass(frozen=True, kw_only=True)
class Standbys:
    """What CloudNativePG writes into ``synchronous_standby_names``.

    Attributes:
        number: how many standbys a commit waits for.
        listed: how many of the cluster's instances are candidates at most; None for all.
        external: how many candidates are outside the cluster.
    """

    number: int = 1
    listed: int | None = None
    external: int = 0


@dataclass(frozen=True)
class Database:
    """Settings of a PostgreSQL cluster.

    Attributes:
        nodes: the node of each instance.
        primary: the primary's node; empty if unknown.
        failover_delay: how long a primary may be unhealthy before it is replaced.
        switchover_delay: the time allowed for a graceful shutdown of the primary.
        status_timeout: how long the operator waits for an instance's status.
        lease: how long the primary's lease delays a promotion; None without a lease.
        lease_retry: the interval between attempts to acquire the lease.
        synchronous: ``required`` or ``preferred``; empty for asynchronous replication.
    """

    namespace: str
    name: str
    instances: int
    nodes: tuple[str, ...]
    primary: str
    failover_delay: Setting
    switchover_delay: Setting
    status_timeout: Setting
    lease: Setting | None = None
    lease_retry: Setting | None = None
    synchronous: str = ""
    standbys: Standbys = Standbys()

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


@dataclass(frozen=True)
class Pooler:
    """Settings of a PgBouncer pooler.

    Attributes:
        database: ``namespace/name`` of the PostgreSQL cluster.
        role: ``rw`` or ``ro``.
        login_retry: the pause after a failed connection attempt.
        unresolved: how long a failed DNS lookup is cached.
    """

    namespace: str
    name: str
    database: str
    role: str
    nodes: tuple[str, ...]
    connect_timeout: Setting
    login_retry: Setting
    unresolved: Setting


@dataclass(frozen=True)
class Route:
    """A host and path of an Ingress, and ``namespace/name`` of the workload that serves them."""

    host: str
    path: str
    workload: str


@dataclass(frozen=True)
class Settings:
    """All settings of a cluster that determine outage durations.

    Attributes:
        version: the Kubernetes version of the servers.
        servers: names of the control-plane nodes.
        etcd: the number of embedded etcd members.
        election: etcd's election timeout.
        dns_ttl: the longest TTL of the records that point at the cluster.
        addresses: pairs of address and node name.
    """

    version: str
    servers: tuple[str, ...]
    agents: tuple[str, ...]
    etcd: int
    loss: NodeLoss
    election: Setting
    checks: tuple[Check, ...] = ()
    workloads: tuple[Workload, ...] = ()
    routes: tuple[Route, ...] = ()
    databases: tuple[Database, ...] = ()
    poolers: tuple[Pooler, ...] = ()
    operator: Operator | None = None
    dns_ttl: Setting | None = None
    addresses: tuple[tuple[str, str], ...] = ()

    def as_json(self) -> dict[str, Any]:
        return {key: _finite(value) for key, value in asdict(self).items()}


def _finite(value: Any) -> Any:
    """Replace infinity, which JSON cannot represent, with None."""
    if isinstance(value, dict):
        return {key: _finite(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(item) for item in value]
    return None if value == float("inf") else value
