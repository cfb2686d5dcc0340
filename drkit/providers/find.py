"""Creation of providers and power controls from their configuration."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.config import secrets
from drkit.config.model import Server
from drkit.errors import ConfigurationError
from drkit.providers.ssh import SshProvider
from drkit.topology import hetzner

if TYPE_CHECKING:
    from drkit.config.model import Config
    from drkit.observe.progress import Reporter
    from drkit.providers.port import Provider


def provider(config: Config, name: str, reporter: Reporter) -> Provider:
    """Return the provider of the target ``clusters.NAME``, without querying it.

    Raises:
        ConfigurationError: the API token is missing.
        PreflightFailed: the target is a lab and the Docker engine is unreachable.
    """
    target = config.clusters[name]
    match target.provider:
        case "hetzner":
            from drkit.providers.hetzner import HetznerProvider  # noqa: PLC0415 - slow to import

            return HetznerProvider(hetzner_token(config, name), hetzner.endpoint(), reporter)
        case "lab":
            from drkit.lab import engine  # noqa: PLC0415 - slow to import
            from drkit.providers.lab import LabProvider  # noqa: PLC0415 - slow to import

            return LabProvider(engine.connect(), config.cluster.name, reporter)
        case _:
            machines = [*target.servers, *target.agents]
            return SshProvider({machine.name: machine.address for machine in machines if isinstance(machine, Server)})


def hetzner_token(config: Config, name: str) -> str:
    """Return the API token of the target ``name``; raise ``ConfigurationError`` if it is missing."""
    token, section = config.clusters[name].token, f"clusters.{name}.token"
    if token is None:
        token, section = config.cluster.token, "cluster.token"
    if token is None:
        raise ConfigurationError(
            f"clusters.{name}.token: expected the API token of a Hetzner project, for reading and writing",
            f"add it: clusters: {{{name}: {{token: {{env: HCLOUD_TOKEN}}}}}}",
        )
    return secrets.fetch(token, section)
