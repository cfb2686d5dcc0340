"""The decorator that makes a function an event."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import TypeVar

Action = TypeVar("Action", bound=Callable[..., bool])


class Role(Enum):
    """When the generator draws an event, and what its function gets after the world."""

    FIXED = auto()
    """The generator places it by name."""
    WRITE = auto()
    """One application changes its data."""
    CHANGE = auto()
    """The owner changes one application, perhaps by mistake."""
    REPAIR = auto()
    """The owner runs one command for any number of applications."""
    SETUP = auto()
    """Something happens to the entire setup. The function gets no application."""
    DISASTER = auto()
    """The owner repairs, moves or rebuilds the cluster. The generator of disasters places it by name."""


@dataclass(frozen=True, kw_only=True)
class EventType:
    verb: str
    action: Callable[..., bool]
    """Returns False if the event is impossible in the present state. It must then change nothing."""
    role: Role
    weight: float
    choices: Mapping[str, Sequence[str]]
    """The values of each option. The first is the default, and a repeated one is drawn more often."""
    max_applications: int


EVENTS: dict[str, EventType] = {}


def event(
    role: Role, weight: float = 1, max_applications: int = 1000, **choices: Sequence[str]
) -> Callable[[Action], Action]:
    def register(action: Action) -> Action:
        verb = action.__name__.replace("_", "-")
        EVENTS[verb] = EventType(
            verb=verb, action=action, role=role, weight=weight, choices=choices, max_applications=max_applications
        )
        return action

    return register
