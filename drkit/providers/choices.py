"""The server types, locations and images that Hetzner offers, and the order in which to try them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from drkit.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from drkit.providers.values import Alternative, WantedServer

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
class Choice:
    """A server type in a location."""

    server_type: str
    location: str

    def __str__(self) -> str:
        return f"{self.server_type} in {self.location}"


@dataclass(frozen=True)
class Catalogue:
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
    never: frozenset[tuple[str, str]] = frozenset()
    removals: Mapping[tuple[str, str], datetime] = field(default_factory=dict)

    def offers(self, choice: Choice) -> bool:
        """Return whether the choice can be ordered, now or when it is back in stock."""
        return choice.server_type in self.architectures and (choice.server_type, choice.location) not in self.never


def choices(
    server: WantedServer, alternatives: Sequence[Alternative], catalogue: Catalogue, zones: Iterable[str] | None = None
) -> tuple[Choice, ...]:
    """Return the choices to try: the requested one, its alternatives, then successors of retired types.

    Args:
        zones: the network zones of the server's network, or None if it has no network.

    Raises:
        ConfigurationError: no choice is offered, or one is unknown, lies outside ``zones`` or has another CPU
            architecture, on which the restored images and programs would not run.
    """
    first = Choice(server.server_type, server.location)
    candidates = [first]
    for alternative in alternatives:
        choice = Choice(alternative.server_type or first.server_type, alternative.location or first.location)
        if choice not in candidates:
            candidates.append(choice)
    successors = {
        choice: Choice(_SUCCESSORS[choice.server_type], choice.location)
        for choice in candidates
        if not catalogue.offers(choice) and _SUCCESSORS.get(choice.server_type) in catalogue.architectures
    }
    required = None
    for choice in (successors.get(requested, requested) for requested in candidates):
        _see(choice, server.name, catalogue, None if zones is None else set(zones))
        architecture = catalogue.architectures[choice.server_type]
        if architecture != (required := required or architecture):
            raise ConfigurationError(
                f"{server.name}: {choice.server_type} is {architecture}, and {first.server_type} is {required}:"
                " an alternative must not change the CPU architecture",
                f"use {required} server types: {_named(catalogue, required)}",
            )
    offered = tuple(filter(catalogue.offers, dict.fromkeys([*candidates, *successors.values()])))
    if not offered:
        raise ConfigurationError(
            f"{server.name}: not offered by the provider: {', '.join(map(str, candidates))}",
            f"set server_type or location of the target; {required} types: {_named(catalogue, str(required))}",
        )
    return offered


def _see(choice: Choice, name: str, catalogue: Catalogue, zones: set[str] | None) -> None:
    if choice.server_type not in catalogue.architectures:
        known = ", ".join(sorted(catalogue.architectures))
        hint = f"set server_type of the target; available: {known}"
        raise ConfigurationError(f"{name}: unknown server type {choice.server_type}", hint)
    if choice.location not in catalogue.zones:
        known = ", ".join(sorted(catalogue.zones))
        raise ConfigurationError(f"{name}: unknown location {choice.location}", f"available: {known}")
    zone = catalogue.zones[choice.location]
    if zones is not None and zone not in zones:
        zone_names = ", ".join(sorted(zones)) or "none"
        raise ConfigurationError(
            f"{name}: {choice.location} is in the network zone {zone}, and the network has subnets in {zone_names}",
            "choose a location of that zone, or add a subnet to the network",
        )


def _named(catalogue: Catalogue, architecture: str) -> str:
    return ", ".join(sorted(name for name, actual in catalogue.architectures.items() if actual == architecture))
