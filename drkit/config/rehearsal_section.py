"""Models of the section ``rehearsal``. A *rehearsal* is an isolated rebuild on new machines, judged and removed."""

from __future__ import annotations

import re
from ipaddress import ip_network
from typing import Annotated, NamedTuple

from pydantic import AfterValidator, Field

from drkit.config.sections import Model
from drkit.config.time_formats import Seconds

_WITH_PORT = re.compile(r"(?:\[(?P<ipv6>.+)\]|(?P<other>[^:]+)):(?P<port>[1-9][0-9]{0,4})")
_HOST_NAME = re.compile(r"([a-z0-9_-]{1,63}\.)*[a-z][a-z0-9-]{0,62}")
_MAX_PORT = 65535


class Destination(NamedTuple):
    """An entry of ``allow``. ``host`` is a name, or a range such as ``192.0.2.7/32``."""

    host: str
    port: int | None

    @property
    def is_name(self) -> bool:
        return "/" not in self.host


def parse_destination(text: str) -> Destination:
    """Parse a name, an address or a range, with an optional port. Raise ``ValueError`` for anything else."""
    problem = "expected a name, an address or a range, with an optional port, such as api.example.com:443"

    host = text.lower()
    port = None
    if parts := _WITH_PORT.fullmatch(host):
        host = parts["ipv6"] or parts["other"]
        port = int(parts["port"])

    has_zone = "%" in host
    if has_zone or (port and port > _MAX_PORT):
        raise ValueError(problem)
    if _HOST_NAME.fullmatch(host):
        return Destination(host, port)

    try:
        return Destination(str(ip_network(host)), port)
    except ValueError as error:
        raise ValueError(problem) from error


def _check_destination(text: str) -> str:
    parse_destination(text)
    return text


class RehearsalCheck(Model):
    """A command of your own that must succeed in the rebuilt application."""

    workload: str = Field(pattern=r"^[a-z0-9-]+/[a-z0-9][a-z0-9.-]*$")
    """The workload in whose pod the command runs, as ``NAMESPACE/NAME``."""
    command: list[str] = Field(min_length=1)
    """The program and its arguments. It is repeated until it exits with 0. The container needs ``sh``."""


class RehearsalConfig(Model):
    """The rebuilds on new machines that prove that the cluster comes back."""

    budget: float | None = Field(default=None, ge=0, allow_inf_nan=False)
    """What scheduled rehearsals may cost per month, in the provider's currency. 0 declines; unset, ``init`` asks."""
    to: str | None = None
    """The target that creates the machines. Default: the one for a rebuild."""
    allow: list[Annotated[str, AfterValidator(_check_destination)]] = []
    """What the workloads may reach, with production's credentials: ``api.example.com:443``, ``192.0.2.0/24``."""
    timeout: Seconds = 600.0
    """How long the applications may take to work, once the cluster is rebuilt or upgraded."""
    checks: list[RehearsalCheck] = []
    """Further conditions for an application to pass."""
