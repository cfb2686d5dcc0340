"""The phases of one drill: steady state, faults, healing and the final data check.

Every observation goes into the record. The prober is another process, so the phases read that record as it grows to
learn whether the probes succeed. They track each *series* of requests: a probe has one over new connections, and may
have a second over a long-lived session.

The *steady state* is reached when the cluster is healthy and every series has succeeded for the scenario's configured
time. Faults are injected only then, so that an outage can be attributed to them.
"""

from __future__ import annotations

import logging
import os
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Protocol

from pydantic import AliasPath, BaseModel, Field, ValidationError

from drkit.availability.drill.faults.base import Fault
from drkit.availability.drill.inject_faults import FaultInjector
from drkit.availability.drill.record import (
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
    EventDetails,
    FaultPhase,
    ProbeResult,
    RecordEntry,
    Recorder,
    SteadyStateCheck,
    record_journal,
)
from drkit.availability.drill.resolved_scenario import Drill, series_name
from drkit.common import process
from drkit.common.errors import DrkitError, Interrupted
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.common.waiting import poll

_log = logging.getLogger(__name__)

_POLL_SECONDS = 0.25
_BACKUP_TIMEOUT_SECONDS = 900.0

# Reaching the steady state may take several times its length, because first connections are slow.
_STEADY_TIMEOUT_FACTOR = 3
_STEADY_EXTRA_SECONDS = 20.0

# A series is stale, and so unhealthy, if it has had no result for the slowest probe's timeout plus these allowances.
# With a timeout of 2 s and a request every 0.2 s, that is 2 + 3 * 0.2 + 1 = 3.6 s.
_STALE_INTERVALS = 3
_STALE_SECONDS = 1.0

SeriesKey = tuple[str, bool]
"""A probe's name, and whether the series uses its long-lived session."""


class MeasurementMonitor(Protocol):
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
        problems: describes the health problems that are new since the drill was planned.
        node_problems: returns those of the nodes only.
        final_entries: returns the rows on every PostgreSQL instance, and other final observations. It is called after
            the probes have stopped, and may also clean up.
        concurrent_job: runs a job, such as a backup, during the fault phase.
        upgrade: takes the place of the faults on a rehearsal cluster, and is not reverted.
    """

    faults: Sequence[Fault]
    measurement: Callable[[Recorder], AbstractContextManager[MeasurementMonitor]]
    problems: Callable[[], Sequence[str]]
    node_problems: Callable[[], Sequence[Finding]]
    final_entries: Callable[[Recorder], Iterable[RecordEntry]]
    concurrent_job: Callable[[Recorder], AbstractContextManager[None]]
    upgrade: Callable[[], None] | None = None


def run_phases(path: Path, begin: BeginEntry, components: DrillComponents, reporter: Reporter) -> None:
    """Run the drill that ``begin`` describes, and write its record to ``path``.

    The faults are reverted even on errors. The record gets its ``EndEntry`` unless an unexpected error is raised.
    A cluster that does not reach the steady state gets no faults. That is recorded, and is not an error.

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
        state_of_faults = runner.revert_failures or "the faults are reverted"
        raise Interrupted(f"interrupted; {state_of_faults} (record: {path})") from None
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
        self._follower = RecordFollower(recorder.path, _expected_series(drill))

        longest_gap = max((probe.timeout + _STALE_INTERVALS * probe.every for probe in drill.probes), default=0.0)
        self._stale_seconds = _STALE_SECONDS + longest_gap

        self.revert_failures = ""
        """A message about the faults that could not be reverted, if any."""

    def execute(self) -> None:
        with self._components.measurement(self._recorder) as monitor:
            if self._wait_for_steady_state(monitor):
                if self._components.upgrade:
                    self._run_upgrade(self._components.upgrade)
                else:
                    self._inject_faults(monitor)
                self._wait_until_healed(monitor)
            else:
                _log.info("skipping the faults of %s: the steady state was not reached", self._drill.scenario)

        for entry in self._components.final_entries(self._recorder):
            self._recorder.write(entry, durably=True)

    def _wait_for_steady_state(self, monitor: MeasurementMonitor) -> bool:
        """Wait until the cluster is healthy and every probe has succeeded for long enough; False on timeout."""
        steady_seconds = self._drill.steady_seconds
        timeout = _STEADY_TIMEOUT_FACTOR * steady_seconds + _STEADY_EXTRA_SECONDS

        with self._reporter.task(f"steady state, {steady_seconds:.0f} s"):
            problems = self._wait_until_healthy(monitor, lambda: self._unhealthy_probes(steady_seconds), timeout)

        self._record_steady_state(BEFORE, problems)
        return not problems

    def _inject_faults(self, monitor: MeasurementMonitor) -> None:
        injections = self._drill.injections
        injector = FaultInjector(self._components.faults, injections, self._recorder, self._components.node_problems)
        label = ", ".join(f"{injection.fault} {injection.target}" for injection in injections)

        with self._reporter.task(label), self._components.concurrent_job(self._recorder):
            try:
                injector.start()
                while not injector.done:
                    _check_can_continue(monitor)
                    process.pause(_POLL_SECONDS)
            finally:
                injector.stop()  # reverts the faults that are still active
                self.revert_failures = "; ".join(
                    f"NOT reverted: {failure}; wait for its timer or run drkit drill revert"
                    for failure in injector.revert_errors
                )

        for error in injector.errors:
            self._reporter.warn(error.message)
        if injector.errors:
            raise injector.errors[0]

    def _run_upgrade(self, upgrade: Callable[[], None]) -> None:
        """Run the upgrade, and record it as the drill's only fault, which ends when the upgrade does."""
        for phase in (SENT, ACKNOWLEDGED, CONFIRMED):
            self._recorder.write(FaultPhase(self._recorder.at(), injection=0, phase=phase))

        with self._reporter.task("upgrading the rehearsal cluster"):
            upgrade()

        end = FaultPhase(self._recorder.at(), injection=0, phase=REVERTED, message="the upgrade has ended")
        self._recorder.write(end)

    def _wait_until_healed(self, monitor: MeasurementMonitor) -> None:
        def probe_problems() -> list[str]:
            return self._unhealthy_probes(required_seconds=0.0) or self._unstable_probes()

        with self._reporter.task("waiting until the cluster is healthy"):
            problems = self._wait_until_healthy(monitor, probe_problems, self._drill.settle_seconds)

        self._record_steady_state(AFTER, problems)

    def _wait_until_healthy(
        self, monitor: MeasurementMonitor, probe_problems: Callable[[], Sequence[str]], seconds: float
    ) -> Sequence[str]:
        """Wait up to ``seconds`` until the probes and the cluster are healthy, and return the remaining problems."""

        def find_problems() -> Sequence[str]:
            # Reading the cluster can take seconds, so the probes are checked again afterwards.
            problems = probe_problems() or self._components.problems() or probe_problems()
            if problems:
                _check_can_continue(monitor)

            return problems

        return poll(find_problems, until=lambda problems: not problems, seconds=seconds, interval=_POLL_SECONDS)

    def _unhealthy_probes(self, required_seconds: float) -> list[str]:
        statuses = self._follower.poll().items()
        return unhealthy_series(statuses, now=self._recorder.at(), seconds=required_seconds, stale=self._stale_seconds)

    def _unstable_probes(self) -> list[str]:
        """Describe each series that has too few successes in a row to end an outage."""
        required = self._drill.needed
        return [
            f"{name} has not succeeded {required} times in a row"
            for (name, _), status in self._follower.poll().items()
            if status.consecutive_successes < required
        ]

    def _record_steady_state(self, when: str, problems: Sequence[str]) -> None:
        check = SteadyStateCheck(self._recorder.at(), when, healthy=not problems, problems=tuple(problems))
        self._recorder.write(check, durably=True)


def _expected_series(drill: Drill) -> Iterator[SeriesKey]:
    for probe in drill.probes:
        yield probe.name, False
        if probe.session:
            yield probe.name, True


def _check_can_continue(monitor: MeasurementMonitor) -> None:
    monitor.check_alive()
    process.check_interrupt()


@dataclass(frozen=True)
class SeriesStatus:
    """The current status of one series of probe requests. Times are seconds since the start of the record.

    Attributes:
        healthy_since: when the current run of successes started; None after a failure.
        last_due: the scheduled send time of the newest completed request.
    """

    requests: int = 0
    consecutive_successes: int = 0
    healthy_since: float | None = None
    last_due: float = 0.0
    last_error: str = ""

    def with_result(self, result: ProbeResult) -> SeriesStatus:
        """Return the status after one more request. Results may arrive in another order than they were due."""
        last_due = max(self.last_due, result.due)

        if result.outcome != OK:
            return SeriesStatus(
                requests=self.requests + 1,
                consecutive_successes=0,
                healthy_since=None,
                last_due=last_due,
                last_error=result.message or result.outcome,
            )

        return SeriesStatus(
            requests=self.requests + 1,
            consecutive_successes=self.consecutive_successes + 1,
            healthy_since=result.at if self.healthy_since is None else self.healthy_since,
            last_due=last_due,
            last_error=self.last_error,
        )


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
        silent_seconds = now - status.last_due

        if not status.requests:
            problems.append(f"{label} has not answered yet")
        elif silent_seconds > stale:
            problems.append(f"{label} has had no answer for {silent_seconds:.0f} s")
        elif status.healthy_since is None:
            problems.append(f"{label} fails: {status.last_error}")
        elif now - status.healthy_since < seconds:
            healthy_seconds = max(0.0, now - status.healthy_since)
            problems.append(f"{label} has been healthy for only {healthy_seconds:.0f} s")

    return problems


class RecordFollower:
    """Tracks the expected series in a record that is still being written. Not thread-safe."""

    def __init__(self, path: Path, expected: Iterable[SeriesKey]) -> None:
        self._journal = record_journal(path)
        self._offset = 0
        self._statuses = {series: SeriesStatus() for series in expected}

    def poll(self) -> dict[SeriesKey, SeriesStatus]:
        """Read the new entries and return the status of each series."""
        entries, self._offset = self._journal.read_after(self._offset)
        results = (entry for entry in entries if isinstance(entry, ProbeResult))

        for result in results:
            series = (result.probe, result.session)
            if series in self._statuses:
                self._statuses[series] = self._statuses[series].with_result(result)

        return dict(self._statuses)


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
            output, _ = child.communicate(timeout=_BACKUP_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            output = b""
    finally:
        process.stop(child)

    details = EventDetails(status=str(child.returncode), message=_backup_message(output))
    recorder.write(ClusterEvent(recorder.at(), BACKUP_ENDED, command, details), durably=True)


class _BackupOutput(BaseModel):
    """The two values that a drill needs from the output of ``drkit backup --json``."""

    point_id: Annotated[str, Field(validation_alias=AliasPath("point", "id"))] = ""
    error_message: Annotated[str, Field(validation_alias=AliasPath("error", "message"))] = ""


def _backup_message(output: bytes) -> str:
    """Return the recovery point's id or else the error from ``drkit backup --json``; empty for any other output."""
    try:
        backup = _BackupOutput.model_validate_json(output)
    except ValidationError:
        return ""

    return backup.point_id or backup.error_message
