"""The server types, locations and images that Hetzner offers, and the order in which to try them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from drkit.common.errors import ConfigurationError
from drkit.providers.base import DesiredServer, ServerFallback
from drkit.providers.hetzner.cloud_api import NOT_FOUND, HetznerApi, IgnoredErrors

if TYPE_CHECKING:
    from hcloud.images import BoundImage
    from hcloud.load_balancer_types import BoundLoadBalancerType


_SUCCESSORS = {
    **dict.fromkeys(("cx11", "cx21", "cx22"), "cx23"),
    **dict.fromkeys(("cx31", "cx32"), "cx33"),
    **dict.fromkeys(("cx41", "cx42"), "cx43"),
    **dict.fromkeys(("cx51", "cx52"), "cx53"),
    **dict.fromkeys(("cpx11", "cpx21"), "cpx22"),
    "cpx31": "cpx32",
    "cpx41": "cpx42",
    "cpx51": "cpx62",
}
"""For each retired server type, the current one of its line with at least as much memory. The API names none."""


@dataclass(frozen=True)
class ServerChoice:
    """A server type in a location."""

    server_type: str
    location: str

    def __str__(self) -> str:
        return f"{self.server_type} in {self.location}"


@dataclass(frozen=True)
class ServerCatalog:
    """The server types and locations that the provider offers.

    Attributes:
        architectures: the CPU architecture of each server type.
        zones: the network zone of each location.
        available: the server types in stock at each location.
        not_offered: pairs of server type and location that cannot be ordered at all.
        removals: the announced removal dates of such pairs.
    """

    architectures: Mapping[str, str]
    zones: Mapping[str, str]
    available: Mapping[str, frozenset[str]]
    not_offered: frozenset[tuple[str, str]] = frozenset()
    removals: Mapping[tuple[str, str], datetime] = field(default_factory=dict)

    def offers(self, choice: ServerChoice) -> bool:
        """Return whether the choice can be ordered, now or when it is back in stock."""
        return (
            choice.server_type in self.architectures and (choice.server_type, choice.location) not in self.not_offered
        )


def server_choices(
    server: DesiredServer,
    alternatives: Sequence[ServerFallback],
    catalog: ServerCatalog,
    zones: Iterable[str] | None = None,
) -> tuple[ServerChoice, ...]:
    """Return the choices to try: the requested one, its alternatives, then successors of retired types.

    Args:
        zones: the network zones of the server's network, or None if it has no network.

    Raises:
        ConfigurationError: no choice is offered, or one is unknown, lies outside ``zones`` or has another CPU
            architecture, on which the restored images and programs would not run.
    """
    first = ServerChoice(server.server_type, server.location)
    candidates = [first]
    for alternative in alternatives:
        choice = ServerChoice(alternative.server_type or first.server_type, alternative.location or first.location)
        if choice not in candidates:
            candidates.append(choice)
    successors = {
        choice: ServerChoice(_SUCCESSORS[choice.server_type], choice.location)
        for choice in candidates
        if not catalog.offers(choice) and _SUCCESSORS.get(choice.server_type) in catalog.architectures
    }
    required = None
    for choice in (successors.get(requested, requested) for requested in candidates):
        _validate_choice(choice, server.name, catalog, None if zones is None else set(zones))
        architecture = catalog.architectures[choice.server_type]
        if architecture != (required := required or architecture):
            raise ConfigurationError(
                f"{server.name}: {choice.server_type} is {architecture}, and {first.server_type} is {required}:"
                " an alternative must not change the CPU architecture",
                f"use {required} server types: {_list_types(catalog, required)}",
            )
    offered = tuple(filter(catalog.offers, dict.fromkeys([*candidates, *successors.values()])))
    if not offered:
        raise ConfigurationError(
            f"{server.name}: not offered by the provider: {', '.join(map(str, candidates))}",
            f"set server_type or location of the target; {required} types: {_list_types(catalog, str(required))}",
        )
    return offered


def _validate_choice(choice: ServerChoice, name: str, catalog: ServerCatalog, zones: set[str] | None) -> None:
    if choice.server_type not in catalog.architectures:
        known = ", ".join(sorted(catalog.architectures))
        hint = f"set server_type of the target; available: {known}"
        raise ConfigurationError(f"{name}: unknown server type {choice.server_type}", hint)
    if choice.location not in catalog.zones:
        known = ", ".join(sorted(catalog.zones))
        raise ConfigurationError(f"{name}: unknown location {choice.location}", f"available: {known}")
    zone = catalog.zones[choice.location]
    if zones is not None and zone not in zones:
        zone_names = ", ".join(sorted(zones)) or "none"
        raise ConfigurationError(
            f"{name}: {choice.location} is in the network zone {zone}, and the network has subnets in {zone_names}",
            "choose a location of that zone, or add a subnet to the network",
        )


def _list_types(catalog: ServerCatalog, architecture: str) -> str:
    return ", ".join(sorted(name for name, actual in catalog.architectures.items() if actual == architecture))


def fetch_catalog(api: HetznerApi) -> ServerCatalog:
    """Return the server types and locations. Hetzner keeps listing a type where it can no longer be ordered."""
    types = api.client.server_types.get_all()
    zones = {str(location.name): str(location.network_zone) for location in api.client.locations.get_all()}
    architectures = {str(kind.name): str(kind.architecture) for kind in types}
    listed = {(str(kind.name), str(offer.location.name)): offer for kind in types for offer in kind.locations or ()}
    dates = {key: offer.deprecation.unavailable_after for key, offer in listed.items() if offer.deprecation}
    offers = {key for key in listed if not _is_past(dates.get(key))}
    in_stock = {key for key in offers if listed[key].available}
    return ServerCatalog(
        architectures=architectures,
        zones=zones,
        available={location: frozenset(name for name, site in in_stock if site == location) for location in zones},
        not_offered=frozenset((name, location) for name in architectures for location in zones).difference(offers),
        removals={key: date for key in offers if (date := dates.get(key))},
    )


def find_image(api: HetznerApi, name: str, architecture: str) -> BoundImage | None:
    """Return the image with that name or id, or None if it cannot be ordered."""
    from hcloud.images import BoundImage  # noqa: PLC0415 - takes 0.3 s to import

    documents = []
    if name.isdigit():
        with IgnoredErrors(NOT_FOUND):
            documents.append(api.client.request("GET", f"/images/{name}")["image"])
    else:
        documents = api.list_raw("images", name=name, include_deprecated="true")
    images = (BoundImage(api.client.images, raw) for raw in documents if not raw["deleted"])  # hcloud drops the field
    usable = (image for image in images if image.status == "available" and not is_retired(image))
    return next((image for image in usable if image.architecture == architecture), None)


def removal_date(offer: BoundImage | BoundLoadBalancerType) -> datetime | None:
    """Return when a type or image becomes unavailable, if Hetzner has announced that."""
    return getattr(offer.deprecation, "unavailable_after", None)  # hcloud leaves an empty deprecation unparsed


def is_retired(offer: BoundImage | BoundLoadBalancerType) -> bool:
    """Return whether the announced removal of a type or image is in the past."""
    return _is_past(removal_date(offer))


def _is_past(date: datetime | None) -> bool:
    return date is not None and date < datetime.now(UTC)
