"""A story is a list of events as text: one on each line, such as ``app1 app4: undo what=namespace``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

_OWNER = "owner"


@dataclass(frozen=True)
class Event:
    verb: str
    applications: tuple[str, ...] = ()
    """Empty if the event concerns the entire setup. Several applications share one command of drkit."""
    options: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        options = (f"{name}={value}" for name, value in self.options.items())
        return f"{' '.join(self.applications) or _OWNER}: {' '.join((self.verb, *options))}"


def format_story(events: Iterable[Event]) -> str:
    return "".join(f"{event}\n" for event in events)


def parse_story(text: str) -> list[Event]:
    """Return the events of a story. A comment starts with ``#``."""
    events = []
    for line in text.splitlines():
        statement, _, _comment = line.partition("#")
        subjects, _, action = statement.partition(":")

        if action:
            verb, *options = action.split()
            applications = tuple(name for name in subjects.split() if name != _OWNER)
            events.append(Event(verb, applications, dict(option.split("=") for option in options)))

    return events


def history_of(application: str, events: Iterable[Event]) -> list[Event]:
    """Return the events of one application, and those of the entire setup."""
    return [
        Event(event.verb, (application,), event.options) if event.applications else event
        for event in events
        if application in event.applications or not event.applications
    ]
