"""Models of the ``schedule``, ``cronjobs`` and ``metrics`` sections, which configure unattended jobs."""

from __future__ import annotations

from ipaddress import IPv4Network, IPv6Network
from pathlib import Path
from typing import Annotated, Any, Literal, Self
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, model_validator

from drkit import __version__
from drkit.common.config.sections import Model
from drkit.common.config.time_formats import Cron, Seconds, Zone

NAMESPACE_PATTERN = r"^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$"
"""An RFC 1123 label."""
Port = Annotated[int, Field(ge=1, le=65535)]


class JobConfig(Model):
    """The schedule of a job. A plain string is short for ``{cron: …}``."""

    cron: Cron
    """Minute, hour, day of month, month and day of week. Sunday is 0."""
    limit: Seconds | None = Field(default=None, gt=0)
    """The time after which the job is stopped."""

    @model_validator(mode="before")
    @classmethod
    def _expand_shorthand(cls, value: Any) -> Any:
        return {"cron": value} if isinstance(value, str) else value


class DrillJob(JobConfig):
    """The schedule and suite of automatic drills."""

    suite: str = Field(default="nightly", pattern=r"^[A-Za-z0-9][A-Za-z0-9_-]*$")
    """The suite of scenarios to run, as in ``drkit drill run --suite``."""


class HardenJob(JobConfig):
    """The schedule for reapplying the declared patches."""

    plan: bool = False
    """Whether to only report drift."""


class RehearsalJob(JobConfig):
    """The schedule and options of restore rehearsals."""

    mode: Literal["etcd", "manifests"] | None = None
    """``etcd``, the default, is not allowed with ``to``: the copy would share the live cluster's identity."""
    to: str | None = None
    """The target for the newest recovery point. If unset, a disposable cluster is lost and restored instead."""
    lifetime: Seconds = Field(default=4 * 3600.0, ge=60)
    """The time after which ``reap`` removes the rehearsal, to limit server costs."""

    @model_validator(mode="after")
    def _reject_etcd_mode_on_target(self) -> Self:
        if self.to is not None and self.mode == "etcd":
            raise ValueError("expected mode: manifests, or no mode: etcd is rehearsed only without `to`")
        return self


class ScheduleConfig(Model):
    """Scheduled jobs other than backups, which are scheduled on their vaults. ``null`` disables a job."""

    external: bool = False
    """Tells ``drkit status`` that cron or another machine runs the jobs."""
    time_zone: Zone = "UTC"
    """Applies to all schedules, including those of the vaults."""
    limit: Seconds = Field(default=12 * 3600.0, gt=0)
    """The default time limit of a job."""
    prune: JobConfig | None = JobConfig(cron="30 4 * * *")
    """Runs ``drkit prune``, which applies the retention policies."""
    verify: JobConfig | None = JobConfig(cron="0 5 * * 1-6")
    """Runs ``drkit verify``, which compares archives with their checksums."""
    verify_deep: JobConfig | None = JobConfig(cron="0 5 * * 0")
    """Includes a normal verification, which is why ``verify`` skips Sundays."""
    harden: HardenJob | None = HardenJob(cron="*/15 * * * *")
    """Runs only if patches are declared."""
    reap: JobConfig | None = JobConfig(cron="10 * * * *")
    """Removes expired rehearsals. Runs only if a target supports rehearsals."""
    check: JobConfig | None = JobConfig(cron="45 5 * * *")
    """Runs ``drkit check --targets``, if a target is at Hetzner: types and images retire within three months."""
    notify: JobConfig | None = JobConfig(cron="15 7 * * *")
    """Runs ``drkit notify``, if ``notify.urls`` is set. It reports the risks that fail no job, such as a new claim."""
    drills: DrillJob | None = None
    rehearsal: RehearsalJob | None = None


class CronJobsConfig(Model):
    """Settings for ``drkit cronjobs render``. The jobs have the same schedules as with ``drkit schedule``."""

    image: str = Field(default=f"drkit:{__version__}", pattern=r"^[a-z0-9][A-Za-z0-9._/:@-]*$")
    """The drkit container image that the pods run."""
    namespace: str = Field(default="drkit", pattern=NAMESPACE_PATTERN)
    """The namespace of the CronJobs and their Secrets. It must not contain a database that is backed up."""
    api: list[IPv4Network | IPv6Network] = []
    """Addresses of the API's Service and the servers. If empty, pods may reach any address on the API's ports."""
    api_port: Port = 6443
    """The servers' ``https-listen-port``. Pods may reach the API on this port and on 443."""
    storage: str = Field(default="2Gi", pattern=r"^[1-9]\d{0,5}[MGT]i$")
    """Size of the volume for Borg's cache and drkit's state."""
    stateless: bool = False
    """Whether backups keep cache and state in the pod, so that no local-path claim ties them to a node."""
    storage_class: str | None = None
    """The StorageClass of the jobs' volumes. Default: the cluster's default class."""
    scratch: str = Field(default="20Gi", pattern=r"^[1-9]\d{0,5}[MGT]i$")
    """Scratch space for the largest database that a deep verification restores."""
    ports: list[Port] = [443]
    """Egress ports for notifications and pings."""
    database_ports: list[Port] = [5432]
    """Egress ports for external databases. They cannot be derived, because connection strings are secret."""


def validate_gateway_url(url: str) -> str:
    """Validate a Pushgateway URL and return it unchanged.

    Raises:
        ValueError: the URL is invalid or has credentials, which would be visible in the process list.
    """
    parts = urlsplit(url)
    if parts.scheme not in {"http", "https"} or not parts.hostname:
        raise ValueError("expected http://HOST:PORT, or https")
    if parts.username is not None or parts.password is not None:
        raise ValueError("expected no user name or password in the URL: use a proxy that adds them")
    _ = parts.port  # raises ValueError for an invalid port
    return url


class MetricsScope(Model):
    """The subset of metrics that one pod publishes. Set by ``drkit cronjobs render``."""

    name: str
    """The pod's job, which has its own Pushgateway group."""
    vaults: list[str] = []
    """The vaults that the pod sees completely. Each has its own group, which includes its sources."""


class MetricsConfig(Model):
    """Where ``drkit schedule`` publishes metrics after each job."""

    push: Annotated[str, AfterValidator(validate_gateway_url)] | None = None
    """The URL of a Pushgateway."""
    textfile: Path | None = None
    """For node_exporter's textfile collector: ``NAME.prom``."""
    part: MetricsScope | None = None

    @property
    def port(self) -> int | None:
        """The Pushgateway's port."""
        if self.push is None:
            return None
        parts = urlsplit(self.push)
        return parts.port or {"http": 80, "https": 443}[parts.scheme]
