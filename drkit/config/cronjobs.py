"""What ``drkit.yaml`` says of the jobs that Kubernetes runs, as frozen values."""

from __future__ import annotations

from ipaddress import IPv4Network, IPv6Network
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field

from drkit import __version__

NAMESPACE = r"^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$"
"""An RFC 1123 label."""
Port = Annotated[int, Field(ge=1, le=65535)]


class CronJobs(BaseModel):
    """Settings for ``drkit cronjobs render``. The jobs have the same schedules as with ``drkit schedule``."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    image: str = Field(default=f"drkit:{__version__}", pattern=r"^[a-z0-9][A-Za-z0-9._/:@-]*$")
    namespace: str = Field(default="drkit", pattern=NAMESPACE)
    api: list[IPv4Network | IPv6Network] = []
    """Addresses of the API's Service and the servers. If empty, pods may reach any address on 443 and 6443."""
    storage: str = Field(default="2Gi", pattern=r"^[1-9]\d{0,5}[MGT]i$")
    """Size of the volume for Borg's cache and drkit's state."""
    roam: bool = False
    """Whether backups keep cache and state in the pod, so that no local-path claim ties them to a node."""
    storage_class: str | None = None
    scratch: str = Field(default="20Gi", pattern=r"^[1-9]\d{0,5}[MGT]i$")
    """Scratch space for the largest database that a deep verification restores."""
    ports: list[Port] = [443]
    """Egress ports for notifications and pings."""
    database_ports: list[Port] = [5432]
    """Egress ports for external databases. They cannot be derived, because connection strings are secret."""
    shares: int = Field(default=1, ge=1, le=100)
    """Number of pods across which a namespace's databases are distributed. Each has its own repository."""
