"""The server types, locations and images that Hetzner offers, and the order in which to try them.

A restore orders the type that the old node had, unless its target names another one. By then that type may be *sold
out* for a while, or *retired* for good. The *alternatives* are the target's fallbacks for both cases.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from drkit.common.errors import ConfigurationError
from drkit.target.providers.base import DesiredMachine, MachineFallback
from drkit.target.providers.hetzner.cloud_api import NOT_FOUND, HetznerApi, IgnoredErrors

if TYPE_CHECKING:
    from hcloud.images import BoundImage
    from hcloud.load_balancer_types import BoundLoadBalancerType
    from hcloud.server_types import ServerTypeLocation


_SUCCESSORS = {
    "cx11": "cx23",
    "cx21": "cx23",
    "cx22": "cx23",
    "cx31": "cx33",
    "cx32": "cx33",
    "cx41": "cx43",
    "cx42": "cx43",
    "cx51": "cx53",
    "cx52": "cx53",
    "cpx11": "cpx22",
    "cpx21": "cpx22",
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
        zones: the network zone of each location, such as ``eu-central`` for ``fsn1``.
        available: the server types in stock at each location.
        not_offered: the choices that cannot be ordered at all.
        removals: the announced removal dates of choices that can still be ordered.
    """

    architectures: Mapping[str, str]
    zones: Mapping[str, str]
    available: Mapping[str, frozenset[str]]
    not_offered: frozenset[ServerChoice] = frozenset()
    removals: Mapping[ServerChoice, datetime] = field(default_factory=dict)

    def offers(self, choice: ServerChoice) -> bool:
        """Return whether the choice can be ordered, now or when it is back in stock."""
        return choice.server_type in self.architectures and choice not in self.not_offered


def server_choices(
    server: DesiredMachine,
    alternatives: Sequence[MachineFallback],
    catalog: ServerCatalog,
    zones: Iterable[str] | None = None,
) -> tuple[ServerChoice, ...]:
    """Return the choices to try: the requested one, its alternatives, then successors of retired types.

    Choices that cannot be ordered at all are left out. Those that are only sold out stay. The result is never empty.

    Args:
        zones: the network zones of the server's network, or None if it has no network.

    Raises:
        ConfigurationError: no choice is offered, or one is unknown, lies outside ``zones`` or has another CPU
            architecture, on which the restored images and programs would not run.
    """
    configured = _configured_choices(server, alternatives)
    successors = _find_successors(configured, catalog)

    # A retired type may be missing from the catalog, so its successor is validated in its place.
    to_validate = [successors.get(choice, choice) for choice in configured]
    allowed_zones = None if zones is None else set(zones)
    architecture = _validate_choices(to_validate, server, catalog, allowed_zones)

    candidates = dict.fromkeys([*configured, *successors.values()])
    offered = tuple(choice for choice in candidates if catalog.offers(choice))
    if not offered:
        raise ConfigurationError(
            f"{server.name}: not offered by the provider: {', '.join(map(str, configured))}",
            f"set server_type or location of the target; {architecture} types: {_list_types(catalog, architecture)}",
        )

    return offered


def _configured_choices(server: DesiredMachine, alternatives: Sequence[MachineFallback]) -> list[ServerChoice]:
    """Return the requested choice, then its alternatives. What an alternative leaves out stays as requested."""
    choices = [ServerChoice(server.server_type, server.location)]

    for alternative in alternatives:
        choice = ServerChoice(alternative.server_type or server.server_type, alternative.location or server.location)
        if choice not in choices:
            choices.append(choice)

    return choices


def _find_successors(choices: Iterable[ServerChoice], catalog: ServerCatalog) -> dict[ServerChoice, ServerChoice]:
    """Map each choice that is no longer offered to its successor in the same location, if there is one."""
    successors: dict[ServerChoice, ServerChoice] = {}

    for choice in choices:
        if catalog.offers(choice):
            continue

        successor_type = _SUCCESSORS.get(choice.server_type)
        if successor_type is not None and successor_type in catalog.architectures:
            successors[choice] = ServerChoice(successor_type, choice.location)

    return successors


def _validate_choices(
    choices: Sequence[ServerChoice], server: DesiredMachine, catalog: ServerCatalog, zones: set[str] | None
) -> str:
    """Require that all choices are valid and have the same CPU architecture, and return that architecture."""
    first, *alternatives = choices
    _validate_choice(first, server.name, catalog, zones)
    required = catalog.architectures[first.server_type]

    for choice in alternatives:
        _validate_choice(choice, server.name, catalog, zones)

        architecture = catalog.architectures[choice.server_type]
        if architecture != required:
            raise ConfigurationError(
                f"{server.name}: {choice.server_type} is {architecture}, and {server.server_type} is {required}:"
                " an alternative must not change the CPU architecture",
                f"use {required} server types: {_list_types(catalog, required)}",
            )

    return required


def _validate_choice(choice: ServerChoice, name: str, catalog: ServerCatalog, zones: set[str] | None) -> None:
    if choice.server_type not in catalog.architectures:
        type_names = ", ".join(sorted(catalog.architectures))
        hint = f"set server_type of the target; available: {type_names}"
        raise ConfigurationError(f"{name}: unknown server type {choice.server_type}", hint)

    if choice.location not in catalog.zones:
        location_names = ", ".join(sorted(catalog.zones))
        raise ConfigurationError(f"{name}: unknown location {choice.location}", f"available: {location_names}")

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
    """Return what Hetzner offers and has in stock at this moment.

    Raises:
        ProviderFailed: the API is unreachable or rejects a request.
    """
    server_types = api.client.server_types.get_all()
    architectures = {str(server_type.name): str(server_type.architecture) for server_type in server_types}
    zones = {str(location.name): str(location.network_zone) for location in api.client.locations.get_all()}

    offers: dict[ServerChoice, ServerTypeLocation] = {}
    removals: dict[ServerChoice, datetime] = {}
    for server_type in server_types:
        for offer in server_type.locations or ():
            removal = offer.deprecation.unavailable_after if offer.deprecation else None
            if _is_past(removal):
                continue  # Hetzner keeps listing a type where it can no longer be ordered

            choice = ServerChoice(str(server_type.name), str(offer.location.name))
            offers[choice] = offer
            if removal is not None:
                removals[choice] = removal

    in_stock = [choice for choice, offer in offers.items() if offer.available]
    available: dict[str, frozenset[str]] = {}
    for location in zones:
        available[location] = frozenset(choice.server_type for choice in in_stock if choice.location == location)

    all_choices = frozenset(ServerChoice(name, location) for name in architectures for location in zones)
    return ServerCatalog(
        architectures=architectures,
        zones=zones,
        available=available,
        not_offered=all_choices.difference(offers),
        removals=removals,
    )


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
