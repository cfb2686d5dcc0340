"""Let events happen on a new cluster: those of a story, or random ones.

Each application is a history of its own. Many advance side by side, and share the commands of drkit.
"""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

from tests.histories.applications import Application
from tests.histories.draw_disaster import draw_disaster
from tests.histories.events import EVENTS, EventType, Role
from tests.histories.judge.invariants import Violation
from tests.histories.story import Event, history_of
from tests.histories.world import World

Log = Callable[[str], None]

_REPAIRS_IN_A_ROUND = 3
_MAX_DRAWS = 20


@dataclass(frozen=True)
class Failure:
    violation: Violation
    story: tuple[Event, ...]
    """The events of all applications, up to the one in which the promise was broken."""


@dataclass(kw_only=True)
class Play:
    world: World
    log: Log
    story: list[Event] = field(default_factory=list)
    """The events that have happened."""
    failures: dict[str, Failure] = field(default_factory=dict)
    """The first failure of each application, which ends its history. A failure of the setup has an empty key."""
    _unsettled: set[str] = field(default_factory=set)

    @property
    def checked(self) -> Counter[str]:
        return self.world.owner.judge.checked

    @property
    def history_lengths(self) -> list[int]:
        return [len(history_of(name, self.story)) for name in self.world.applications]

    @property
    def has_disaster(self) -> bool:
        return any(EVENTS[event.verb].role is Role.DISASTER for event in self.story)

    def happen(self, event: Event) -> bool:
        """Return whether the event was possible."""
        names = tuple(name for name in event.applications if name not in self.failures)
        has_ended = "" in self.failures or (event.applications and not names)
        if has_ended or (names and self.world.recovery.is_broken):
            return False

        # Applications are independent, so one waits only for its own earlier change.
        if self._unsettled & set(names):
            self.world.cluster.settle()
            self._unsettled.clear()

        event_type = EVENTS[event.verb]
        defaults = {name: choices[0] for name, choices in event_type.choices.items()}
        apps = [self.world.applications.setdefault(name, Application(name=name)) for name in names]
        if not event_type.action(self.world, *apps, **{**defaults, **event.options}):
            return False

        chosen = {name: value for name, value in event.options.items() if value != defaults[name]}
        self._record(Event(event.verb, names, chosen), event_type)
        return True

    def _record(self, event: Event, event_type: EventType) -> None:
        self.story.append(event)
        self.log(f"{time.strftime('%T')} happened: {event}")

        if event_type.role is not Role.WRITE:
            self._unsettled.update(event.applications)

        for violation in self.world.owner.violations:
            self.failures.setdefault(violation.application, Failure(violation, tuple(self.story)))


@contextmanager
def new_play(log: Log) -> Iterator[Play]:
    with ExitStack() as stack:
        yield Play(world=World(stack, log), log=log)


def replay(story: Iterable[Event], log: Log) -> Play:
    """Play a story. An event that is impossible is left out."""
    with new_play(log) as play:
        for event in story:
            play.happen(event)

    return play


@dataclass(frozen=True, kw_only=True)
class Search:
    """What each cluster of a search goes through."""

    applications: int
    rounds: int
    """Each round has a backup, mistakes and repairs."""
    left_out: Collection[str]
    """The verbs of the events that are not drawn."""
    disasters: Sequence[str] = ()
    """The kinds from which each cluster gets one, in place of the rounds."""


def improvise(seed: int, search: Search, log: Log) -> Play:
    """Play random histories."""
    with new_play(log) as play:
        if search.disasters:
            for event in draw_disaster(seed, search.applications, search.disasters):
                play.happen(event)
        else:
            _Generator(play, seed, search).run()

    return play


class _Generator:
    """Draws the events in the order in which they do harm: writes, a backup, more writes, mistakes, and repairs."""

    def __init__(self, play: Play, seed: int, search: Search) -> None:
        self._play = play
        self._rounds = search.rounds
        self._types = [event_type for verb, event_type in EVENTS.items() if verb not in search.left_out]
        self._chance = random.Random(seed)  # noqa: S311 - a seed must give the same histories again
        self._names = [f"app{number}" for number in range(1, search.applications + 1)]

    def run(self) -> None:
        self._happen(EVENTS["set-up"])
        for name in self._names:
            self._happen(EVENTS["deploy"], [name])
        self._each(Role.WRITE)

        for round_number in range(self._rounds):
            if round_number:
                self._draw([], Role.SETUP)
                self._each(Role.WRITE, Role.CHANGE)

            self._happen(EVENTS["backup"])
            self._each(Role.WRITE)
            self._each(Role.CHANGE)
            self._each(Role.WRITE, Role.CHANGE)
            self._each(Role.WRITE, Role.CHANGE)
            self._draw([], Role.SETUP)
            self._repair_some()

        self._happen(EVENTS["status"])

    def _each(self, *roles: Role) -> None:
        for name in self._names:
            self._draw([name], *roles)

    def _repair_some(self) -> None:
        waiting = [name for name in self._names if name not in self._play.failures]
        self._chance.shuffle(waiting)
        share = -(-len(waiting) // _REPAIRS_IN_A_ROUND)

        while waiting:
            self._draw(waiting[:share], Role.REPAIR)
            del waiting[:share]

    def _draw(self, names: Sequence[str], *roles: Role) -> None:
        """Let one event of these roles happen, if any is possible."""
        candidates = [event_type for event_type in self._types if event_type.role in roles]
        weights = [event_type.weight for event_type in candidates]

        for event_type in self._chance.choices(candidates, weights, k=_MAX_DRAWS):
            if self._happen(event_type, names[: event_type.max_applications]):
                return

    def _happen(self, event_type: EventType, names: Sequence[str] = ()) -> bool:
        options = {name: self._chance.choice(choices) for name, choices in event_type.choices.items()}
        return self._play.happen(Event(event_type.verb, tuple(names), options))
