"""The server types, locations and images that Hetzner offers, and the order in which to try them.

A restore orders the type that the old node had, unless its target names another one. By then that type may be *sold
out* for a while, or *retired* for good. A *substitute* is a type with the same CPU architecture and at least as much
memory and disk, in any location of the same network zone.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from drkit.common.errors import ConfigurationError
from drkit.target.providers.base import DesiredMachine, HourlyPrice, MachineSize
from drkit.target.providers.hetzner.cloud_api import NOT_FOUND, HetznerApi, IgnoredErrors

if TYPE_CHECKING:
    from hcloud.images import BoundImage
    from hcloud.load_balancer_types import BoundLoadBalancerType

_MAX_GROWTH = 4
"""A substitute has at most this many times the memory. That is two sizes more, and limits the price."""


@dataclass(frozen=True)
class ServerChoice:
    """A server type in a location."""

    server_type: str
    location: str

    def __str__(self) -> str:
        return f"{self.server_type} in {self.location}"


@dataclass(frozen=True, kw_only=True)
class Offer:
    """A choice that can be ordered, now or when it is back in stock. ``removal`` is its announced end."""

    price: HourlyPrice
    is_in_stock: bool
    removal: datetime | None = None


@dataclass(frozen=True, kw_only=True)
class ServerCatalog:
    """What the provider offers.

    Attributes:
        sizes: by server type.
        zones: the network zone of each location, such as ``eu-central`` for ``fsn1``.
    """

    sizes: Mapping[str, MachineSize]
    zones: Mapping[str, str]
    offers: Mapping[ServerChoice, Offer]

    def first_in_stock(self, choices: Collection[ServerChoice]) -> ServerChoice | None:
        return next((choice for choice in choices if self.offers[choice].is_in_stock), None)

    def describe(self, choice: ServerChoice) -> str:
        """Return a text such as ``cax21 in nbg1, for 0.02 EUR an hour``."""
        price = self.offers[choice].price
        return f"{choice}, for {price.format(price.amount)} an hour"


def requested_choice(server: DesiredMachine) -> ServerChoice:
    """Return what the old node had, or what the target names."""
    return ServerChoice(server.server_type, server.location)


def server_choices(
    server: DesiredMachine, catalog: ServerCatalog, zones: Collection[str] | None = None
) -> tuple[ServerChoice, ...]:
    """Return the choices to try: the requested one unless it is retired, then its substitutes from the cheapest on.

    Args:
        zones: the network zones of the server's network, or None if it has no network.

    Raises:
        ConfigurationError: the type or location is unknown or lies outside ``zones``, or no choice is left.
    """
    requested = requested_choice(server)
    size = _require_size(server, catalog)
    zone = _require_zone(server, catalog, zones)

    def is_substitute(choice: ServerChoice) -> bool:
        has_moved = choice.location != server.location
        if catalog.zones[choice.location] != zone or (has_moved and server.is_bound_to_location):
            return False
        return _can_replace(catalog.sizes[choice.server_type], size)

    def preference(choice: ServerChoice) -> tuple[bool, bool, float, bool]:
        has_moved = choice.location != server.location
        loses_address = has_moved and bool(server.primary_addresses)
        return choice != requested, loses_address, catalog.offers[choice].price.amount, has_moved

    choices = sorted(filter(is_substitute, catalog.offers), key=preference)
    if not choices:
        raise ConfigurationError(
            f"{server.name}: Hetzner offers neither {requested} nor a substitute",
            "set server_type or location of the target to one from: hcloud server-type list",
        )

    return tuple(choices)


def _can_replace(substitute: MachineSize, original: MachineSize) -> bool:
    has_enough = substitute.memory_gb >= original.memory_gb and substitute.disk_gb >= original.disk_gb
    is_oversized = substitute.memory_gb > original.memory_gb * _MAX_GROWTH
    return substitute.architecture == original.architecture and has_enough and not is_oversized


def _require_size(server: DesiredMachine, catalog: ServerCatalog) -> MachineSize:
    """Return the size of the requested type. Only the backup has it if Hetzner no longer lists the type."""
    size = catalog.sizes.get(server.server_type, server.recorded_size)
    if size is None:
        hint = f"set server_type of the target; available: {', '.join(sorted(catalog.sizes))}"
        raise ConfigurationError(f"{server.name}: unknown server type {server.server_type}", hint)

    return size


def _require_zone(server: DesiredMachine, catalog: ServerCatalog, zones: Collection[str] | None) -> str:
    zone = catalog.zones.get(server.location)
    if zone is None:
        hint = f"available: {', '.join(sorted(catalog.zones))}"
        raise ConfigurationError(f"{server.name}: unknown location {server.location}", hint)

    if zones is not None and zone not in zones:
        raise ConfigurationError(
            f"{server.name}: {server.location} is in the network zone {zone},"
            f" and the network has subnets in {', '.join(sorted(zones)) or 'none'}",
            "choose a location of that zone, or add a subnet to the network",
        )

    return zone


def fetch_catalog(api: HetznerApi) -> ServerCatalog:
    """Return what Hetzner offers and has in stock at this moment.

    Raises:
        ProviderFailed: the API is unreachable or rejects a request.
    """
    currency = api.client.request("GET", "/pricing")["pricing"]["currency"]
    zones = {str(location.name): str(location.network_zone) for location in api.client.locations.get_all()}

    sizes = {}
    offers = {}
    for server_type in api.client.server_types.get_all():
        name = str(server_type.name)
        sizes[name] = MachineSize(str(server_type.architecture), server_type.memory or 0, server_type.disk or 0)
        prices = hourly_prices(server_type.prices or [])

        for offer in server_type.locations or ():
            location = str(offer.location.name)
            removal = offer.deprecation.unavailable_after if offer.deprecation else None
            if _is_past(removal) or location not in prices:
                continue  # Hetzner keeps listing a type where it can no longer be ordered

            price = HourlyPrice(amount=prices[location], currency=currency)
            offers[ServerChoice(name, location)] = Offer(
                price=price, is_in_stock=bool(offer.available), removal=removal
            )

    return ServerCatalog(sizes=sizes, zones=zones, offers=offers)


def hourly_prices(prices: Collection[Mapping[str, Any]]) -> dict[str, float]:
    """Return the price with VAT in each location, given the API's list of ``prices``."""
    return {price["location"]: float(price["price_hourly"]["gross"]) for price in prices}


def find_image(api: HetznerApi, name: str, architecture: str) -> BoundImage | None:
    """Return the image with that name or id for ``x86`` or ``arm``, or None if it cannot be ordered."""
    from hcloud.images import BoundImage  # noqa: PLC0415 - takes 0.3 s to import

    # The raw documents are needed, because hcloud drops the field "deleted".
    documents = []
    if name.isdigit():
        with IgnoredErrors(NOT_FOUND):
            documents.append(api.client.request("GET", f"/images/{name}")["image"])
    else:
        documents = api.list_raw("images", name=name, include_deprecated="true")

    for document in documents:
        if document["deleted"]:
            continue

        image = BoundImage(api.client.images, document)
        can_be_ordered = image.status == "available" and not is_retired(image)
        if can_be_ordered and image.architecture == architecture:
            return image

    return None


def removal_date(offer: BoundImage | BoundLoadBalancerType) -> datetime | None:
    """Return when a type or image becomes unavailable, if Hetzner has announced that."""
    return getattr(offer.deprecation, "unavailable_after", None)  # hcloud leaves an empty deprecation unparsed


def is_retired(offer: BoundImage | BoundLoadBalancerType) -> bool:
    """Return whether the announced removal of a type or image is in the past."""
    return _is_past(removal_date(offer))


def _is_past(date: datetime | None) -> bool:
    return date is not None and date < datetime.now(UTC)
