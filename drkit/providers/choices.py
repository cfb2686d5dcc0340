"""Where a server can be made, and of which type: what was asked for, and what may be taken instead. Pure."""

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
    """What the provider offers.

    Attributes:
        architectures: of each server type.
        zones: the network zone of each location.
        available: the server types that each location has now.
        never: server types with locations that do not have them, however long they are waited for.
        removals: when a server type becomes unavailable in a location, where that is announced.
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
    """What to try for a server, in this order. What was asked for comes first, where it can be had at all.

    The successors of retired types come last.

    Args:
        server: what was asked for.
        alternatives: what may be taken instead.
        catalogue: what there is.
        zones: the network zones of the network that it shall be in; None where it shall be in none.

    Raises:
        ConfigurationError: one of them does not exist, is of another CPU architecture than the first (the images and
            programs that come out of the backup would not run), or in a network zone where the network is not; or no
            location has what was asked for.
    """
    first = Choice(server.server_type, server.location)
    found = [first]
    for each in alternatives:
        choice = Choice(each.server_type or first.server_type, each.location or first.location)
        if choice not in found:
            found.append(choice)
    successors = {
        choice: Choice(_SUCCESSORS[choice.server_type], choice.location)
        for choice in found
        if not catalogue.offers(choice) and _SUCCESSORS.get(choice.server_type) in catalogue.architectures
    }
    wanted = None
    for choice in (successors.get(requested, requested) for requested in found):
        _see(choice, server.name, catalogue, None if zones is None else set(zones))
        architecture = catalogue.architectures[choice.server_type]
        if architecture != (wanted := wanted or architecture):
            raise ConfigurationError(
                f"{server.name}: {choice.server_type} is {architecture}, and {first.server_type} is {wanted}:"
                " an alternative does not change the CPU architecture",
                f"name server types that are {wanted}: {_named(catalogue, wanted)}",
            )
    there = tuple(filter(catalogue.offers, dict.fromkeys([*found, *successors.values()])))
    if not there:
        raise ConfigurationError(
            f"{server.name}: this is not offered any more, or never was: {', '.join(map(str, found))}",
            f"set server_type or location of the target; of {wanted} there are: {_named(catalogue, str(wanted))}",
        )
    return there


def _see(choice: Choice, name: str, catalogue: Catalogue, zones: set[str] | None) -> None:
    if choice.server_type not in catalogue.architectures:
        known = ", ".join(sorted(catalogue.architectures))
        hint = f"set server_type of the target; there are: {known}"
        raise ConfigurationError(f"{name}: there is no server type {choice.server_type}", hint)
    if choice.location not in catalogue.zones:
        known = ", ".join(sorted(catalogue.zones))
        raise ConfigurationError(f"{name}: there is no location {choice.location}", f"there are: {known}")
    zone = catalogue.zones[choice.location]
    if zones is not None and zone not in zones:
        there = ", ".join(sorted(zones)) or "none"
        raise ConfigurationError(
            f"{name}: {choice.location} is in the network zone {zone}, and the network has subnets in {there}",
            "choose a location of that zone, or add a subnet to the network",
        )


def _named(catalogue: Catalogue, architecture: str) -> str:
    return ", ".join(sorted(name for name, each in catalogue.architectures.items() if each == architecture))
