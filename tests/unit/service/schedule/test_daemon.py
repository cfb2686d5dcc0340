"""The scheduler daemon, with real child processes and a controlled clock."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from drkit.common.errors import SchedulerLocked
from drkit.service.monitor.job_events import JobEvent, JobHealth, JobOutcome
from drkit.service.schedule.daemon import Daemon
from drkit.service.schedule.job_runner import JobRunner
from tests.support import ROOT
from tests.support.schedule.scheduler_harness import BEGIN, SchedulerHarness, job
from tests.support.waiting import until

pytestmark = pytest.mark.slow

HOUR = timedelta(hours=1)
DAY = timedelta(days=1)


@pytest.fixture
def harness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SchedulerHarness:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return SchedulerHarness(tmp_path)


def _set_time(harness: SchedulerHarness, daemon: Daemon, moment: datetime) -> None:
    """Set the clock and let the scheduler check for due jobs."""
    harness.clock.set(moment)
    daemon.start_due_jobs()


def _expect_runs(harness: SchedulerHarness, daemon: Daemon, runs: int, name: str = "runs") -> None:
    """Wait for this many runs, and assert that further checks start no more."""
    until(lambda: harness.runs(name) == runs == sum(event.outcome is not None for event in harness.events))
    for _ in range(3):
        daemon.start_due_jobs()
    until(lambda: not any(runner.is_due() or runner.busy for runner in daemon._runners))
    assert harness.runs(name) == runs


def test_job_runs_once_at_each_scheduled_time(harness: SchedulerHarness) -> None:
    daemon = harness.daemon(harness.counting_job())
    with daemon.running():
        _set_time(harness, daemon, BEGIN + 2 * HOUR - timedelta(seconds=1))
        _expect_runs(harness, daemon, 0)
        _set_time(harness, daemon, BEGIN + 2 * HOUR)
        _expect_runs(harness, daemon, 1)
        _set_time(harness, daemon, BEGIN + 26 * HOUR)
        _expect_runs(harness, daemon, 2)
    assert harness.changes() == ["success", "success"]


def test_missed_runs_are_reported_and_caught_up_once(harness: SchedulerHarness) -> None:
    with harness.daemon(harness.counting_job()).running():
        pass
    harness.clock.set(BEGIN + 5 * DAY)
    daemon = harness.daemon(harness.counting_job())
    with daemon.running():
        _expect_runs(harness, daemon, 1)
    assert harness.changes() == ["missed", "success"]
    assert harness.events[0].missed == 5
    daemon = harness.daemon(harness.counting_job())
    with daemon.running():
        _expect_runs(harness, daemon, 1)


def test_clock_set_forward_runs_skipped_job_once(harness: SchedulerHarness) -> None:
    daemon = harness.daemon(harness.counting_job("30 * * * *"))
    with daemon.running():
        _set_time(harness, daemon, BEGIN + HOUR)
        _expect_runs(harness, daemon, 1)
        _set_time(harness, daemon, BEGIN + 2 * HOUR)
        _expect_runs(harness, daemon, 2)


def test_clock_set_back_an_hour_does_not_repeat_a_run(harness: SchedulerHarness) -> None:
    daemon = harness.daemon(harness.counting_job())
    with daemon.running():
        _set_time(harness, daemon, BEGIN + 2 * HOUR + HOUR / 2)
        _expect_runs(harness, daemon, 1)
        _set_time(harness, daemon, BEGIN + HOUR + HOUR / 2)
        _expect_runs(harness, daemon, 1)
        _set_time(harness, daemon, BEGIN + 2 * HOUR)
        _expect_runs(harness, daemon, 1)
        _set_time(harness, daemon, BEGIN + 26 * HOUR)
        _expect_runs(harness, daemon, 2)


def test_jobs_continue_after_correcting_a_clock_years_ahead(harness: SchedulerHarness) -> None:
    daemon = harness.daemon(harness.counting_job())
    with daemon.running():
        _set_time(harness, daemon, BEGIN + 1000 * DAY)
        _expect_runs(harness, daemon, 1)
        _set_time(harness, daemon, BEGIN)
        _expect_runs(harness, daemon, 1)
        _set_time(harness, daemon, BEGIN + 2 * HOUR)
        _expect_runs(harness, daemon, 2)


@pytest.mark.parametrize("night", [datetime(2026, 3, 28, tzinfo=UTC), datetime(2026, 10, 24, tzinfo=UTC)])
def test_job_runs_once_during_daylight_saving_change(harness: SchedulerHarness, night: datetime) -> None:
    """02:30 in Berlin is skipped in March and occurs twice in October."""
    harness.clock.set(night + 20 * HOUR)
    daemon = harness.daemon(harness.counting_job("30 2 * * *", "Europe/Berlin"))
    with daemon.running():
        for minutes in range(0, 10 * 60, 15):
            _set_time(harness, daemon, night + 20 * HOUR + timedelta(minutes=minutes))
            started = harness.clock.now() >= _first_due_time(night)
            _expect_runs(harness, daemon, 1 if started else 0)


def _first_due_time(night: datetime) -> datetime:
    local = night.astimezone(ZoneInfo("Europe/Berlin")).replace(hour=2, minute=30) + DAY
    return datetime(2026, 3, 29, 1, tzinfo=UTC) if night.month == 3 else local.replace(fold=0).astimezone(UTC)


def test_job_due_while_running_runs_once_more_afterwards(harness: SchedulerHarness) -> None:
    ready = harness.path / "ready"
    release = harness.path / "go"
    daemon = harness.daemon(job("wait", str(ready), str(release), cron="0 * * * *"))
    with daemon.running():
        _set_time(harness, daemon, BEGIN + HOUR)
        until(ready.exists)
        for hours in (2, 3, 4):
            _set_time(harness, daemon, BEGIN + hours * HOUR)
        assert not harness.events
        release.touch()
        until(lambda: len(harness.events) == 2)
        daemon.start_due_jobs()
    assert [event.due for event in harness.events] == [BEGIN + HOUR, BEGIN + 4 * HOUR]
    assert harness.changes() == ["success", "success"]


def test_jobs_that_share_a_vault_run_in_arrival_order(harness: SchedulerHarness) -> None:
    ready = harness.path / "ready"
    release = harness.path / "go"
    a = frozenset({"a"})
    b = frozenset({"b"})
    daemon = harness.daemon(
        job("wait", str(ready), str(release), name="first", cron="0 3 * * *", vaults=a),
        job("exit", "0", name="second", cron="10 3 * * *", vaults=a | b),
        job("exit", "0", name="third", cron="20 3 * * *", vaults=a),
        job("exit", "0", name="free", cron="15 3 * * *", vaults=frozenset({"c"})),
    )

    with daemon.running():
        for minutes in (0, 10, 20):
            _set_time(harness, daemon, BEGIN + 2 * HOUR + timedelta(minutes=minutes))
            until(lambda: ready.exists() and _waits(harness) == minutes // 10)  # noqa: B023 - called before it changes
        until(lambda: [event.job for event in harness.events] == ["free"])

        release.touch()
        until(lambda: len(harness.events) == 4)

    assert [event.job for event in harness.events] == ["free", "first", "second", "third"]


def _waits(harness: SchedulerHarness) -> int:
    return sum("waiting for" in message for _, message, _ in harness.log.lines)


def test_broken_jobs_and_listeners_do_not_affect_other_jobs(harness: SchedulerHarness) -> None:

    def fail(event: JobEvent) -> None:
        raise ValueError(event.job)

    shared = harness.shared()
    broken = (
        job("kill", "11", name="crash"),
        job("ignore-sigterm", str(harness.path / "ignore-sigterm"), name="hang", limit=600.0),
        job("flood", name="flood"),
    )
    daemon = Daemon((*broken, harness.counting_job()), replace(shared, listeners=(fail, *shared.listeners)))
    with daemon.running():
        _set_time(harness, daemon, BEGIN + 2 * HOUR)
        until(lambda: harness.runs() == 1 and len(harness.events) == 3 and (harness.path / "ignore-sigterm").exists())
        _set_time(harness, daemon, BEGIN + 26 * HOUR)
        until(lambda: harness.runs() == 2)
        for pid in _children("ignore-sigterm"):
            os.kill(pid, 9)
    crash = next(event for event in harness.events if event.job == "crash")
    assert (crash.outcome, crash.exit_code, crash.health_after) == (JobOutcome.FAILED, -11, JobHealth.FAILING)
    assert any("notification failed: ValueError" in message for _, message, _ in harness.log.lines)


def _children(word: str) -> list[int]:
    tasks = Path(f"/proc/{os.getpid()}/task").iterdir()
    pids = {int(pid) for task in tasks for pid in _read_unless_ended(task / "children").split()}
    return [pid for pid in pids if word.encode() in _read_unless_ended(Path(f"/proc/{pid}/cmdline")).split(b"\0")]


def _read_unless_ended(file: Path) -> bytes:
    """Return a file of a thread or process, or nothing if that has just ended."""
    try:
        return file.read_bytes()
    except (FileNotFoundError, ProcessLookupError):
        return b""


def test_vault_outage_reports_one_failure_and_one_recovery(harness: SchedulerHarness) -> None:
    status = harness.path / "status"
    status.write_text("10")
    daemon = harness.daemon(job("exit-as", str(status), cron="0 */6 * * *"))

    with daemon.running():
        for hours in range(5, 30):
            _set_time(harness, daemon, BEGIN + hours * HOUR)
            until(lambda: len(harness.events) >= hours - 4)  # noqa: B023 - called before it changes

        status.write_text("0")
        count = len(harness.events)
        _set_time(harness, daemon, BEGIN + 30 * HOUR)
        until(lambda: len(harness.events) == count + 1)
        _set_time(harness, daemon, BEGIN + 31 * HOUR)
        daemon.start_due_jobs()

    changes = harness.changes()
    assert (changes[0], changes[-1], set(changes[1:-1])) == ("failure", "recovery", {"still-failing"})


def test_interrupted_job_runs_again_after_restart(harness: SchedulerHarness) -> None:
    ready = harness.path / "ready"
    undone = harness.path / "undone"
    daemon = harness.daemon(job("undo", str(ready), str(undone)))
    with daemon.running():
        _set_time(harness, daemon, BEGIN + 2 * HOUR)
        until(ready.exists)
    assert undone.exists()
    assert harness.changes() == ["interrupted"]
    harness.clock.advance(hours=1)
    with harness.daemon(harness.counting_job(name="job")).running():
        until(lambda: harness.runs("job") == 1 and len(harness.events) == 2)
    assert harness.changes() == ["interrupted", "success"]


def test_queued_job_stays_due_across_a_restart(harness: SchedulerHarness) -> None:
    ready = harness.path / "ready"
    a = frozenset({"a"})
    jobs = (
        job("undo", str(ready), str(harness.path / "undone"), name="first", vaults=a),
        job("exit", "0", name="second", cron="1 3 * * *", vaults=a),
    )
    daemon = harness.daemon(*jobs)

    with daemon.running():
        _set_time(harness, daemon, BEGIN + 2 * HOUR)
        until(ready.exists)
        _set_time(harness, daemon, BEGIN + 2 * HOUR + timedelta(minutes=1))
        until(lambda: _waits(harness) == 1)
    assert [event.job for event in harness.events] == ["first"]

    with harness.daemon(jobs[1]).running():
        until(lambda: [event.job for event in harness.events] == ["first", "second"])


def test_second_scheduler_is_refused(harness: SchedulerHarness) -> None:
    holder = subprocess.Popen([sys.executable, "-c", _HOLDER], stdin=-1, stdout=-1, env={**os.environ}, cwd=ROOT)
    assert holder.stdout is not None
    assert holder.stdout.readline() == b"holding\n"
    try:
        with (
            pytest.raises(SchedulerLocked, match=rf"process {holder.pid} \(drkit setup schedule run"),
            harness.daemon(harness.counting_job("* * * * *")).running(),
        ):
            pytest.fail("two ran")
    finally:
        holder.communicate(b"", timeout=20)
    with harness.daemon(harness.counting_job()).running():
        pass


_HOLDER = """
import sys
from drkit.common import state
from drkit.service.schedule.job_logs import RETAINED_LOGS
from drkit.service.schedule.job_records import lock_name
with state.exclusive_lock(lock_name("shop"), "drkit setup schedule run", 0, RuntimeError, print):
    print("holding", flush=True)
    sys.stdin.read()
"""


def _has_queued(harness: SchedulerHarness) -> bool:
    return any(message.startswith("waiting for job,") for _, message, _ in harness.log.lines)


def test_job_running_in_another_process_is_awaited_and_not_reported_as_dead(harness: SchedulerHarness) -> None:
    """This happens when a pod is started manually while the CronJob's pod is running."""
    ready = harness.path / "ready"
    release = harness.path / "go"
    with ThreadPoolExecutor(2) as pool:
        try:
            first = pool.submit(JobRunner(job("wait", str(ready), str(release)), harness.shared()).run_now)
            until(ready.exists)
            second = pool.submit(JobRunner(job("exit", "0"), harness.shared()).run_now)
            until(lambda: _has_queued(harness))
            assert not harness.events
        finally:
            release.touch()
        assert first.result().outcome is second.result().outcome is JobOutcome.DONE
    assert harness.changes() == ["success", "success"]


def test_manual_run_waits_for_the_scheduled_run_and_does_not_report_it_as_dead(harness: SchedulerHarness) -> None:
    ready = harness.path / "ready"
    release = harness.path / "go"
    daemon = harness.daemon(job("wait", str(ready), str(release)))
    with ThreadPoolExecutor(1) as pool, daemon.running():
        _set_time(harness, daemon, BEGIN + 2 * HOUR)
        until(ready.exists)
        manual = pool.submit(JobRunner(job("exit", "0"), harness.shared()).run_now)
        until(lambda: _has_queued(harness))
        release.touch()
        assert manual.result().outcome is JobOutcome.DONE
    assert harness.changes() == ["success", "success"]


class _InstantEvent(threading.Event):
    """An event whose ``wait`` advances the test clock instead of blocking, and runs optional callbacks."""

    def __init__(self, harness: SchedulerHarness) -> None:
        super().__init__()
        self._harness = harness
        self.waited: list[float | None] = []
        self.meanwhile: dict[int, Callable[[], object]] = {}

    def wait(self, timeout: float | None = None) -> bool:
        self.waited.append(timeout)
        self._harness.clock.advance(seconds=timeout or 0)
        self.meanwhile.get(len(self.waited), lambda: None)()
        return self.is_set()


def test_standalone_job_retries_transient_errors_with_backoff(harness: SchedulerHarness) -> None:
    status = harness.path / "status"

    def run_job(code: int, stopping: _InstantEvent) -> int | None:
        status.write_text(str(code))
        return (
            JobRunner(job("exit-as", str(status)), replace(harness.shared(), stopping=stopping))
            .run_now(3 * 3600)
            .exit_code
        )

    recovers, stays_down, permanent, stopped = (_InstantEvent(harness) for _ in range(4))
    recovers.meanwhile[2] = lambda: status.write_text("0")
    assert (run_job(10, recovers), recovers.waited) == (0, [600, 1200])
    assert harness.changes() == ["failure", "still-failing", "recovery"]
    assert (run_job(10, stays_down), stays_down.waited) == (10, [600, 1200, 2400, 3600])
    assert (run_job(12, permanent), permanent.waited) == (12, [])
    stopped.meanwhile[1] = stopped.set
    assert (run_job(10, stopped), len(stopped.waited)) == (10, 1)


def test_unwritable_record_does_not_stop_jobs(harness: SchedulerHarness) -> None:
    daemon = harness.daemon(harness.counting_job())
    (harness.path / "state/drkit/schedule").write_text("in the way")
    with daemon.running():
        _set_time(harness, daemon, BEGIN + 2 * HOUR)
        _expect_runs(harness, daemon, 1)
        _set_time(harness, daemon, BEGIN + 26 * HOUR)
        _expect_runs(harness, daemon, 2)
    assert any("cannot save the job record" in message for _, message, _ in harness.log.lines)


def test_corrupt_record_is_replaced(harness: SchedulerHarness) -> None:
    daemon = harness.daemon(harness.counting_job())
    with daemon.running():
        _set_time(harness, daemon, BEGIN + 2 * HOUR)
        _expect_runs(harness, daemon, 1)
    (harness.path / "state/drkit/schedule/shop/runs.json").write_text("{")
    daemon = harness.daemon(harness.counting_job())
    with daemon.running():
        _set_time(harness, daemon, BEGIN + 26 * HOUR)
        _expect_runs(harness, daemon, 2)
    assert any("cannot be read" in message for _, message, _ in harness.log.lines)
