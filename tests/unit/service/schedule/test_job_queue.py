"""The queue that the processes of one state directory share, and the supervision of jobs that other processes run."""

from __future__ import annotations

import multiprocessing
import os
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path

import pytest

from drkit.service.in_cluster.event_spool import EventSpool, StartedJob
from drkit.service.monitor.job_events import JobOutcome
from drkit.service.schedule import job_queue
from drkit.service.schedule.job_queue import JobQueue, JobTicket
from drkit.service.schedule.job_runner import JobRunner
from drkit.service.schedule.jobs import ScheduledJob
from tests.support import ROOT
from tests.support.schedule.scheduler_harness import BEGIN, SchedulerHarness, job
from tests.support.waiting import until

_POD = """
import pathlib, sys
from drkit.service.schedule.job_runner import JobRunner
from tests.support.schedule.scheduler_harness import SchedulerHarness, job
harness = SchedulerHarness(pathlib.Path())
harness.clock.advance(hours=2)
JobRunner(job("wait", *sys.argv[1:]), harness.shared()).run_now()
"""
Fork = Callable[[Callable[[], object]], BaseProcess]


@pytest.fixture
def fork() -> Iterator[Fork]:
    """Yield a function that runs another one in a process of its own."""
    children: list[BaseProcess] = []

    def start(work: Callable[[], object]) -> BaseProcess:
        children.append(multiprocessing.get_context("fork").Process(target=work))
        children[-1].start()
        return children[-1]

    yield start
    for child in children:
        kill(child)


def kill(child: BaseProcess) -> None:
    child.kill()
    child.join()


def using(name: str, resources: str) -> ScheduledJob:
    return job(name=name, vaults=frozenset(resources))


def enqueue(fork: Fork, state: Path, queued: ScheduledJob) -> BaseProcess:
    """Start a process that keeps the job's resources for good. It writes its blocker, and then ``running``."""

    def report(text: str) -> None:
        state.with_suffix(".new").write_text(text)
        state.with_suffix(".new").replace(state)

    def work() -> None:
        with JobQueue("shop").acquire(queued, threading.Event(), report):
            report("running")
            threading.Event().wait()

    child = fork(work)
    until(state.exists)
    return child


def find_blocker(queued: ScheduledJob) -> str:
    """Return the job that one would wait for, and leave the queue."""
    stopping = threading.Event()
    blockers = [""]

    def give_up(blocker: str) -> None:
        blockers.append(blocker)
        stopping.set()

    with JobQueue("shop").acquire(queued, stopping, give_up) as acquired:
        assert acquired is not stopping.is_set()
    return blockers[-1]


def test_jobs_start_in_order_as_their_predecessors_are_killed(fork: Fork, tmp_path: Path) -> None:
    """The third job does not overtake the second, although its own vault is free."""
    uses = {"first": "a", "second": "ab", "third": "b", "unrelated": "c"}
    children = {name: enqueue(fork, tmp_path / name, using(name, resources)) for name, resources in uses.items()}
    assert [(tmp_path / name).read_text() for name in uses] == ["running", "first", "second", "running"]
    kill(children["first"])
    until(lambda: (tmp_path / "second").read_text() == "running")
    assert (tmp_path / "third").read_text() == "second"
    assert [JobQueue("shop").has(name) for name in uses] == [False, True, True, True]
    kill(children["second"])
    until(lambda: (tmp_path / "third").read_text() == "running")


def test_jobs_that_wait_for_volumes_delay_no_database_backup(fork: Fork, tmp_path: Path) -> None:
    """The drill waits for both backups, although the second one came after it."""
    volumes = enqueue(fork, tmp_path / "cluster", replace(using("copy", "c"), transfers_volumes=True))
    enqueue(fork, tmp_path / "drills", using("drills", "cdw"))
    databases = enqueue(fork, tmp_path / "databases", using("backup", "d"))
    assert [(tmp_path / name).read_text() for name in ("drills", "databases")] == ["copy", "running"]
    assert find_blocker(using("wal-lag", "w")) == ""
    kill(volumes)
    assert find_blocker(using("wal-lag", "w")) == "drills"
    tickets = {
        1: JobTicket(job="drills", uses=frozenset("cdw")),
        2: JobTicket(job="backup", uses=frozenset("d"), since=BEGIN),
    }
    assert job_queue.find_blocker(using("drills", "cdw"), 1, tickets, BEGIN) == "backup"
    kill(databases)
    until(lambda: (tmp_path / "drills").read_text() == "running")


@pytest.mark.parametrize(
    ("running", "minutes", "waiting", "blocker"),
    [
        ("verify", 29, "backup", "verify"),
        ("verify", 31, "backup", ""),
        ("verify", 31, "wal-lag", ""),
        ("verify", 600, "prune", "verify"),
        ("verify", 600, "drills", "verify"),
        ("drills", 600, "backup", "drills"),
    ],
)
def test_only_urgent_jobs_join_a_long_transfer(running: str, minutes: int, waiting: str, blocker: str) -> None:
    ticket = JobTicket(job=running, uses=frozenset("d"), since=BEGIN, transfers_volumes=running == "verify")
    now = BEGIN + timedelta(minutes=minutes)
    assert job_queue.find_blocker(using(waiting, "d"), 2, {1: ticket}, now) == blocker


def test_job_excludes_its_own_other_run_but_not_another_clusters(fork: Fork, tmp_path: Path) -> None:
    enqueue(fork, tmp_path / "state", using("job", ""))
    assert (find_blocker(using("job", "")), find_blocker(using("other", ""))) == ("job", "")
    assert not JobQueue("shop").has("other")
    assert not JobQueue("blog").has("job")


def test_contending_processes_never_overlap(fork: Fork, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("drkit.service.schedule.job_queue._POLL_SECONDS", 0.001)
    counter = tmp_path / "counter"
    counter.write_text("0")

    def count() -> None:
        for _ in range(25):
            with JobQueue("shop").acquire(using("job", "a"), threading.Event(), lambda _: None):
                counter.write_text(str(int(counter.read_text()) + 1))

    for child in [fork(count) for _ in range(4)]:
        child.join()
    assert counter.read_text() == "100"


def test_reservation_outlives_its_process_until_it_is_released(fork: Fork, tmp_path: Path) -> None:
    drills = using("drills", "ab")
    queue = JobQueue("shop")
    holder = enqueue(fork, tmp_path / "drills", drills)
    enqueue(fork, tmp_path / "backup", using("backup", "a"))
    queue.reserve(drills, datetime.now(UTC))
    kill(holder)
    assert (find_blocker(using("verify", "b")), find_blocker(using("unrelated", "c"))) == ("drills", "")
    assert (tmp_path / "backup").read_text() == "drills"
    queue.release()
    until(lambda: (tmp_path / "backup").read_text() == "running")


def test_reservation_expires_with_the_jobs_limit() -> None:
    drills = using("drills", "a")
    queue = JobQueue("shop")
    queue.reserve(drills, datetime.now(UTC) - timedelta(seconds=drills.limit + 1))
    assert find_blocker(using("backup", "a")) == ""
    assert queue.read_reservation() is None


def test_killed_pod_is_reported_once(fork: Fork, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    harness = SchedulerHarness(tmp_path)
    ready = tmp_path / "ready"
    release = tmp_path / "go"
    waiting = job("wait", str(ready), str(release))
    supervisor = JobRunner(waiting, harness.shared())
    supervisor.supervise()

    harness.clock.set(BEGIN + timedelta(hours=2))
    pod = fork(partial(os.execv, sys.executable, [sys.executable, "-c", _POD, str(ready), str(release)]))
    until(ready.exists)
    harness.clock.advance(hours=1)
    supervisor.supervise()
    assert harness.events == []

    kill(pod)
    release.touch()
    for runner in (supervisor, supervisor, JobRunner(waiting, harness.shared())):
        runner.supervise()

    assert JobRunner(waiting, harness.shared()).run_now().outcome is JobOutcome.DONE
    assert [event.outcome for event in harness.events] == [JobOutcome.CRASHED, JobOutcome.DONE]


def test_pod_that_never_starts_is_reported_once_for_each_due_time(fork: Fork, tmp_path: Path) -> None:
    harness = SchedulerHarness(tmp_path)
    supervisor = JobRunner(job(), harness.shared())
    for minutes, reports in ((0, 0), (124, 0), (126, 1), (600, 1), (126 + 24 * 60, 2)):
        harness.clock.set(BEGIN + timedelta(minutes=minutes))
        supervisor.supervise()
        assert harness.changes() == ["missed"] * reports
    assert harness.events[-1].summary.endswith("its pod has not started")

    enqueue(fork, tmp_path / "state", job())
    harness.clock.advance(days=1)
    supervisor.supervise()
    assert len(harness.events) == 2, "a pod in the queue has started"


def test_spool_delivers_each_event_in_order_until_it_is_handled(tmp_path: Path) -> None:
    harness = SchedulerHarness(tmp_path)
    spool = EventSpool("shop")
    assert list(spool.take()) == []
    JobRunner(job("exit", "3"), harness.shared()).run_now()
    spool.add_start("job", "backup")
    spool.add(harness.events[0])
    started = StartedJob(job="job", kind="backup")
    assert next(EventSpool("shop").take()) == started  # and the reader dies
    assert list(EventSpool("blog").take()) == []
    assert list(EventSpool("shop").take()) == [started, harness.events[0]]
    assert list(spool.take()) == []
