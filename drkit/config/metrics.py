"""What ``drkit.yaml`` says of metrics: who gets them after each job, as frozen values."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated
from urllib.parse import urlsplit

from pydantic import AfterValidator, BaseModel, ConfigDict


def gateway(url: str) -> str:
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


class Part(BaseModel):
    """The subset of metrics that one pod publishes. Set by ``drkit cronjobs render``."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: str
    """The pod's job, which has its own Pushgateway group."""
    vaults: list[str] = []
    """The vaults that the pod sees completely. Each has its own group, which includes its sources."""


class Metrics(BaseModel):
    """Where ``drkit schedule`` publishes metrics after each job."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    push: Annotated[str, AfterValidator(gateway)] | None = None
    """The URL of a Pushgateway."""
    textfile: Path | None = None
    """For node_exporter's textfile collector: ``NAME.prom``."""
    part: Part | None = None

    @property
    def port(self) -> int | None:
        """The Pushgateway's port."""
        if self.push is None:
            return None
        parts = urlsplit(self.push)
        return parts.port or {"http": 80, "https": 443}[parts.scheme]
