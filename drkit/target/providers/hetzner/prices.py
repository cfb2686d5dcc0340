"""What new Hetzner servers cost, from ``GET /pricing`` (https://docs.hetzner.cloud/reference/cloud#pricing)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from drkit.common.errors import ProviderFailed
from drkit.target.providers.base import DesiredMachine, DesiredResources, HourlyPrice, MachineFallback
from drkit.target.providers.hetzner.cloud_api import HetznerApi

_HOURS_PER_MONTH = 28 * 24
"""Volumes have only a monthly price. The shortest month gives the highest price for an hour."""


def read_hourly_price(api: HetznerApi, desired: DesiredResources, volume_gb: float) -> HourlyPrice:
    """Return the price of the machines, their IPv4 addresses and the volumes, with VAT.

    Raises:
        ProviderFailed: the request has failed, or Hetzner has no price for a machine.
    """
    pricing = api.client.request("GET", "/pricing")["pricing"]

    machines = sum(_machine_price(pricing, machine, desired.alternatives) for machine in desired.servers)
    volumes = volume_gb * float(pricing["volume"]["price_per_gb_month"]["gross"]) / _HOURS_PER_MONTH
    return HourlyPrice(amount=machines + volumes, currency=pricing["currency"])


def _machine_price(
    pricing: Mapping[str, Any], machine: DesiredMachine, alternatives: Iterable[MachineFallback]
) -> float:
    """Return the highest price among the machine and its alternatives, because any of them may be ordered."""
    server_types = {offer["name"]: _by_location(offer) for offer in pricing["server_types"]}
    addresses = {offer["type"]: _by_location(offer) for offer in pricing["primary_ips"]}

    prices = []
    for choice in (MachineFallback(), *alternatives):
        location = choice.location or machine.location
        offers = server_types.get(choice.server_type or machine.server_type, {})
        if location in offers:
            address = addresses["ipv4"][location] if machine.public_ipv4 else 0.0
            prices.append(offers[location] + address)

    if not prices:
        raise ProviderFailed(f"Hetzner has no price for {machine.server_type} in {machine.location}", "drkit check")
    return max(prices)


def _by_location(offer: Mapping[str, Any]) -> dict[str, float]:
    return {price["location"]: float(price["price_hourly"]["gross"]) for price in offer["prices"]}
