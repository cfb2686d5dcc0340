"""Run every shipped drill scenario in parallel labs, with two load balancer health check settings.

``python -m bench.drill_runs`` repeatedly runs the scenario with the fewest usable runs, until all have enough or the
time is up. Each result is saved to ``results/drills.json`` at once, and the next invocation continues from there.
Records and reports stay in ``build/drills/``. Keep the machine idle: runs on a busy machine are ignored.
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
"""Health checks as ``interval/timeout/retries``: Hetzner's default, and the fastest that Hetzner accepts."""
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
"""Scenarios in which the load balancer loses a target. For all others, the second setting runs last."""
_REFERENCE = ("--servers", "1", "--agents", "2", "--memory", "2", "--disk", "6")
_THREE_SERVERS = ("--servers", "3", "--agents", "1")
_SHAPES = {"one-server-down": _THREE_SERVERS, "one-server-unreachable-for-client": _THREE_SERVERS}
"""Lab options for scenarios that cannot run on the reference cluster."""
_LAB_SECONDS, _DRILL_SECONDS = 3600.0, 1200.0
_SETTLED_SECONDS, _LOOK_SECONDS = 300.0, 5.0
"""How long to retry a drill whose preflight fails, and the pause between attempts."""
_MOST_TRIES = 3


class Pair(NamedTuple):
    """A scenario with one health check setting."""

    scenario: str
    checks: str

    @property
    def matters(self) -> bool:
        """Whether the README needs this case. The setting has little effect unless a target is lost."""
        return self.checks == SETTINGS[0] or self.scenario in _CHECKED


def pairs(scenarios: Iterable[str]) -> list[Pair]:
    """Return every combination of scenario and setting, the essential ones first."""
    cases = [Pair(scenario, checks) for scenario in scenarios for checks in SETTINGS]
    return sorted(cases, key=lambda case: not case.matters)


def least_known(known: Counter[Pair], tried: Counter[Pair], asked: Sequence[Pair], wanted: int) -> Pair | None:
    """Return the first case with the fewest runs, or None if all have enough runs or no attempts left.

    Args:
        runs: usable and still running drills by case.
        attempts: started drills by case.
    """
    remaining = [case for case in asked if known[case] < wanted and tried[case] < wanted * _MOST_TRIES]
    return min(remaining, key=lambda case: (not case.matters, known[case], tried[case]), default=None)


class Plan:
    """A thread-safe queue that gives each worker the next case to measure."""

    def __init__(self, asked: Sequence[Pair], wanted: int, lanes: int) -> None:
        self.over = threading.Event()
        self._first_labs = threading.Barrier(lanes)
        self._asked, self._wanted = asked, wanted
        self._tried, self._running = Counter[Pair](), Counter[Pair]()
        self._lock = threading.Lock()

    def take(self, shape: Sequence[str] | None = None) -> Pair | None:
        """Return the next case for a lab of this shape, or None if none is left."""
        with self._lock:
            if self.over.is_set():
                return None
            runs = self._running + Counter(
                Pair(result.scenario, result.checks) for result in drill_results.kept().values() if result.counts
            )
            candidates = [case for case in self._asked if shape in {None, _shape(case)}]
            chosen = least_known(runs, self._tried, candidates, self._wanted)
            if chosen is not None:
                self._tried[chosen] += 1
                self._running[chosen] += 1
            return chosen

    def begin(self, *, ready: bool = True) -> None:
        """Wait until every worker has its first lab or one has failed. Starting a lab loads the machine fully."""
        with suppress(threading.BrokenBarrierError):
            if ready:
                self._first_labs.wait()
        self._first_labs.abort()

    def give(self, pair: Pair, verdicts: Iterable[Verdict], lab: str) -> None:
        """Save the verdicts of a finished case."""
        with self._lock:
            self._running[pair] -= 1
            drill_results.keep(verdicts, pair.checks, lab)


@dataclass
class Lane:
    """A worker that runs drills one at a time and replaces its lab when needed."""

    name: str
    plan: Plan
    failed: str = ""

    @property
    def _state(self) -> Path:
        return ROOT / "build" / "drills" / self.name

    def run(self) -> None:
        """Run drills until the queue is empty."""
        try:
            while case := self.plan.take():
                self._in_lab(case)
        except DrkitError as error:
            self.failed = f"{self.name}: {error.message}"
        finally:
            self.plan.begin(ready=False)

    def _in_lab(self, first: Pair) -> None:
        """Run drills in a new lab until the lab breaks or no case fits its shape."""
        case: Pair | None = first
        shape = _shape(first)
        env = {"DRKIT_LAB_REGISTRY": "none", **os.environ, "XDG_STATE_HOME": str(self._state)}
        try:
            config = self._ready(shape, env)
            self.plan.begin()
            while case and self._drill(case, config, env):
                case = self.plan.take(shape)
        finally:
            run([DRKIT, "lab", "down", "--name", self.name], env, _LAB_SECONDS)

    def _ready(self, shape: Sequence[str], env: dict[str, str]) -> str:
        """Start a lab, take and verify a backup, and return the path of the lab's configuration."""
        up = [DRKIT, "lab", "up", "--name", self.name, "--workload", *shape, "--json"]
        config = str(json.loads(run(up, env, _LAB_SECONDS))["config"])
        run([DRKIT, "backup", "--config", config], env)
        run([DRKIT, "verify", "--deep", "--config", config], env)
        return config

    def _drill(self, pair: Pair, config: str, env: dict[str, str]) -> bool:
        """Run one drill, save its result, and return whether the lab is still usable."""
        interval, timeout, retries = pair.checks.split("/")
        checks = ["--interval", interval, "--timeout", timeout, "--retries", retries]
        run([DRKIT, "lab", "balancer", "--name", self.name, *checks], env)
        started = time.monotonic()
        directory = self._state / "drkit" / "drills"
        before = {verdict.run for verdict in files.past(directory)[0]}
        argv = [DRKIT, "drill", "run", pair.scenario, "--config", config]
        try:
            result = process.run(argv, deadline=_DRILL_SECONDS, env=env)
            while result.status == PreflightFailed.exit_code and time.monotonic() < started + _SETTLED_SECONDS:
                # The load balancer is rechecking its targets, or the lab is recovering from the previous drill.
                time.sleep(_LOOK_SECONDS)
                result = process.run(argv, deadline=_DRILL_SECONDS, env=env)
            judged, message = result.status in EXIT_CODES.values(), process.tail(result.stderr)
        except process.DeadlineExceeded as error:
            judged, message = False, str(error)
        verdicts = [verdict for verdict in files.past(directory)[0] if verdict.run not in before]
        self.plan.give(pair, verdicts, self.name)
        message = verdicts[-1].outcome if verdicts else message
        seconds = time.monotonic() - started
        print(f"{self.name}  {pair.checks:>8}  {pair.scenario:<28} {seconds:4.0f} s  {message}", flush=True)
        return judged


def _shape(pair: Pair) -> Sequence[str]:
    return _SHAPES.get(pair.scenario, _REFERENCE)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench.drill_runs", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=float("inf"), help="start no drill after this many minutes")
    parser.add_argument("--runs", type=int, default=LAST, help=f"runs per scenario and setting (default: {LAST})")
    parser.add_argument("--labs", type=int, default=2, help="number of parallel labs (default: 2, for two cores)")
    parser.add_argument("--only", action="append", metavar="SCENARIO", help="run only this scenario; may be repeated")
    return parser.parse_args()


def main() -> int:
    """Run the drills. Return exit status 1 if a lab failed."""
    arguments = _arguments()
    names = sorted(path.stem for path in shipped().glob("*.yaml"))
    queue = Plan(pairs(name for name in names if not arguments.only or name in arguments.only), arguments.runs, arguments.labs)
    for number in (signal.SIGINT, signal.SIGTERM):
        # Let running drills finish, so that they are not recorded as interrupted.
        signal.signal(number, lambda *_: queue.over.set())
    workers = [Lane(f"drills-{number}", queue) for number in range(1, arguments.labs + 1)]
    threads = [threading.Thread(target=worker.run) for worker in workers]
    deadline = time.monotonic() + arguments.minutes * 60
    for thread in threads:
        thread.start()
    while any(thread.is_alive() for thread in threads):
        if time.monotonic() > deadline:
            queue.over.set()
        time.sleep(1)
    failed = [worker.failed for worker in workers if worker.failed]
    print("\n".join(failed), file=sys.stderr)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
