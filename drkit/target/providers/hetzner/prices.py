"""What new Hetzner servers cost, from ``GET /pricing`` (https://docs.hetzner.cloud/reference/cloud#pricing)."""

from __future__ import annotations

from drkit.target.providers.base import DesiredResources, HourlyPrice
from drkit.target.providers.hetzner.cloud_api import HetznerApi
from drkit.target.providers.hetzner.server_types import fetch_catalog, hourly_prices, server_choices

_HOURS_PER_MONTH = 28 * 24
"""Volumes have only a monthly price. The shortest month gives the highest price for an hour."""


def read_hourly_price(api: HetznerApi, desired: DesiredResources, volume_gb: float) -> HourlyPrice:
    """Return the price of the machines that a restore would get now, their IPv4 addresses and the volumes, with VAT.

    Raises:
        ConfigurationError: a machine cannot be ordered.
        ProviderFailed: a request has failed.
    """
    catalog = fetch_catalog(api)
    pricing = api.client.request("GET", "/pricing")["pricing"]
    address_prices = {offer["type"]: hourly_prices(offer["prices"]) for offer in pricing["primary_ips"]}

    amount = volume_gb * float(pricing["volume"]["price_per_gb_month"]["gross"]) / _HOURS_PER_MONTH
    for machine in desired.servers:
        choices = server_choices(machine, catalog)
        choice = catalog.first_in_stock(choices) or choices[0]

        amount += catalog.offers[choice].price.amount
        if machine.public_ipv4:
            amount += address_prices["ipv4"][choice.location]

    return HourlyPrice(amount=amount, currency=pricing["currency"])
