"""The phases of one drill: steady state, faults, recovery and the final data check.

Every observation goes into the record. The phases follow that record to learn whether the probes succeed.
"""

from __future__ import annotations

import time
from contextlib import ExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from drkit import process
from drkit.drill.injecting import Injecting
from drkit.drill.live import Live, unwell
from drkit.drill.record import AFTER, BEFORE, BROKEN, DONE, INTERRUPTED, End, Recorder, Steady
from drkit.errors import DrkitError, Interrupted

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    from drkit.drill.faults.port import Fault
    from drkit.drill.record import Begin, Entry
    from drkit.drill.values import Drill
    from drkit.observe.progress import Reporter

_LOOK_SECONDS = 0.25
_STEADY_PATIENCE = 3
"""Reaching the steady state may take several times its length, because first connections are slow."""
_STEADY_MORE_SECONDS = 20.0
_STALE_QUESTIONS = 3
_STALE_SECONDS = 1.0


class Prober(Protocol):
    """A handle on the running measurement."""

    def see(self) -> None:
        """Raise ``DrkitError`` if the drill cannot continue."""
        ...


@dataclass(frozen=True)
class Parts:
    """Everything through which a drill acts on the cluster or observes it.

    Attributes:
        faults: in the order of the drill's injections.
        measurement: runs the probes and watchers for the duration of its context.
        problems: returns the cluster's current health problems.
        final_entries: returns the rows on every instance and other final observations.
        concurrent_job: runs a job, such as a backup, during the fault phase.
    """

    faults: Sequence[Fault]
    measuring: Callable[[Recorder], AbstractContextManager[Prober]]
    problems: Callable[[], Sequence[str]]
    nodes: Callable[[], Sequence[str]]
    ledgers: Callable[[Recorder], Iterable[Entry]]
    beside: Callable[[Recorder], AbstractContextManager[None]]


def run(path: Path, begin: Callable[[float], Begin], drill: Drill, parts: Parts, reporter: Reporter) -> None:
    """Run a drill and write its record to ``path``. ``begin`` builds the first entry.

    The faults are reverted and the record is closed even on errors.

    Raises:
        Interrupted: a signal arrived. The message names any fault that could not be reverted.
        DrkitError: the drill failed.
    """
    with Recorder(path, time.monotonic()) as recorder:
        recorder.write(begin(0.0), durably=True)
        running = _Run(recorder, drill, parts, reporter)
        try:
            running.execute()
        except KeyboardInterrupt:
            recorder.write(End(recorder.at(), INTERRUPTED), durably=True)
            raise Interrupted(f"interrupted; {running.left or 'the faults are reverted'} (record: {path})") from None
        except DrkitError as error:
            recorder.write(End(recorder.at(), BROKEN, error.message), durably=True)
            raise
        recorder.write(End(recorder.at(), DONE), durably=True)


class _Run:
    def __init__(self, recorder: Recorder, drill: Drill, parts: Parts, reporter: Reporter) -> None:
        self._recorder, self._drill, self._parts, self._reporter = recorder, drill, parts, reporter
        series = [(probe.name, session) for probe in drill.probes for session in {False, probe.session}]
        self.left = ""
        self._live = Live(recorder.path, series)
        self._stale = _STALE_SECONDS + max(
            (probe.timeout + _STALE_QUESTIONS * probe.every for probe in drill.probes), default=0.0
        )

    def execute(self) -> None:
        with ExitStack() as stack:
            prober = stack.enter_context(self._parts.measuring(self._recorder))
            if self._steady(prober):
                self._hurt(prober)
                self._settle(prober)
        for entry in self._parts.ledgers(self._recorder):
            self._recorder.write(entry, durably=True)

    def _steady(self, prober: Prober) -> bool:
        """Wait until the cluster is healthy and every probe has succeeded for long enough."""
        required = self._drill.steady_seconds
        with self._reporter.task(f"steady state, {required:.0f} s"):
            deadline = time.monotonic() + _STEADY_PATIENCE * required + _STEADY_MORE_SECONDS
            while problems := self._all(lambda: self._unwell(required)):
                if time.monotonic() > deadline:
                    break
                self._wait(prober)
        return self._say_steady(BEFORE, problems)

    def _hurt(self, prober: Prober) -> None:
        drill = self._drill
        injector = Injecting(self._parts.faults, drill.injections, self._recorder, self._parts.nodes)
        label = ", ".join(f"{injection.fault} {injection.target}" for injection in drill.injections)
        with self._reporter.task(label), self._parts.beside(self._recorder):
            try:
                injector.begin()
                while not injector.done:
                    self._wait(prober)
            finally:
                injector.stop()
                self.left = "; ".join(
                    f"NOT reverted: {failure}; wait for its timer or run drkit drill undo" for failure in injector.left
                )
        for error in injector.errors:
            self._reporter.warn(error.message)
        if injector.errors:
            raise injector.errors[0]

    def _settle(self, prober: Prober) -> None:
        with self._reporter.task("waiting until the cluster is healthy"):
            deadline = time.monotonic() + self._drill.settle_seconds
            while problems := self._all(lambda: self._unwell(0.0) or self._too_few()):
                if time.monotonic() > deadline:
                    break
                self._wait(prober)
        self._say_steady(AFTER, problems)

    def _all(self, probes: Callable[[], Sequence[str]]) -> Sequence[str]:
        """Check the probes, the cluster, and the probes again, since API requests can take seconds."""
        return probes() or self._parts.problems() or probes()

    def _unwell(self, seconds: float) -> list[str]:
        return unwell(self._live.look().items(), self._recorder.at(), seconds, self._stale)

    def _too_few(self) -> list[str]:
        unstable = (name for (name, _), status in self._live.look().items() if status.in_a_row < self._drill.needed)
        return [f"{name} has not succeeded {self._drill.needed} times in a row" for name in unstable]

    def _say_steady(self, when: str, problems: Sequence[str]) -> bool:
        self._recorder.write(Steady(self._recorder.at(), when, not problems, "; ".join(problems)), durably=True)
        return not problems

    def _wait(self, prober: Prober) -> None:
        prober.see()
        process.see_interrupt()
        process.pause(_LOOK_SECONDS)
