"""Models of the ``schedule`` and ``metrics`` sections, which configure unattended jobs."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, model_validator

from drkit.config.sections import Model
from drkit.config.time_formats import Cron, Seconds, Zone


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


class ScheduleConfig(Model):
    """Scheduled jobs other than backups, which are scheduled on their vaults. ``null`` disables a job."""

    external: bool = False
    """Install no scheduler, because cron or another machine runs the jobs. This is the risk ``external-schedule``."""
    time_zone: Zone = "UTC"
    """Applies to all schedules, including those of the vaults."""
    limit: Seconds = Field(default=12 * 3600.0, gt=0)
    """The default time limit of a job. With ``volumes``, the cluster's backup and the verifications have none."""
    copies: JobConfig | None = JobConfig(cron="45 3 * * *")
    """Runs ``drkit copy``, if ``copies`` names a bucket. For weekly copies, use ``45 3 * * 0``."""
    copy_wal: JobConfig | None = JobConfig(cron="20 * * * *")
    """Copies new WAL and base backups, if a copy has ``wal: true``."""
    prune: JobConfig | None = JobConfig(cron="30 4 * * *")
    """Runs ``drkit prune``, which applies the retention policies."""
    verify: JobConfig | None = JobConfig(cron="0 5 * * 1-6")
    """Runs ``drkit verify``, which compares archives with their checksums."""
    verify_deep: JobConfig | None = JobConfig(cron="0 5 * * 0")
    """Includes a normal verification, which is why ``verify`` skips Sundays."""
    harden: HardenJob | None = HardenJob(cron="*/15 * * * *")
    """Runs only if patches are declared."""
    reap: JobConfig | None = JobConfig(cron="10 * * * *")
    """Removes expired and abandoned rehearsals. Runs only if a target supports rehearsals."""
    check: JobConfig | None = JobConfig(cron="45 5 * * *")
    """Checks that Hetzner can provide the targets' machines: types and images retire within three months."""
    notify: JobConfig | None = JobConfig(cron="15 7 * * *")
    """Runs ``drkit notify``, if ``notify.urls`` is set. It reports the risks that fail no job, such as a new claim."""
    drills: DrillJob | None = None
    rehearsal: JobConfig | None = JobConfig(cron="30 7 * * *")
    """Rehearses if that is due: monthly, and after a change that matters. Runs only with a ``rehearsal.budget``."""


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


class MetricsConfig(Model):
    """Where ``drkit schedule`` publishes metrics after each job."""

    push: Annotated[str, AfterValidator(validate_gateway_url)] | None = None
    """The URL of a Pushgateway."""
    textfile: Path | None = None
    """For node_exporter's textfile collector: ``NAME.prom``."""
