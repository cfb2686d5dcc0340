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
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from bench import drill_results
from bench.backup_tools import ROOT, run
from bench.labs import DRKIT
from drkit.common import process
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.drill import history
from drkit.drill.report.trend import RECENT_RUNS
from drkit.drill.scenario_files import bundled_dir
from drkit.drill.verdict import EXIT_CODES, Verdict

SETTINGS = ("15/10/3", "3/1/3")
"""Health checks as ``interval/timeout/retries``: Hetzner's default, and the fastest that Hetzner accepts."""
_TARGET_LOSS_SCENARIOS = frozenset(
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
_REFERENCE = ("--servers", "1", "--agents", "2", "--disk", "6")
_THREE_SERVERS = ("--servers", "3", "--agents", "1")
_SHAPES = {"one-server-down": _THREE_SERVERS, "one-server-unreachable-for-client": _THREE_SERVERS}
"""Lab options for scenarios that cannot run on the reference cluster."""
_LAB_SECONDS, _DRILL_SECONDS = 3600.0, 1200.0
_SETTLE_SECONDS, _RETRY_SECONDS = 300.0, 5.0
"""How long to retry a drill whose preflight fails, and the pause between attempts."""
_MAX_ATTEMPTS_PER_RUN = 3


class DrillCase(NamedTuple):
    """A scenario with one health check setting."""

    scenario: str
    checks: str

    @property
    def is_essential(self) -> bool:
        """Whether the documentation needs this case. The setting has little effect unless a target is lost."""
        return self.checks == SETTINGS[0] or self.scenario in _TARGET_LOSS_SCENARIOS


def drill_cases(scenarios: Iterable[str]) -> list[DrillCase]:
    """Return every combination of scenario and setting, the essential ones first."""
    cases = [DrillCase(scenario, checks) for scenario in scenarios for checks in SETTINGS]
    return sorted(cases, key=lambda case: not case.is_essential)


def least_measured(
    runs: Counter[DrillCase], attempts: Counter[DrillCase], cases: Sequence[DrillCase], required_runs: int
) -> DrillCase | None:
    """Return the first case with the fewest runs, or None if all have enough runs or no attempts left.

    Args:
        runs: usable and still running drills by case.
        attempts: started drills by case.
    """
    remaining = [
        case for case in cases if runs[case] < required_runs and attempts[case] < required_runs * _MAX_ATTEMPTS_PER_RUN
    ]
    return min(remaining, key=lambda case: (not case.is_essential, runs[case], attempts[case]), default=None)


class DrillQueue:
    """A thread-safe queue that gives each worker the next case to measure."""

    def __init__(self, cases: Sequence[DrillCase], required_runs: int, workers: int) -> None:
        self.stopped = threading.Event()
        self._first_labs = threading.Barrier(workers)
        self._cases, self._required_runs = cases, required_runs
        self._attempts, self._running = Counter[DrillCase](), Counter[DrillCase]()
        self._lock = threading.Lock()

    def take(self, shape: Sequence[str] | None = None) -> DrillCase | None:
        """Return the next case for a lab of this shape, or None if none is left."""
        with self._lock:
            if self.stopped.is_set():
                return None
            runs = self._running + Counter(
                DrillCase(result.scenario, result.checks)
                for result in drill_results.load_runs().values()
                if result.is_usable
            )
            candidates = [case for case in self._cases if shape in {None, _lab_shape(case)}]
            chosen = least_measured(runs, self._attempts, candidates, self._required_runs)
            if chosen is not None:
                self._attempts[chosen] += 1
                self._running[chosen] += 1
            return chosen

    def wait_for_labs(self, *, ready: bool = True) -> None:
        """Wait until every worker has its first lab or one has failed. Starting a lab loads the machine fully."""
        with suppress(threading.BrokenBarrierError):
            if ready:
                self._first_labs.wait()
        self._first_labs.abort()

    def complete(self, case: DrillCase, verdicts: Iterable[Verdict], lab: str) -> None:
        """Save the verdicts of a finished case."""
        with self._lock:
            self._running[case] -= 1
            drill_results.save_runs(verdicts, case.checks, lab)


@dataclass
class DrillWorker:
    """A worker that runs drills one at a time and replaces its lab when needed."""

    name: str
    queue: DrillQueue
    error: str = ""

    @property
    def _state(self) -> Path:
        return ROOT / "build" / "drills" / self.name

    def run(self) -> None:
        """Run drills until the queue is empty."""
        try:
            while case := self.queue.take():
                self._run_in_new_lab(case)
        except DrkitError as error:
            self.error = f"{self.name}: {error.message}"
        finally:
            self.queue.wait_for_labs(ready=False)

    def _run_in_new_lab(self, first: DrillCase) -> None:
        """Run drills in a new lab until the lab breaks or no case fits its shape."""
        case: DrillCase | None = first
        shape = _lab_shape(first)
        env = {"DRKIT_LAB_REGISTRY": "none", **os.environ, "XDG_STATE_HOME": str(self._state)}
        try:
            config = self._prepare_lab(shape, env)
            self.queue.wait_for_labs()
            while case and self._run_drill(case, config, env):
                case = self.queue.take(shape)
        finally:
            run([DRKIT, "lab", "down", "--name", self.name], env, _LAB_SECONDS)

    def _prepare_lab(self, shape: Sequence[str], env: dict[str, str]) -> str:
        """Start a lab, take and verify a backup, and return the path of the lab's configuration."""
        up = [DRKIT, "lab", "up", "--name", self.name, "--workload", *shape, "--json"]
        config = str(json.loads(run(up, env, _LAB_SECONDS))["config"])
        run([DRKIT, "backup", "--config", config], env)
        run([DRKIT, "verify", "--deep", "--config", config], env)
        return config

    def _run_drill(self, case: DrillCase, config: str, env: dict[str, str]) -> bool:
        """Run one drill, save its result, and return whether the lab is still usable."""
        interval, timeout, retries = case.checks.split("/")
        checks = ["--interval", interval, "--timeout", timeout, "--retries", retries]
        run([DRKIT, "lab", "balancer", "--name", self.name, *checks], env)
        started = time.monotonic()
        directory = self._state / "drkit" / "drills"
        before = {verdict.run for verdict in history.read_verdicts(directory)[0]}
        argv = [DRKIT, "drill", "run", case.scenario, "--config", config]
        try:
            result = process.run(argv, deadline=_DRILL_SECONDS, env=env)
            while result.status == PreflightFailed.exit_code and time.monotonic() < started + _SETTLE_SECONDS:
                # The load balancer is rechecking its targets, or the lab is recovering from the previous drill.
                time.sleep(_RETRY_SECONDS)
                result = process.run(argv, deadline=_DRILL_SECONDS, env=env)
            has_verdict, message = result.status in EXIT_CODES.values(), process.tail(result.stderr)
        except process.DeadlineExceeded as error:
            has_verdict, message = False, str(error)
        verdicts = [verdict for verdict in history.read_verdicts(directory)[0] if verdict.run not in before]
        self.queue.complete(case, verdicts, self.name)
        message = verdicts[-1].outcome if verdicts else message
        seconds = time.monotonic() - started
        print(f"{self.name}  {case.checks:>8}  {case.scenario:<28} {seconds:4.0f} s  {message}", flush=True)
        return has_verdict


def _lab_shape(case: DrillCase) -> Sequence[str]:
    return _SHAPES.get(case.scenario, _REFERENCE)


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench.drill_runs", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=float("inf"), help="start no drill after this many minutes")
    parser.add_argument(
        "--runs", type=int, default=RECENT_RUNS, help=f"runs per scenario and setting (default: {RECENT_RUNS})"
    )
    parser.add_argument("--labs", type=int, default=2, help="number of parallel labs (default: 2, for two cores)")
    parser.add_argument("--only", action="append", metavar="SCENARIO", help="run only this scenario; may be repeated")
    return parser.parse_args()


def main() -> int:
    """Run the drills. Return exit status 1 if a lab failed."""
    arguments = _parse_arguments()
    names = sorted(path.stem for path in bundled_dir().glob("*.yaml"))
    queue = DrillQueue(
        drill_cases(name for name in names if not arguments.only or name in arguments.only),
        arguments.runs,
        arguments.labs,
    )
    for number in (signal.SIGINT, signal.SIGTERM):
        # Let running drills finish, so that they are not recorded as interrupted.
        signal.signal(number, lambda *_: queue.stopped.set())
    workers = [DrillWorker(f"drills-{number}", queue) for number in range(1, arguments.labs + 1)]
    threads = [threading.Thread(target=worker.run) for worker in workers]
    deadline = time.monotonic() + arguments.minutes * 60
    for thread in threads:
        thread.start()
    while any(thread.is_alive() for thread in threads):
        if time.monotonic() > deadline:
            queue.stopped.set()
        time.sleep(1)
    failed = [worker.error for worker in workers if worker.error]
    print("\n".join(failed), file=sys.stderr)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
