"""The phases of one drill: steady state, faults, recovery and the final data check.

Every observation goes into the record. The phases follow that record to learn whether the probes succeed.
"""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from drkit.common import process
from drkit.common.errors import DrkitError, Interrupted
from drkit.common.progress import Reporter
from drkit.common.waiting import poll
from drkit.drill.faults.base import Fault
from drkit.drill.inject_faults import FaultInjector
from drkit.drill.record import (
    ACKNOWLEDGED,
    AFTER,
    BACKUP_ENDED,
    BEFORE,
    BROKEN,
    CONFIRMED,
    DONE,
    INTERRUPTED,
    OK,
    REVERTED,
    SENT,
    BeginEntry,
    ClusterEvent,
    EndEntry,
    FaultPhase,
    ProbeResult,
    RecordEntry,
    Recorder,
    SteadyStateCheck,
    record_journal,
)
from drkit.drill.resolved_scenario import Drill, series_name

_POLL_SECONDS = 0.25
_STEADY_TIMEOUT_FACTOR = 3
"""Reaching the steady state may take several times its length, because first connections are slow."""
_STEADY_EXTRA_SECONDS = 20.0
_STALE_REQUESTS = 3
_STALE_SECONDS = 1.0

SeriesKey = tuple[str, bool]
"""A probe's name, and whether the series uses its long-lived session."""

_BACKUP_TIMEOUT = 900.0


class MeasurementGuard(Protocol):
    """A handle on the running measurement."""

    def check_alive(self) -> None:
        """Raise ``DrkitError`` if the drill cannot continue."""
        ...


@dataclass(frozen=True)
class DrillComponents:
    """Everything through which a drill acts on the cluster or observes it.

    Attributes:
        faults: in the order of the drill's injections.
        measurement: runs the probes and watchers for the duration of its context.
        problems: returns the cluster's current health problems.
        final_entries: returns the rows on every instance and other final observations.
        concurrent_job: runs a job, such as a backup, during the fault phase.
        upgrade: takes the place of the faults on a copy of the cluster, and is not reverted.
    """

    faults: Sequence[Fault]
    measurement: Callable[[Recorder], AbstractContextManager[MeasurementGuard]]
    problems: Callable[[], Sequence[str]]
    node_problems: Callable[[], Sequence[str]]
    final_entries: Callable[[Recorder], Iterable[RecordEntry]]
    concurrent_job: Callable[[Recorder], AbstractContextManager[None]]
    upgrade: Callable[[], None] | None = None


def run_phases(path: Path, begin: BeginEntry, components: DrillComponents, reporter: Reporter) -> None:
    """Run the drill that ``begin`` describes, and write its record to ``path``.

    The faults are reverted and the record is closed even on errors.

    Raises:
        Interrupted: a signal arrived. The message names any fault that could not be reverted.
        DrkitError: the drill failed.
    """
    recorder = Recorder(path, time.monotonic())
    recorder.write(begin, durably=True)
    runner = _PhaseRunner(recorder, begin.drill, components, reporter)
    try:
        runner.execute()
    except KeyboardInterrupt:
        recorder.write(EndEntry(recorder.at(), INTERRUPTED), durably=True)
        raise Interrupted(
            f"interrupted; {runner.revert_failures or 'the faults are reverted'} (record: {path})"
        ) from None
    except DrkitError as error:
        recorder.write(EndEntry(recorder.at(), BROKEN, error.message), durably=True)
        raise
    recorder.write(EndEntry(recorder.at(), DONE), durably=True)


class _PhaseRunner:
    def __init__(self, recorder: Recorder, drill: Drill, components: DrillComponents, reporter: Reporter) -> None:
        self._recorder = recorder
        self._drill = drill
        self._components = components
        self._reporter = reporter
        series = [(probe.name, session) for probe in drill.probes for session in {False, probe.session}]
        self.revert_failures = ""
        self._follower = RecordFollower(recorder.path, series)
        self._stale_seconds = _STALE_SECONDS + max(
            (probe.timeout + _STALE_REQUESTS * probe.every for probe in drill.probes), default=0.0
        )

    def execute(self) -> None:
        with self._components.measurement(self._recorder) as guard:
            if self._wait_for_steady_state(guard):
                if self._components.upgrade:
                    self._run_upgrade(self._components.upgrade)
                else:
                    self._inject_faults(guard)
                self._wait_for_recovery(guard)
        for entry in self._components.final_entries(self._recorder):
            self._recorder.write(entry, durably=True)

    def _wait_for_steady_state(self, guard: MeasurementGuard) -> bool:
        """Wait until the cluster is healthy and every probe has succeeded for long enough."""
        required = self._drill.steady_seconds
        with self._reporter.task(f"steady state, {required:.0f} s"):
            seconds = _STEADY_TIMEOUT_FACTOR * required + _STEADY_EXTRA_SECONDS
            problems = self._remaining_problems(guard, lambda: self._unhealthy_probes(required), seconds)
        return self._record_steady(BEFORE, problems)

    def _inject_faults(self, guard: MeasurementGuard) -> None:
        drill = self._drill
        injector = FaultInjector(
            self._components.faults, drill.injections, self._recorder, self._components.node_problems
        )
        label = ", ".join(f"{injection.fault} {injection.target}" for injection in drill.injections)
        with self._reporter.task(label), self._components.concurrent_job(self._recorder):
            try:
                injector.start()
                while not injector.done:
                    _check_can_continue(guard)
                    process.pause(_POLL_SECONDS)
            finally:
                injector.stop()
                self.revert_failures = "; ".join(
                    f"NOT reverted: {failure}; wait for its timer or run drkit drill revert"
                    for failure in injector.revert_errors
                )
        for error in injector.errors:
            self._reporter.warn(error.message)
        if injector.errors:
            raise injector.errors[0]

    def _run_upgrade(self, upgrade: Callable[[], None]) -> None:
        """Record it as the drill's only fault, which ends when the upgrade does."""
        for phase in (SENT, ACKNOWLEDGED, CONFIRMED):
            self._recorder.write(FaultPhase(self._recorder.at(), 0, phase))
        with self._reporter.task("upgrading the copy"):
            upgrade()
        self._recorder.write(FaultPhase(self._recorder.at(), 0, REVERTED, "the upgrade has ended"))

    def _wait_for_recovery(self, guard: MeasurementGuard) -> None:
        with self._reporter.task("waiting until the cluster is healthy"):
            seconds = self._drill.settle_seconds
            problems = self._remaining_problems(
                guard, lambda: self._unhealthy_probes(0.0) or self._unstable_probes(), seconds
            )
        self._record_steady(AFTER, problems)

    def _remaining_problems(
        self, guard: MeasurementGuard, probe_problems: Callable[[], Sequence[str]], seconds: float
    ) -> Sequence[str]:
        """Wait until the probes and the cluster are healthy, and return the problems that are left after that time."""

        def is_healthy(problems: Sequence[str]) -> bool:
            if problems:
                _check_can_continue(guard)
            return not problems

        return poll(
            # Check the probes again at the end, since API requests can take seconds.
            lambda: probe_problems() or self._components.problems() or probe_problems(),
            until=is_healthy,
            seconds=seconds,
            interval=_POLL_SECONDS,
        )

    def _unhealthy_probes(self, seconds: float) -> list[str]:
        return unhealthy_series(self._follower.poll().items(), self._recorder.at(), seconds, self._stale_seconds)

    def _unstable_probes(self) -> list[str]:
        required = self._drill.needed
        return [
            f"{name} has not succeeded {required} times in a row"
            for (name, _), status in self._follower.poll().items()
            if status.consecutive_successes < required
        ]

    def _record_steady(self, when: str, problems: Sequence[str]) -> bool:
        self._recorder.write(
            SteadyStateCheck(self._recorder.at(), when, healthy=not problems, message="; ".join(problems)), durably=True
        )
        return not problems


def _check_can_continue(guard: MeasurementGuard) -> None:
    guard.check_alive()
    process.check_interrupt()


@dataclass(frozen=True)
class SeriesStatus:
    """The current status of one series of probe requests.

    Attributes:
        healthy_since: when the current run of successes started; None after a failure.
        last_due: when the newest completed request was due.
    """

    requests: int = 0
    consecutive_successes: int = 0
    healthy_since: float | None = None
    last_due: float = 0.0
    last_error: str = ""

    def with_result(self, result: ProbeResult) -> SeriesStatus:
        last_due = max(self.last_due, result.due)
        if result.outcome != OK:
            return SeriesStatus(self.requests + 1, 0, None, last_due, result.message or result.outcome)
        since = result.at if self.healthy_since is None else self.healthy_since
        return SeriesStatus(self.requests + 1, self.consecutive_successes + 1, since, last_due, self.last_error)


def unhealthy_series(
    statuses: Iterable[tuple[SeriesKey, SeriesStatus]], now: float, seconds: float, stale: float
) -> list[str]:
    """Describe each series that has not been healthy for at least ``seconds``.

    Args:
        now: seconds since the start of the record.
        stale: seconds without a result after which a series counts as unhealthy.
    """
    problems = []
    for (name, session), status in statuses:
        label = series_name(name, session=session)
        if not status.requests:
            problems.append(f"{label} has not answered yet")
        elif now - status.last_due > stale:
            problems.append(f"{label} has had no answer for {now - status.last_due:.0f} s")
        elif status.healthy_since is None:
            problems.append(f"{label} fails: {status.last_error}")
        elif now - status.healthy_since < seconds:
            problems.append(f"{label} has been healthy for only {max(0.0, now - status.healthy_since):.0f} s")
    return problems


class RecordFollower:
    """Tracks the expected series in a record that is still being written. Not thread-safe."""

    def __init__(self, path: Path, expected: Iterable[SeriesKey]) -> None:
        self._journal = record_journal(path)
        self._position = 0
        self._statuses: dict[SeriesKey, SeriesStatus] = {key: SeriesStatus() for key in expected}

    def poll(self) -> dict[SeriesKey, SeriesStatus]:
        """Read the new entries and return the status of each series."""
        entries, self._position = self._journal.read_after(self._position)
        for entry in entries:
            self._apply(entry)
        return dict(self._statuses)

    def _apply(self, entry: RecordEntry) -> None:
        if isinstance(entry, ProbeResult) and (entry.probe, entry.session) in self._statuses:
            series = entry.probe, entry.session
            self._statuses[series] = self._statuses[series].with_result(entry)


@contextmanager
def run_concurrently(command: str, config_file: Path, recorder: Recorder) -> Iterator[None]:
    """Run a drkit command during the context, then wait for it and record its result.

    Args:
        command: ``backup``, or empty to run nothing.
    """
    if not command:
        yield
        return
    child = process.spawn(
        [*process.DRKIT_ARGV, command, "--json", "--config", str(config_file.absolute())],
        env=os.environ,  # the child is drkit, which may read secrets from the environment
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )
    try:
        yield
        try:
            output, _ = child.communicate(timeout=_BACKUP_TIMEOUT)
        except subprocess.TimeoutExpired:
            output = b""
    finally:
        process.stop(child)
    recorder.write(
        ClusterEvent(recorder.at(), BACKUP_ENDED, command, _backup_details(output, child.returncode)), durably=True
    )


def _backup_details(output: bytes, status: int) -> dict[str, str]:
    """Return the exit status with the recovery point's id or the error message."""
    try:
        document = json.loads(output)
        message = str(document.get("point", {}).get("id", "")) or str(document.get("error", {}).get("message", ""))
    except (ValueError, AttributeError):
        message = ""
    return {"status": str(status), "message": message}
