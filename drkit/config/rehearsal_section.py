"""Models of the section ``rehearsal``. A *rehearsal* is an isolated rebuild on new machines, judged and removed."""

from __future__ import annotations

from pydantic import Field

from drkit.config.sections import Model


class RehearsalCheck(Model):
    """A command of your own that must succeed in the rebuilt application."""

    workload: str = Field(pattern=r"^[a-z0-9-]+/[a-z0-9][a-z0-9.-]*$")
    """The workload in whose pod the command runs, as ``NAMESPACE/NAME``."""
    command: list[str] = Field(min_length=1)
    """The program and its arguments."""


class RehearsalConfig(Model):
    """The rebuilds on new machines that prove that the cluster comes back."""

    budget: float | None = Field(default=None, ge=0, allow_inf_nan=False)
    """What scheduled rehearsals may cost per month, in the provider's currency. 0 declines; unset, ``init`` asks."""
    to: str | None = None
    """The target that creates the machines. Default: the one for a rebuild."""
    allow: list[str] = []
    """The destinations outside the rehearsal that its workloads may reach."""
    checks: list[RehearsalCheck] = []
    """Further conditions for an application to pass."""
