"""The settings that determine how long an outage lasts, and their ``--what-if`` overrides."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields, is_dataclass, replace
from typing import Any, Final, TypeVar

from drkit.common.config.time_formats import try_parse_duration
from drkit.common.errors import UsageError

T = TypeVar("T")

OVERRIDE_KEYS: Final[Mapping[str, tuple[str, str]]] = {
    "node.grace": ("NodeLoss", "grace"),
    "node.heartbeat": ("NodeLoss", "heartbeat"),
    "node.period": ("NodeLoss", "period"),
    "lb.interval": ("HealthCheckTiming", "interval"),
    "lb.timeout": ("HealthCheckTiming", "timeout"),
    "lb.retries": ("HealthCheckTiming", "retries"),
    "toleration": ("WorkloadTiming", "eviction"),
    "operator.toleration": ("OperatorTiming", "eviction"),
    "operator.lease": ("OperatorTiming", "lease"),
    "operator.retry": ("OperatorTiming", "retry"),
    "cnpg.failover-delay": ("DatabaseTiming", "failover_delay"),
    "cnpg.lease": ("DatabaseTiming", "lease"),
    "pooler.connect-timeout": ("PoolerTiming", "connect_timeout"),
    "pooler.login-retry": ("PoolerTiming", "login_retry"),
    "pooler.nxdomain-ttl": ("PoolerTiming", "nxdomain_ttl"),
    "dns.ttl": ("TimingSettings", "dns_ttl"),
}
"""The class name and field that each key overrides, in all instances of the class."""
_MINIMUMS: Final = {"lb.interval": 3, "lb.timeout": 1, "lb.retries": 1}
"""Hetzner's limits for a health check."""


@dataclass(frozen=True)
class TimingValue:
    """A value, in seconds unless it is a count, and its origin: a field of an object, or a default."""

    value: float
    origin: str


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

    heartbeat: TimingValue
    period: TimingValue
    grace: TimingValue


@dataclass(frozen=True, kw_only=True)
class HealthCheckTiming:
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
    interval: TimingValue
    timeout: TimingValue
    retries: TimingValue
    proxy: bool = False

    @property
    def threshold(self) -> float:
        """The number of checks that change a target's state. It takes one even with ``retries: 0``."""
        return max(1.0, self.retries.value)


@dataclass(frozen=True)
class KubeletProbeTiming:
    """The timing and failure threshold of a readiness or liveness probe."""

    period: TimingValue
    failures: TimingValue
    timeout: TimingValue
    delay: TimingValue


@dataclass(frozen=True, kw_only=True)
class WorkloadTiming:
    """Settings of a Deployment, StatefulSet or DaemonSet.

    Attributes:
        nodes: the node of each pod.
        eviction: how long pods stay on a lost node; infinite if they are never replaced.
        ingress: whether the workload is an ingress controller.
        database_services: ``namespace/name`` of the PostgreSQL services that its configuration refers to.
    """

    kind: str
    namespace: str
    name: str
    replicas: int
    nodes: tuple[str, ...]
    eviction: TimingValue
    readiness: KubeletProbeTiming | None = None
    liveness: KubeletProbeTiming | None = None
    ingress: bool = False
    database_services: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


@dataclass(frozen=True, kw_only=True)
class OperatorTiming:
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
    lease: TimingValue
    retry: TimingValue
    eviction: TimingValue


@dataclass(frozen=True, kw_only=True)
class Standbys:
    """The parameters from which CloudNativePG builds ``synchronous_standby_names``.

    Attributes:
        number: how many standbys a commit waits for.
        listed: how many of the cluster's instances are candidates at most; None for all.
        external: how many candidates are outside the cluster.
    """

    number: int = 1
    listed: int | None = None
    external: int = 0


@dataclass(frozen=True)
class DatabaseTiming:
    """Settings of a PostgreSQL cluster.

    Attributes:
        nodes: the node of each instance.
        primary: the primary's node; empty if unknown.
        failover_delay: how long a primary may be unhealthy before it is replaced.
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
    failover_delay: TimingValue
    status_timeout: TimingValue
    lease: TimingValue | None = None
    lease_retry: TimingValue | None = None
    synchronous: str = ""
    standbys: Standbys = Standbys()

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


@dataclass(frozen=True)
class PoolerTiming:
    """Settings of a PgBouncer pooler.

    Attributes:
        database: ``namespace/name`` of the PostgreSQL cluster.
        role: ``rw`` or ``ro``.
        login_retry: the pause after a failed connection attempt.
        nxdomain_ttl: how long a failed DNS lookup is cached.
    """

    namespace: str
    name: str
    database: str
    role: str
    nodes: tuple[str, ...]
    connect_timeout: TimingValue
    login_retry: TimingValue
    nxdomain_ttl: TimingValue

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


@dataclass(frozen=True)
class IngressRoute:
    """A host and path of an Ingress, and ``namespace/name`` of the workload that serves them."""

    host: str
    path: str
    workload: str


@dataclass(frozen=True)
class TimingSettings:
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
    election: TimingValue
    checks: tuple[HealthCheckTiming, ...] = ()
    workloads: tuple[WorkloadTiming, ...] = ()
    routes: tuple[IngressRoute, ...] = ()
    databases: tuple[DatabaseTiming, ...] = ()
    poolers: tuple[PoolerTiming, ...] = ()
    operator: OperatorTiming | None = None
    dns_ttl: TimingValue | None = None
    addresses: tuple[tuple[str, str], ...] = ()

    def as_json(self) -> dict[str, Any]:
        return {key: _replace_infinity(value) for key, value in asdict(self).items()}


def _replace_infinity(value: Any) -> Any:
    """Replace infinity, which JSON cannot represent, with None."""
    if isinstance(value, dict):
        return {key: _replace_infinity(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_replace_infinity(item) for item in value]
    return None if value == float("inf") else value


def parse_overrides(overrides: str) -> dict[str, TimingValue]:
    """Parse comma-separated ``key=value`` pairs whose values are durations or counts.

    Raises:
        UsageError: the syntax is invalid, a key is unknown or a value is out of range.
    """
    parsed = {}
    for pair in filter(None, (item.strip() for item in overrides.split(","))):
        key, equals, text = (part.strip() for part in pair.partition("="))
        value = try_parse_duration(text)
        if not equals or value is None:
            raise UsageError(f"--what-if: cannot parse {pair!r}", "example: lb.interval=3s,node.grace=16s")
        if key not in OVERRIDE_KEYS:
            raise UsageError(
                f"--what-if: unknown setting {key!r}", f"valid settings: {', '.join(sorted(OVERRIDE_KEYS))}"
            )
        if value < _MINIMUMS.get(key, 0):
            raise UsageError(
                f"--what-if: invalid health check: {pair}",
                "Hetzner requires at least an interval of 3 s, a timeout of 1 s and one retry",
            )
        if key.startswith("node.") and value <= 0:
            raise UsageError(f"--what-if: {key} must be greater than zero")
        parsed[key] = TimingValue(value, f"--what-if {key}={text}")
    return parsed


def apply_overrides(settings: TimingSettings, overrides: str) -> TimingSettings:
    """Return the settings with the ``--what-if`` overrides applied.

    Raises:
        UsageError: an override is malformed, out of range, or names a setting that the cluster does not have.
    """
    changed = settings
    for key, setting in parse_overrides(overrides).items():
        before, changed = changed, _override(changed, *OVERRIDE_KEYS[key], setting)
        if before == changed:
            raise UsageError(f"--what-if: this cluster has no {key}", "remove this override")
    return replace(changed, checks=tuple(map(_cap_timeout, changed.checks)))


def _override(value: T, owner: str, field: str, setting: TimingValue) -> T:
    """Replace a field recursively, wherever it is already set."""
    if isinstance(value, tuple):
        return tuple(_override(member, owner, field, setting) for member in value)  # type: ignore[return-value]
    if isinstance(value, TimingValue) or not is_dataclass(value) or isinstance(value, type):
        return value
    changes: dict[str, Any] = {}
    for member in fields(value):
        current = getattr(value, member.name)
        matches = type(value).__name__ == owner and member.name == field and current is not None
        changes[member.name] = setting if matches else _override(current, owner, field, setting)
    return replace(value, **changes)


def _cap_timeout(check: HealthCheckTiming) -> HealthCheckTiming:
    """Cap the timeout at the interval (Hetzner Cloud API: health check)."""
    interval = check.interval
    if check.timeout.value > interval.value:
        return replace(check, timeout=TimingValue(interval.value, f"capped at the interval: {interval.origin}"))
    return check
