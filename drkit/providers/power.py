"""The interface through which drills control server power and load balancer targets."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from drkit.errors import ProviderFailed

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from drkit.observe.progress import Reporter
    from drkit.providers.port import TargetHealth

PATIENCE_SECONDS = 60.0
"""How long a request is retried. A fault that arrives later than this is useless for a drill."""


@dataclass(frozen=True)
class Lead:
    """A server's entry as a target of a load balancer."""

    balancer: str
    target: Mapping[str, Any]


@dataclass(frozen=True)
class Recall:
    """A pending revert: reattach ``leads``, or power the server on if there are none. Holds no secret."""

    server: str
    leads: tuple[Lead, ...] = ()

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


def recall_from_json(data: Mapping[str, Any]) -> Recall:
    """Parse the output of ``ProviderRevert.as_json``. Raises ``ValueError`` if it is malformed."""
    try:
        attachments = tuple(Lead(str(item["balancer"]), dict(item["target"])) for item in data["leads"])
        return Recall(str(data["server"]), attachments)
    except (KeyError, TypeError) as error:
        raise ValueError(f"invalid revert description: {error}") from error


@dataclass(frozen=True)
class Remotely:
    """A revert as a shell script that another machine can run.

    Attributes:
        script: the body of a shell function that fails if the revert fails. It reads the file ``header`` in its
            directory and never prints it.
        header: the secret content of that file.
        address: the base URL that the machine must be able to reach.
    """

    script: str
    header: str = field(repr=False)
    address: str


@dataclass(frozen=True)
class Way:
    """The provider name and arguments, including the token, from which a ``PowerControl`` is created."""

    provider: str
    arguments: Mapping[str, str] = field(repr=False)


class Power(Protocol):
    """Control of server power and load balancer targets. All calls are idempotent.

    Servers are identified by the provider's names, which equal the node names. Every call raises ``ProviderFailed`` if
    the provider rejects it or times out.
    """

    @property
    def name(self) -> str:
        """The provider's name in messages."""
        ...

    def has(self, server: str) -> bool:
        """Return whether the server exists."""
        ...

    def addresses(self, server: str) -> frozenset[str]:
        """Return the server's addresses and ranges, which distinguish it from others with the same name."""
        ...

    def is_off(self, server: str) -> bool:
        """Return whether the server is powered off."""
        ...

    def power_off(self, server: str) -> None:
        """Cut the server's power without a shutdown."""
        ...

    def power_on(self, server: str) -> bool:
        """Wait for pending power actions, power the server on, and return whether it was off."""
        ...

    def reset(self, server: str) -> None:
        """Restart the server without a shutdown."""
        ...

    def leads(self, server: str) -> tuple[Lead, ...]:
        """Return the load balancer targets that name the server directly, not by label selector."""
        ...

    def detach(self, lead: Lead) -> None:
        """Remove a target from its load balancer."""
        ...

    def attach(self, lead: Lead) -> None:
        """Add a target to its load balancer."""
        ...

    def health(self, wanted: Collection[str]) -> tuple[TargetHealth, ...]:
        """Return the health of the named servers. Servers that are not targets are omitted."""
        ...

    def remotely(self, recall: Recall) -> Remotely | None:
        """Return a script that performs the revert from another machine, or None if that is impossible."""
        ...

    def way(self) -> Way:
        """Return what another local process needs to create this control."""
        ...


def recall(power: Power, wanted: Recall) -> str:
    """Apply a revert and describe what changed. Return an empty string if nothing had to change.

    Raises:
        ProviderFailed: the revert failed.
    """
    if wanted.leads:
        current = power.leads(wanted.server)
        missing = [attachment for attachment in wanted.leads if attachment not in current]
        for attachment in missing:
            power.attach(attachment)
        names = ", ".join(attachment.balancer for attachment in missing)
        return f"{wanted.server} is a target of {names} again" if missing else ""
    # Do not check the status first: a pending power-off would then leave the server off.
    return f"{wanted.server} is powered on again" if power.power_on(wanted.server) else ""


def power_of(way: Way, reporter: Reporter) -> Power:
    """Create the control described by ``PowerControl.spec``.

    Raises:
        ProviderFailed: the provider is unknown.
        PreflightFailed: the provider is a lab and the Docker engine is unreachable.
    """
    match way.provider:
        case "hetzner":
            from drkit.providers.hcloud.power import HetznerPower  # noqa: PLC0415 - slow to import

            return HetznerPower(way.arguments["token"], way.arguments["endpoint"], reporter)
        case "lab":
            from drkit.lab import engine  # noqa: PLC0415 - slow to import
            from drkit.providers.lab_power import LabPower  # noqa: PLC0415 - slow to import

            return LabPower(engine.connect(), way.arguments["lab"])
        case _:
            raise ProviderFailed(f"unknown provider {way.provider}")
