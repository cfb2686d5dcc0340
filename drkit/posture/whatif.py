"""Overrides of timing settings from ``--what-if``, such as ``lb.interval=3s,node.grace=16s``."""

from __future__ import annotations

from dataclasses import fields, is_dataclass, replace
from typing import TYPE_CHECKING, Any, Final, TypeVar

from drkit.config.times import length
from drkit.errors import UsageError
from drkit.posture.settings import Check, NodeLoss, Setting, Settings

if TYPE_CHECKING:
    from collections.abc import Mapping

T = TypeVar("T")

KEYS: Final[Mapping[str, tuple[str, str]]] = {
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
    "cnpg.switchover-delay": ("DatabaseTiming", "switchover_delay"),
    "cnpg.lease": ("DatabaseTiming", "lease"),
    "pooler.connect-timeout": ("PoolerTiming", "connect_timeout"),
    "pooler.login-retry": ("PoolerTiming", "login_retry"),
    "pooler.nxdomain-ttl": ("PoolerTiming", "unresolved"),
    "dns.ttl": ("TimingSettings", "dns_ttl"),
}
"""The class name and field that each key overrides, in all instances of the class."""
_SHORTEST_INTERVAL: Final = 3.0
_SHORTEST_TIMEOUT: Final = 1.0


def asked(wished: str) -> dict[str, Setting]:
    """Parse comma-separated ``key=value`` pairs whose values are durations or counts.

    Raises:
        UsageError: the syntax is invalid or a key is unknown.
    """
    parsed = {}
    for pair in filter(None, (item.strip() for item in wished.split(","))):
        key, equals, text = (part.strip() for part in pair.partition("="))
        value = length(text)
        if not equals or value is None:
            raise UsageError(f"--what-if: cannot parse {pair!r}", "example: lb.interval=3s,node.grace=16s")
        if key not in KEYS:
            raise UsageError(f"--what-if: unknown setting {key!r}", f"valid settings: {', '.join(sorted(KEYS))}")
        parsed[key] = Setting(value, f"--what-if {key}={text}")
    return parsed


def what_if(settings: Settings, wished: str) -> Settings:
    """Return the settings with the ``--what-if`` overrides applied.

    Raises:
        UsageError: an override is malformed, out of range, or names a setting that the cluster does not have.
    """
    changed = settings
    for key, setting in asked(wished).items():
        before, changed = changed, _changed(changed, *KEYS[key], setting)
        if before == changed:
            raise UsageError(f"--what-if: this cluster has no {key}", "remove this override")
    return replace(_seen(changed), checks=tuple(map(_possible, changed.checks)))


def _changed(value: T, owner: str, field: str, setting: Setting) -> T:
    """Replace a field recursively, wherever it is already set."""
    if isinstance(value, tuple):
        return tuple(_changed(member, owner, field, setting) for member in value)  # type: ignore[return-value]
    if isinstance(value, Setting) or not is_dataclass(value) or isinstance(value, type):
        return value
    changes: dict[str, Any] = {}
    for member in fields(value):
        current = getattr(value, member.name)
        matches = type(value).__name__ == owner and member.name == field and current is not None
        changes[member.name] = setting if matches else _changed(current, owner, field, setting)
    return replace(value, **changes)


def _possible(check: Check) -> Check:
    """Enforce Hetzner's limits and cap the timeout at the interval (Hetzner Cloud API: health check)."""
    interval, timeout = check.interval, check.timeout
    if interval.value < _SHORTEST_INTERVAL or timeout.value < _SHORTEST_TIMEOUT or check.retries.value < 1:
        raise UsageError(
            f"--what-if: invalid health check: interval {interval.value:g} s, timeout {timeout.value:g} s,"
            f" {check.retries.value:g} retries",
            "Hetzner requires at least an interval of 3 s, a timeout of 1 s and one retry",
        )
    if timeout.value > interval.value:
        return replace(check, timeout=Setting(interval.value, f"capped at the interval: {interval.where}"))
    return check


def _seen(settings: Settings) -> Settings:
    loss: NodeLoss = settings.loss
    if min(loss.grace.value, loss.heartbeat.value, loss.period.value) <= 0:
        raise UsageError("--what-if: node.grace, node.heartbeat and node.period must be greater than zero")
    return settings
