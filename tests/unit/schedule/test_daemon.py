"""The scheduler daemon, with real child processes and a controlled clock."""

from __future__ import annotations

import datetime as dt
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any
from zoneinfo import ZoneInfo

import pytest

from drkit.common.errors import SchedulerRuns
from drkit.monitor.notify.job_events import JobHealth, JobOutcome
from drkit.schedule.daemon import Daemon
from drkit.schedule.job_runner import JobRunner
from tests.lab.waiting import until
from tests.resource_usage import current_usage
from tests.unit.schedule.scheduler_harness import BEGIN, Scene, job

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.monitor.notify.job_events import JobEvent
    from drkit.schedule.job_runner import SchedulerContext


HOUR, DAY = timedelta(hours=1), timedelta(days=1)


@pytest.fixture
def scene(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Scene:
    """Return a scheduler environment. APScheduler accepts no clock, so its ``datetime`` is patched."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    environment = Scene(tmp_path)

    class FakeDatetime(dt.datetime):
        @classmethod
        def now(cls, tz: dt.tzinfo | None = None) -> Any:
            return environment.clock.now().astimezone(tz)

    monkeypatch.setattr("apscheduler.schedulers.base.datetime", FakeDatetime)
    monkeypatch.setattr("apscheduler.executors.base.datetime", FakeDatetime)
    return environment


def _set_time(scene: Scene, daemon: Daemon, moment: datetime) -> None:
    """Set the clock and let the scheduler check for due jobs."""
    scene.clock.set(moment)
    daemon.resync()


def _expect_runs(scene: Scene, daemon: Daemon, runs: int, name: str = "runs") -> None:
    """Wait for this many runs, and assert that further checks start no more."""
    until(lambda: scene.runs(name) == runs == sum(event.outcome is not None for event in scene.events))
    for _ in range(3):
        daemon.resync()
    until(lambda: all(alarm.next_run_time > scene.clock.now() for alarm in daemon._scheduler.get_jobs()))
    assert scene.runs(name) == runs


def test_job_runs_once_at_each_scheduled_time(scene: Scene) -> None:
    daemon = scene.daemon(scene.counting_job())
    with daemon.running():
        _set_time(scene, daemon, BEGIN + 2 * HOUR - timedelta(seconds=1))
        _expect_runs(scene, daemon, 0)
        _set_time(scene, daemon, BEGIN + 2 * HOUR)
        _expect_runs(scene, daemon, 1)
        _set_time(scene, daemon, BEGIN + 26 * HOUR)
        _expect_runs(scene, daemon, 2)
    assert scene.changes() == ["success", "success"]


def test_missed_runs_are_reported_and_caught_up_once(scene: Scene) -> None:
    with scene.daemon(scene.counting_job()).running():
        pass
    scene.clock.set(BEGIN + 5 * DAY)
    daemon = scene.daemon(scene.counting_job())
    with daemon.running():
        _expect_runs(scene, daemon, 1)
    assert scene.changes() == ["missed", "success"]
    assert scene.events[0].missed == 5
    daemon = scene.daemon(scene.counting_job())
    with daemon.running():
        _expect_runs(scene, daemon, 1)


def test_clock_set_forward_runs_skipped_job_once(scene: Scene) -> None:
    daemon = scene.daemon(scene.counting_job("30 * * * *"))
    with daemon.running():
        _set_time(scene, daemon, BEGIN + HOUR)
        _expect_runs(scene, daemon, 1)
        _set_time(scene, daemon, BEGIN + 2 * HOUR)
        _expect_runs(scene, daemon, 2)


def test_clock_set_back_an_hour_does_not_repeat_a_run(scene: Scene) -> None:
    daemon = scene.daemon(scene.counting_job())
    with daemon.running():
        _set_time(scene, daemon, BEGIN + 2 * HOUR + HOUR / 2)
        _expect_runs(scene, daemon, 1)
        _set_time(scene, daemon, BEGIN + HOUR + HOUR / 2)
        _expect_runs(scene, daemon, 1)
        _set_time(scene, daemon, BEGIN + 2 * HOUR)
        _expect_runs(scene, daemon, 1)
        _set_time(scene, daemon, BEGIN + 26 * HOUR)
        _expect_runs(scene, daemon, 2)


def test_jobs_continue_after_correcting_a_clock_years_ahead(scene: Scene) -> None:
    daemon = scene.daemon(scene.counting_job())
    with daemon.running():
        _set_time(scene, daemon, BEGIN + 1000 * DAY)
        _expect_runs(scene, daemon, 1)
        _set_time(scene, daemon, BEGIN)
        _expect_runs(scene, daemon, 1)
        _set_time(scene, daemon, BEGIN + 2 * HOUR)
        _expect_runs(scene, daemon, 2)


@pytest.mark.parametrize("night", [datetime(2026, 3, 28, tzinfo=UTC), datetime(2026, 10, 24, tzinfo=UTC)])
def test_job_runs_once_during_daylight_saving_change(scene: Scene, night: datetime) -> None:
    """02:30 in Berlin is skipped in March and occurs twice in October."""
    scene.clock.set(night + 20 * HOUR)
    daemon = scene.daemon(scene.counting_job("30 2 * * *", "Europe/Berlin"))
    with daemon.running():
        for minutes in range(0, 10 * 60, 15):
            _set_time(scene, daemon, night + 20 * HOUR + timedelta(minutes=minutes))
            begun = scene.clock.now() >= _first_due_time(night)
            _expect_runs(scene, daemon, 1 if begun else 0)


def _first_due_time(night: datetime) -> datetime:
    local = night.astimezone(ZoneInfo("Europe/Berlin")).replace(hour=2, minute=30) + DAY
    return datetime(2026, 3, 29, 1, tzinfo=UTC) if night.month == 3 else local.replace(fold=0).astimezone(UTC)


def test_job_due_while_running_runs_once_more_afterwards(scene: Scene) -> None:
    ready, go = scene.path / "ready", scene.path / "go"
    daemon = scene.daemon(job("wait", str(ready), str(go), cron="0 * * * *"))
    with daemon.running():
        _set_time(scene, daemon, BEGIN + HOUR)
        until(ready.exists)
        for hours in (2, 3, 4):
            _set_time(scene, daemon, BEGIN + hours * HOUR)
        assert not scene.events
        go.touch()
        until(lambda: len(scene.events) == 2)
        daemon.resync()
    assert [event.due for event in scene.events] == [BEGIN + HOUR, BEGIN + 4 * HOUR]
    assert scene.changes() == ["success", "success"]


def test_jobs_that_share_a_vault_run_in_arrival_order(scene: Scene) -> None:
    ready, go, a, b = scene.path / "ready", scene.path / "go", frozenset({"a"}), frozenset({"b"})
    daemon = scene.daemon(
        job("wait", str(ready), str(go), name="first", cron="0 3 * * *", vaults=a),
        job("exit", "0", name="second", cron="10 3 * * *", vaults=a | b),
        job("exit", "0", name="third", cron="20 3 * * *", vaults=a),
        job("exit", "0", name="free", cron="15 3 * * *", vaults=frozenset({"c"})),
    )
    with daemon.running():
        for minutes in (0, 10, 20):
            _set_time(scene, daemon, BEGIN + 2 * HOUR + timedelta(minutes=minutes))
            until(lambda: ready.exists() and _waits(scene) == minutes // 10)  # noqa: B023 - called before it changes
        until(lambda: [event.job for event in scene.events] == ["free"])
        go.touch()
        until(lambda: len(scene.events) == 4)
    assert [event.job for event in scene.events] == ["free", "first", "second", "third"]


def _waits(scene: Scene) -> int:
    return sum("waiting for" in message for _, message, _ in scene.log.lines)


def test_broken_jobs_and_listeners_do_not_affect_other_jobs(scene: Scene) -> None:

    def fail(event: JobEvent) -> None:
        raise ValueError(event.job)

    shared = scene.shared()
    broken = (
        job("kill", "11", name="crash"),
        job("deaf", str(scene.path / "deaf"), name="hang", limit=600.0),
        job("flood", name="flood"),
    )
    daemon = Daemon((*broken, scene.counting_job()), replace(shared, listeners=(fail, *shared.listeners)))
    with daemon.running():
        _set_time(scene, daemon, BEGIN + 2 * HOUR)
        until(lambda: scene.runs() == 1 and len(scene.events) == 3 and (scene.path / "deaf").exists())
        _set_time(scene, daemon, BEGIN + 26 * HOUR)
        until(lambda: scene.runs() == 2)
        for pid in _children("deaf"):
            os.kill(pid, 9)
    crash = next(event for event in scene.events if event.job == "crash")
    assert (crash.outcome, crash.exit_code, crash.now) == (JobOutcome.FAILED, -11, JobHealth.FAILING)
    assert any("notification failed: ValueError" in message for _, message, _ in scene.log.lines)


def _children(word: str) -> list[int]:
    own = Path(f"/proc/{os.getpid()}/task")
    pids = {int(pid) for task in own.iterdir() for pid in (task / "children").read_text().split()}
    return [pid for pid in pids if word.encode() in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")]


def test_vault_outage_reports_one_failure_and_one_recovery(scene: Scene) -> None:
    status = scene.path / "status"
    status.write_text("10")
    daemon = scene.daemon(job("exit-as", str(status), cron="0 */6 * * *"))
    with daemon.running():
        for hours in range(5, 30):
            _set_time(scene, daemon, BEGIN + hours * HOUR)
            until(lambda: len(scene.events) >= hours - 4)  # noqa: B023 - called before it changes
        status.write_text("0")
        count = len(scene.events)
        _set_time(scene, daemon, BEGIN + 30 * HOUR)
        until(lambda: len(scene.events) == count + 1)
        _set_time(scene, daemon, BEGIN + 31 * HOUR)
        daemon.resync()
    changes = scene.changes()
    assert (changes[0], changes[-1], set(changes[1:-1])) == ("failure", "recovery", {"still-failing"})


def test_interrupted_job_runs_again_after_restart(scene: Scene) -> None:
    ready, undone = scene.path / "ready", scene.path / "undone"
    daemon = scene.daemon(job("undo", str(ready), str(undone)))
    with daemon.running():
        _set_time(scene, daemon, BEGIN + 2 * HOUR)
        until(ready.exists)
    assert undone.exists()
    assert scene.changes() == ["interrupted"]
    scene.clock.advance(hours=1)
    with scene.daemon(scene.counting_job(name="job")).running():
        until(lambda: scene.runs("job") == 1 and len(scene.events) == 2)
    assert scene.changes() == ["interrupted", "success"]


def test_queued_job_stays_due_across_a_restart(scene: Scene) -> None:
    ready, a = scene.path / "ready", frozenset({"a"})
    jobs = (
        job("undo", str(ready), str(scene.path / "undone"), name="first", vaults=a),
        job("exit", "0", name="second", cron="1 3 * * *", vaults=a),
    )
    daemon = scene.daemon(*jobs)
    with daemon.running():
        _set_time(scene, daemon, BEGIN + 2 * HOUR)
        until(ready.exists)
        _set_time(scene, daemon, BEGIN + 2 * HOUR + timedelta(minutes=1))
        until(lambda: _waits(scene) == 1)
    assert [event.job for event in scene.events] == ["first"]
    with scene.daemon(jobs[1]).running():
        until(lambda: [event.job for event in scene.events] == ["first", "second"])


def test_second_scheduler_is_refused(scene: Scene) -> None:
    holder = subprocess.Popen(
        [sys.executable, "-c", _HOLDER], stdin=-1, stdout=-1, env={**os.environ}, cwd=Path(__file__).parents[3]
    )
    assert holder.stdout is not None
    assert holder.stdout.readline() == b"holding\n"
    try:
        with (
            pytest.raises(SchedulerRuns, match=rf"process {holder.pid} \(drkit schedule run"),
            scene.daemon(scene.counting_job("* * * * *")).running(),
        ):
            pytest.fail("two ran")
    finally:
        holder.communicate(b"", timeout=20)
    with scene.daemon(scene.counting_job()).running():
        pass


_HOLDER = """
import sys
from drkit.common import state
from drkit.schedule.job_records import lock_name
with state.exclusive_lock(lock_name("shop"), "drkit schedule run", 0, RuntimeError, print):
    print("holding", flush=True)
    sys.stdin.read()
"""


def test_job_running_in_another_process_is_not_reported_as_dead(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens when a pod is started manually while the CronJob's pod is running."""
    monkeypatch.setattr("drkit.schedule.job_runner._LOCK_SECONDS", 0.0)
    ready, go = scene.path / "ready", scene.path / "go"
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(JobRunner(job("wait", str(ready), str(go)), scene.shared()).run_now)
        until(ready.exists)
        try:
            assert JobRunner(job("exit", "0"), scene.shared()).run_now().outcome is JobOutcome.DONE
        finally:
            go.touch()
        assert running.result().outcome is JobOutcome.DONE
    assert scene.changes() == ["success", "success"]


def test_manual_run_does_not_report_the_scheduled_run_as_dead(scene: Scene) -> None:
    ready, go = scene.path / "ready", scene.path / "go"
    daemon = scene.daemon(job("wait", str(ready), str(go)))
    with daemon.running():
        _set_time(scene, daemon, BEGIN + 2 * HOUR)
        until(ready.exists)
        assert JobRunner(job("exit", "0"), scene.shared()).run_now().outcome is JobOutcome.DONE
        go.touch()
        until(lambda: len(scene.events) == 2)
    assert scene.changes() == ["success", "success"]


class _InstantEvent(threading.Event):
    """An event whose ``wait`` advances the test clock instead of blocking, and runs optional callbacks."""

    def __init__(self, scene: Scene) -> None:
        super().__init__()
        self._scene = scene
        self.waited: list[float | None] = []
        self.meanwhile: dict[int, Callable[[], object]] = {}

    def wait(self, timeout: float | None = None) -> bool:
        self.waited.append(timeout)
        self._scene.clock.advance(seconds=timeout or 0)
        self.meanwhile.get(len(self.waited), lambda: None)()
        return self.is_set()


def test_standalone_job_retries_transient_errors_with_backoff(scene: Scene) -> None:
    status = scene.path / "status"

    def run_job(code: int, ending: _InstantEvent) -> int | None:
        status.write_text(str(code))
        return (
            JobRunner(job("exit-as", str(status)), replace(scene.shared(), stopping=ending)).run_now(3 * 3600).exit_code
        )

    recovers, stays_down, permanent, stopped = (_InstantEvent(scene) for _ in range(4))
    recovers.meanwhile[2] = lambda: status.write_text("0")
    assert (run_job(10, recovers), recovers.waited) == (0, [600, 1200])
    assert scene.changes() == ["failure", "still-failing", "recovery"]
    assert (run_job(10, stays_down), stays_down.waited) == (10, [600, 1200, 2400, 3600])
    assert (run_job(12, permanent), permanent.waited) == (12, [])
    stopped.meanwhile[1] = stopped.set
    assert (run_job(10, stopped), len(stopped.waited)) == (10, 1)


def test_unwritable_record_does_not_stop_jobs(scene: Scene) -> None:
    daemon = scene.daemon(scene.counting_job())
    (scene.path / "state/drkit/schedule").write_text("in the way")
    with daemon.running():
        _set_time(scene, daemon, BEGIN + 2 * HOUR)
        _expect_runs(scene, daemon, 1)
        _set_time(scene, daemon, BEGIN + 26 * HOUR)
        _expect_runs(scene, daemon, 2)
    assert any("cannot save the job record" in message for _, message, _ in scene.log.lines)


def test_corrupt_record_is_replaced(scene: Scene) -> None:
    daemon = scene.daemon(scene.counting_job())
    with daemon.running():
        _set_time(scene, daemon, BEGIN + 2 * HOUR)
        _expect_runs(scene, daemon, 1)
    (scene.path / "state/drkit/schedule/shop/runs.json").write_text("{")
    daemon = scene.daemon(scene.counting_job())
    with daemon.running():
        _set_time(scene, daemon, BEGIN + 26 * HOUR)
        _expect_runs(scene, daemon, 2)
    assert any("cannot be read" in message for _, message, _ in scene.log.lines)


RUNS, SECONDS, WARM = 1000, 60.0, 100


def test_thousand_runs_leak_no_resources(scene: Scene) -> None:
    """Usage after 1000 runs (or one minute) is compared with usage after 100."""
    shared = replace(scene.shared(), program=("true",), listeners=())
    daemon = Daemon((job(cron="* * * * *"),), shared)
    begin, usage, baseline = time.monotonic(), (0, 0, 0), (0, 0, 0)
    number = 0
    with daemon.running():
        while number < RUNS and (number <= WARM or time.monotonic() < begin + SECONDS):
            number += 1
            scene.clock.advance(minutes=1)
            until(lambda: _served(daemon, shared) == scene.clock.now(), every=0.001)
            scene.log.lines.clear()
            usage = current_usage()
            baseline = usage if number == WARM else baseline
        # On a busy machine the last run's pipes may still be open.
        until(lambda: all(now <= then for now, then in zip(current_usage()[1:], baseline[1:], strict=True)), every=0.01)
    assert usage[0] - baseline[0] < 2 * 1024 * 1024
    assert not _children("true")
    assert [file.name for file in (scene.path / "state/drkit/schedule/shop").iterdir()] == ["job.json"]


def _served(daemon: Daemon, shared: SchedulerContext) -> datetime | None:
    """Return the last due time that was handled, or None while the job runs."""
    daemon.resync()
    found = shared.store.get("job")
    return None if found is None or found.running is not None else found.handled_until
