"""Draw the story of a cluster that has a disaster. All its applications share that, and each is a history."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator, Sequence

from tests.histories.events import EVENTS
from tests.histories.rig.cluster import NODE_NAMES, SERVER
from tests.histories.rig.machines import Fault
from tests.histories.story import Event

DISASTERS = ("lost-node", "move", "wrong-diagnosis", "broken-k3s", "forced", "rebuild", "lost-node", "wrong-diagnosis")
"""Consecutive seeds take these in turn, so that a short search has them all."""

_LATE_SHARE = 0.15
"""The share of the applications that are deployed after the backup."""


def draw_disaster(seed: int, applications: int, kinds: Sequence[str]) -> list[Event]:
    """Return the events. Those that are impossible when their time comes are left out by the play."""
    return [*_Draw(seed, applications).story(kinds[seed % len(kinds)])]


class _Draw:
    def __init__(self, seed: int, applications: int) -> None:
        self._seed = seed
        self._chance = random.Random(seed)  # noqa: S311 - a seed must give the same story again

        names = [f"app{number}" for number in range(1, applications + 1)]
        late_count = round(applications * _LATE_SHARE)
        self._early = names[: applications - late_count]
        self._late = names[applications - late_count :]

    def story(self, kind: str) -> Iterator[Event]:
        # Three servers take the most time. A lost node needs another one that is left.
        survives_loss = kind in {"lost-node", "forced", "wrong-diagnosis"}
        nodes = self._chance.choice("222223" if survives_loss else "111122")

        yield self._event("start-cluster", nodes=nodes)
        yield from self._before_disaster(kind, NODE_NAMES[: int(nodes)])

        if kind == "move":
            yield from self._some("schedule-job", [*self._early, *self._late], 0.5)

        # A seed has the same disaster with any number of applications, so that a few can repeat it.
        self._chance.seed(f"disaster {self._seed}")
        match kind:
            case "move":
                yield self._event("move-cluster")
            case "rebuild":
                yield self._event("rebuild")
            case _:
                yield from self._repair(kind, NODE_NAMES[: int(nodes)])

    def _before_disaster(self, kind: str, nodes: Sequence[str]) -> Iterator[Event]:
        """Yield a backup, and all sorts of changes that it does not have."""
        early = self._early
        places = itertools.cycle(reversed(nodes))
        installs = [self._event("install", name, node=next(places)) for name in early]
        yield from installs
        yield from self._some("write", early)
        yield from self._some("fill-cache", early, 0.3)

        # A pod cannot start if the directory of its static volume is lost and has no backup. A move loses nothing.
        static = {event.applications[0] for event in installs if event.options["storage"] == "static-volume"}
        yield from self._some("annotate", [name for name in early if kind == "move" or name not in static], 0.3)
        yield self._event("take-backup")

        upgrades = [*self._some("upgrade", early, 0.3)]
        yield from upgrades
        for name in self._late:
            storage = self._chance.choice(("claim", "claim", "host-path"))
            yield self._event("install", name, storage=storage, node=next(places))
        yield from (Event("migrate", upgrade.applications) for upgrade in upgrades)

        yield from self._some("write", [*early, *self._late])
        yield from self._some("change-setting", early, 0.3)
        yield from self._some("renew-secret", early, 0.3)

    def _repair(self, kind: str, nodes: Sequence[str]) -> Iterator[Event]:
        choose = self._chance.choice
        node = choose([*nodes, *nodes[1:]])
        options = {"force": "nothing", "diagnosis": "true"}

        match kind:
            case "lost-node":
                how = choose((Fault.OFF, Fault.OFF, Fault.CUT_OFF, Fault.CUT_OFF, Fault.FAILED_HOST, Fault.REINSTALLED))
                yield self._event("fail", node=node, how=how.value)
            case "broken-k3s":
                how = choose((Fault.DAMAGED, Fault.DAMAGED, Fault.DAMAGED, Fault.FAILING, Fault.STOPPED))
                yield self._event("fail", node=SERVER if how is Fault.DAMAGED else node, how=how.value)
            case "forced":
                options["force"] = choose((node, node, "datastore"))
                if options["force"] == "datastore":  # drkit suggests that for a k3s server that fails
                    yield self._event("fail", node=SERVER, how=Fault.FAILING.value)
            case "wrong-diagnosis":
                del options["diagnosis"]
                if self._chance.random() < 0.5:
                    yield self._event("fail", node=node)

        yield self._event("repair", **options)
        yield self._event("come-back")
        if self._chance.random() < 0.5:
            yield self._event("tear-down")

    def _some(self, verb: str, names: Sequence[str], share: float = 1) -> Iterator[Event]:
        return (self._event(verb, name) for name in names if self._chance.random() < share)

    def _event(self, verb: str, *names: str, **fixed: str) -> Event:
        drawn = {name: self._chance.choice(choices) for name, choices in EVENTS[verb].choices.items()}
        return Event(verb, names, drawn | fixed)
