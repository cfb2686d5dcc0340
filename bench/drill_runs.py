"""Measures drills: every scenario that ships, in labs side by side, with two settings of the load balancer's checks.

``python -m bench.drill_runs`` runs the scenario that has been measured least, again and again, until each has as many
runs that count as are wanted, or the time is over. What was measured is kept as it comes, in ``results/drills.json``,
and the next call goes on from there; records and pages stay in ``build/drills/``. Leave the machine alone meanwhile: of
a machine that is busy with something else no run counts.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import threading
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from bench import drill_results
from bench.labs import DRKIT
from bench.tools import ROOT, run
from drkit import process
from drkit.drill.report import files
from drkit.drill.report.trend import LAST
from drkit.drill.scenario.listing import shipped
from drkit.drill.verdict import EXIT_CODES
from drkit.errors import DrkitError, PreflightFailed

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from pathlib import Path

    from drkit.drill.verdict import Verdict

SETTINGS = ("15/10/3", "3/1/3")
"""Of the load balancer's checks: Hetzner's default, and the quickest that it takes."""
_CHECKED = frozenset(
    {
        "balancer-target-removed",
        "control-plane-down",
        "node-isolated",
        "one-server-down",
        "rolling-drain",
        "worker-down",
        "worker-with-primary-down",
    }
)
"""Where a target of the load balancer is lost. Others are measured with both settings when all else is known."""
_REFERENCE = ("--servers", "1", "--agents", "2", "--memory", "2", "--disk", "6")
_THREE_SERVERS = ("--servers", "3", "--agents", "1")
_SHAPES = {"one-server-down": _THREE_SERVERS, "one-server-unreachable-for-client": _THREE_SERVERS}
"""Labs of scenarios that need another one than the reference cluster."""
_LAB_SECONDS, _DRILL_SECONDS = 3600.0, 1200.0
_SETTLED_SECONDS, _LOOK_SECONDS = 300.0, 5.0
"""How long a lab may take until a drill is not refused, and between two tries."""
_MOST_TRIES = 3
"""For each run that is wanted, of which one may count."""


class Pair(NamedTuple):
    """What is measured: a scenario, with the load balancer's checks."""

    scenario: str
    checks: str

    @property
    def matters(self) -> bool:
        """Whether the README cannot do without it: another setting says little where the balancer loses no target."""
        return self.checks == SETTINGS[0] or self.scenario in _CHECKED


def pairs(scenarios: Iterable[str]) -> list[Pair]:
    """All of them, those first that the README cannot do without."""
    made = [Pair(each, checks) for each in scenarios for checks in SETTINGS]
    return sorted(made, key=lambda each: not each.matters)


def least_known(known: Counter[Pair], tried: Counter[Pair], asked: Sequence[Pair], wanted: int) -> Pair | None:
    """The pair with the fewest runs, the first of equals; None where all have enough, or were tried often enough.

    Args:
        known: how many runs there are that count, or may when they have ended.
        tried: how many were begun.
        asked: the pairs.
        wanted: how many runs of each.
    """
    left = [each for each in asked if known[each] < wanted and tried[each] < wanted * _MOST_TRIES]
    return min(left, key=lambda each: (not each.matters, known[each], tried[each]), default=None)


class Plan:
    """Who measures what next; for several lanes at once.

    Args:
        asked: the pairs.
        wanted: how many runs of each.
        lanes: how many there are.
    """

    def __init__(self, asked: Sequence[Pair], wanted: int, lanes: int) -> None:
        self.over = threading.Event()
        self._first_labs = threading.Barrier(lanes)
        self._asked, self._wanted = asked, wanted
        self._tried, self._running = Counter[Pair](), Counter[Pair]()
        self._lock = threading.Lock()

    def take(self, shape: Sequence[str] | None = None) -> Pair | None:
        """What to measure next; None where nothing is left, or not for a lab of this shape."""
        with self._lock:
            if self.over.is_set():
                return None
            known = self._running + Counter(
                Pair(each.scenario, each.checks) for each in drill_results.kept().values() if each.counts
            )
            fit = [each for each in self._asked if shape in {None, _shape(each)}]
            chosen = least_known(known, self._tried, fit, self._wanted)
            if chosen is not None:
                self._tried[chosen] += 1
                self._running[chosen] += 1
            return chosen

    def begin(self, *, ready: bool = True) -> None:
        """Wait until every lane has its first lab, or one has failed: to bring one up takes the whole machine."""
        with suppress(threading.BrokenBarrierError):
            if ready:
                self._first_labs.wait()
        self._first_labs.abort()

    def give(self, pair: Pair, verdicts: Iterable[Verdict], lab: str) -> None:
        """What became of it."""
        with self._lock:
            self._running[pair] -= 1
            drill_results.keep(verdicts, pair.checks, lab)


@dataclass
class Lane:
    """Labs one after the other, in which drills run one after the other."""

    name: str
    plan: Plan
    failed: str = ""

    @property
    def _state(self) -> Path:
        return ROOT / "build" / "drills" / self.name

    def run(self) -> None:
        """Until nothing is left to be measured."""
        try:
            while pair := self.plan.take():
                self._in_lab(pair)
        except DrkitError as error:
            self.failed = f"{self.name}: {error.message}"
        finally:
            self.plan.begin(ready=False)

    def _in_lab(self, first: Pair) -> None:
        """Drill in a new lab while it is good, and there is something to be measured in one of its shape."""
        pair: Pair | None = first
        shape = _shape(first)
        env = {"DRKIT_LAB_REGISTRY": "none", **os.environ, "XDG_STATE_HOME": str(self._state)}
        try:
            config = self._ready(shape, env)
            self.plan.begin()
            while pair and self._drill(pair, config, env):
                pair = self.plan.take(shape)
        finally:
            run([DRKIT, "lab", "down", "--name", self.name], env, _LAB_SECONDS)

    def _ready(self, shape: Sequence[str], env: dict[str, str]) -> str:
        """A lab with a backup that is verified; the path of its configuration."""
        up = [DRKIT, "lab", "up", "--name", self.name, "--workload", *shape, "--json"]
        config = str(json.loads(run(up, env, _LAB_SECONDS))["config"])
        run([DRKIT, "backup", "--config", config], env)
        run([DRKIT, "verify", "--deep", "--config", config], env)
        return config

    def _drill(self, pair: Pair, config: str, env: dict[str, str]) -> bool:
        """Run it and keep what it measured; whether the lab is good for another one."""
        interval, timeout, retries = pair.checks.split("/")
        checks = ["--interval", interval, "--timeout", timeout, "--retries", retries]
        run([DRKIT, "lab", "balancer", "--name", self.name, *checks], env)
        began = time.monotonic()
        directory = self._state / "drkit" / "drills"
        before = {each.run for each in files.past(directory)[0]}
        argv = [DRKIT, "drill", "run", pair.scenario, "--config", config]
        try:
            done = process.run(argv, deadline=_DRILL_SECONDS, env=env)
            while done.status == PreflightFailed.exit_code and time.monotonic() < began + _SETTLED_SECONDS:
                # The balancer checks its targets anew, or the drill before has left something to recover from.
                time.sleep(_LOOK_SECONDS)
                done = process.run(argv, deadline=_DRILL_SECONDS, env=env)
            judged, said = done.status in EXIT_CODES.values(), process.tail(done.stderr)
        except process.DeadlineExceeded as error:
            judged, said = False, str(error)
        verdicts = [each for each in files.past(directory)[0] if each.run not in before]
        self.plan.give(pair, verdicts, self.name)
        said = verdicts[-1].outcome if verdicts else said
        seconds = time.monotonic() - began
        print(f"{self.name}  {pair.checks:>8}  {pair.scenario:<28} {seconds:4.0f} s  {said}", flush=True)
        return judged


def _shape(pair: Pair) -> Sequence[str]:
    return _SHAPES.get(pair.scenario, _REFERENCE)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench.drill_runs", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=float("inf"), help="begin nothing after that time")
    parser.add_argument("--runs", type=int, default=LAST, help=f"how many of each are wanted (default: {LAST})")
    parser.add_argument("--labs", type=int, default=2, help="how many side by side (default: 2, for two cores)")
    parser.add_argument("--only", action="append", metavar="SCENARIO", help="this one; may be repeated")
    return parser.parse_args()


def main() -> int:
    """Measure; exit status 1 where a lab could not be had."""
    asked = _arguments()
    names = sorted(each.stem for each in shipped().glob("*.yaml"))
    plan = Plan(pairs(each for each in names if not asked.only or each in asked.only), asked.runs, asked.labs)
    for number in (signal.SIGINT, signal.SIGTERM):
        # The drills that run come to their end first, and so do not count as interrupted.
        signal.signal(number, lambda *_: plan.over.set())
    lanes = [Lane(f"drills-{number}", plan) for number in range(1, asked.labs + 1)]
    threads = [threading.Thread(target=each.run) for each in lanes]
    until = time.monotonic() + asked.minutes * 60
    for each in threads:
        each.start()
    while any(each.is_alive() for each in threads):
        if time.monotonic() > until:
            plan.over.set()
        time.sleep(1)
    failed = [each.failed for each in lanes if each.failed]
    print("\n".join(failed), file=sys.stderr)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
