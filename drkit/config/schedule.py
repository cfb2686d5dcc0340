"""Models of the ``schedule``, ``cronjobs`` and ``metrics`` sections, which configure unattended jobs."""

from __future__ import annotations

from typing import Any, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, model_validator

from drkit.config.cron import Cron, Zone
from drkit.config.times import Seconds


class Job(BaseModel):
    """The schedule of a job. A plain string is short for ``{cron: …}``."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    cron: Cron
    limit: Seconds | None = Field(default=None, gt=0)
    """The time after which the job is stopped."""

    @model_validator(mode="before")
    @classmethod
    def _text_alone(cls, value: Any) -> Any:
        return {"cron": value} if isinstance(value, str) else value


class DrillJob(Job):
    """The schedule and suite of automatic drills."""

    suite: str = Field(default="nightly", pattern=r"^[A-Za-z0-9][A-Za-z0-9_-]*$")


class HardenJob(Job):
    """The schedule for reapplying the declared patches."""

    plan: bool = False
    """Whether to only report drift."""


class RehearsalJob(Job):
    """The schedule and options of restore rehearsals."""

    mode: Literal["etcd", "manifests"] | None = None
    """``etcd``, the default in a lab, is not allowed elsewhere: the copy would share the live cluster's identity."""
    to: str | None = None
    """The target for the newest recovery point. If unset, a lab cluster is destroyed and restored instead."""
    lifetime: Seconds = Field(default=4 * 3600.0, ge=60)
    """The time after which ``reap`` removes the rehearsal, to limit server costs."""

    @model_validator(mode="after")
    def _no_twin(self) -> Self:
        if self.to is not None and self.mode == "etcd":
            raise ValueError("expected mode: manifests, or no mode: etcd is rehearsed in a lab, without `to`")
        return self


class Schedule(BaseModel):
    """Scheduled jobs other than backups, which are scheduled on their vaults. ``null`` disables a job."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    time_zone: Zone = "UTC"
    """Applies to all schedules, including those of the vaults."""
    limit: Seconds = Field(default=12 * 3600.0, gt=0)
    """The default time limit of a job."""
    prune: Job | None = Job(cron="30 4 * * *")
    verify: Job | None = Job(cron="0 5 * * 1-6")
    verify_deep: Job | None = Job(cron="0 5 * * 0")
    """Includes a normal verification, which is why ``verify`` skips Sundays."""
    harden: HardenJob | None = HardenJob(cron="*/15 * * * *")
    """Runs only if patches are declared."""
    reap: Job | None = Job(cron="10 * * * *")
    """Removes expired rehearsals. Runs only if a target supports rehearsals."""
    check: Job | None = Job(cron="45 5 * * *")
    """Runs ``drkit check --targets``, if a target is at Hetzner: types and images retire within three months."""
    drills: DrillJob | None = None
    rehearsal: RehearsalJob | None = None
