"""Creating and finding resources in the stand-in for Hetzner's API."""

from __future__ import annotations

from typing import Any

from drkit.config.model import Config
from drkit.target.providers.base import DesiredResources, ProvisionedMachine
from drkit.target.providers.hetzner.provider import HetznerProvider
from drkit_lab.hetzner_api.http_server import HetznerStandIn

CONFIG = Config.model_validate({"vaults": {"cluster": {"url": "vault", "passphrase": {"env": "UNUSED"}}}})

FUTURE = "2099-03-01T00:00:00Z"


def find_resource(api: HetznerStandIn, collection: str, name: str) -> dict[str, Any]:
    """Return the stand-in's own record of a resource."""
    return next(raw for raw in api.project.resources[collection].values() if raw["name"] == name)


def create_first_server(provider: HetznerProvider, desired: DesiredResources) -> ProvisionedMachine:
    """Restore up to the first server."""
    provider.check(desired)
    provider.ensure_shared_resources(desired)
    return provider.ensure_machine(desired, desired.servers[0].name)
