"""Job records: state transitions, events and summaries."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta

import pytest

from drkit.cli.schedule import job_row
from drkit.common.values import to_document
from drkit.service.monitor.job_events import BACKUP, DRILLS, JobChange, JobHealth, JobOutcome
from drkit.service.schedule import job_records, job_runner
from drkit.service.schedule.job_records import FinishedRun, JobRecord
from drkit.service.schedule.jobs import CronSchedule, DueRun, ScheduledJob
from drkit.service.schedule.overview import describe_job

NIGHTLY = CronSchedule("0 3 * * *")
JOB = ScheduledJob("backup", BACKUP, NIGHTLY, 60.0, (), frozenset({"cluster"}))
MONDAY = datetime(2026, 3, 2, 3, tzinfo=UTC)
DAY = timedelta(days=1)
MINUTE = timedelta(minutes=1)


def _new_record(before: datetime = MONDAY - DAY) -> JobRecord:
    return job_records.new_record(NIGHTLY, before)


def _after_run(
    state: JobRecord, outcome: JobOutcome, status: int | None, at: datetime = MONDAY, job: ScheduledJob = JOB
) -> JobRecord:
    due = job_records.pending_run(state, at)
    assert due is not None
    running = job_records.mark_started(state, due, at)
    return job_records.mark_finished(running, job, _ended(due.at, at, outcome, status))


def _ended(due: datetime, at: datetime, outcome: JobOutcome, status: int | None) -> FinishedRun:
    return FinishedRun(
        due=due, started=at, ended=at + MINUTE, seconds=60.0, outcome=outcome, exit_code=status, summary="summary"
    )


def test_new_job_waits_for_its_first_scheduled_time() -> None:
    state = job_records.new_record(NIGHTLY, MONDAY + MINUTE)
    assert job_records.pending_run(state, MONDAY + 2 * MINUTE) is None
    assert job_records.next_start(state) == MONDAY + DAY


def test_successful_job_is_not_due_until_its_next_time() -> None:
    state = _after_run(_new_record(), JobOutcome.DONE, 0)
    assert job_records.pending_run(state, MONDAY + DAY - MINUTE) is None
    assert job_records.next_start(state) == MONDAY + DAY
    assert (state.health, state.failures, state.last_success) == (JobHealth.OK, 0, MONDAY + MINUTE)


def test_unreachable_vault_is_retried_with_backoff() -> None:
    state = _after_run(_new_record(), JobOutcome.FAILED, 10)
    at = MONDAY
    tries = 1
    pauses = []
    while (at := job_records.next_start(state)) < MONDAY + 2 * DAY:
        pauses.append((at - state.last.ended).total_seconds() / 60 if state.last else 0)
        state = _after_run(state, JobOutcome.FAILED, 10, at)
        tries = tries + 1
    assert pauses[:4] == [10, 20, 40, 60]
    assert state.failures == tries
    state = _after_run(state, JobOutcome.DONE, 0, at)
    assert job_records.pending_run(state, at + MINUTE) is None
    assert job_records.next_start(state) == MONDAY + 3 * DAY
    assert state.failures == 0


def test_killed_run_is_retried_once() -> None:
    state = _after_run(_new_record(), JobOutcome.FAILED, -9)
    assert state.retry_at == MONDAY + 11 * MINUTE

    state = _after_run(state, JobOutcome.FAILED, -9, state.retry_at)
    assert job_records.next_start(state) == MONDAY + DAY


@pytest.mark.parametrize(
    ("status", "job", "retried"),
    [
        (10, JOB, True),
        (11, JOB, True),
        (12, JOB, False),
        (3, JOB, False),
        (1, JOB, False),
        (-11, JOB, False),
        (10, ScheduledJob(DRILLS, DRILLS, NIGHTLY, 60.0, (), frozenset()), False),
    ],
)
def test_only_transient_failures_are_retried(status: int, job: ScheduledJob, retried: bool) -> None:
    """Drills are never retried, because they must run only at their scheduled time."""
    state = _after_run(_new_record(), JobOutcome.FAILED, status, job=job)
    assert (state.retry_at is not None) is retried
    assert job_records.next_start(state) == (MONDAY + 11 * MINUTE if retried else MONDAY + DAY)


def test_transient_flag_of_the_error_decides_on_retry() -> None:
    """A dropped connection and a wrong password both exit with 3."""
    for transient in (True, False):
        result = _ended(MONDAY, MONDAY, JobOutcome.FAILED, 3).model_copy(update={"transient": transient})
        state = job_records.mark_finished(
            job_records.mark_started(_new_record(), DueRun(MONDAY, 1), MONDAY), JOB, result
        )
        assert (state.retry_at is not None) is transient


def test_interrupted_run_stays_due_and_is_not_a_failure() -> None:
    state = _after_run(_new_record(), JobOutcome.INTERRUPTED, 130)
    assert job_records.pending_run(state, MONDAY + 10 * MINUTE) == DueRun(MONDAY, 1)
    assert not job_records.was_missed(state, DueRun(MONDAY, 1), MONDAY + 10 * MINUTE)
    assert (state.health, state.failures) == (JobHealth.UNKNOWN, 0)


def test_run_lost_in_a_machine_crash_is_repeated_only_once() -> None:
    """After a second crash the job itself may be the cause."""
    state = _new_record()
    for crashes, due in ((1, True), (0, False)):
        running = job_records.mark_started(state, DueRun(MONDAY, 1), MONDAY)
        assert running.running is not None
        state = job_records.mark_finished(running, JOB, job_records.crashed_run(running.running, MONDAY + MINUTE))
        assert (state.crashes, job_records.pending_run(state, MONDAY + 2 * MINUTE) is not None) == (crashes, due)
    assert state.failures == 2
    assert state.last is not None
    assert state.last.outcome is JobOutcome.CRASHED


def test_changed_schedule_has_no_missed_runs() -> None:
    state = job_records.reconcile(
        _after_run(_new_record(), JobOutcome.FAILED, 10), CronSchedule("0 * * * *"), MONDAY + 5 * DAY
    )
    assert job_records.pending_run(state, MONDAY + 5 * DAY) is None
    assert job_records.next_start(state) == MONDAY + 5 * DAY + timedelta(hours=1)
    assert state.health is JobHealth.FAILING


def test_corrected_clock_does_not_delay_runs_or_retries() -> None:
    ahead = MONDAY + 365 * DAY
    state = _after_run(_new_record(ahead - DAY), JobOutcome.FAILED, 10, ahead)
    now = MONDAY + MINUTE
    state = job_records.reconcile(state, NIGHTLY, now)
    assert job_records.next_start(state) == now + timedelta(hours=1)
    assert job_records.pending_run(state, now + DAY) == DueRun(MONDAY + DAY, 1)


def test_record_round_trips_through_json() -> None:
    state = _after_run(_new_record(), JobOutcome.FAILED, 10)
    assert JobRecord.model_validate_json(state.model_dump_json()) == state


@pytest.mark.parametrize(
    ("previous", "outcome", "change", "now"),
    [
        (JobHealth.UNKNOWN, JobOutcome.DONE, JobChange.SUCCESS, JobHealth.OK),
        (JobHealth.OK, JobOutcome.DONE, JobChange.SUCCESS, JobHealth.OK),
        (JobHealth.FAILING, JobOutcome.DONE, JobChange.RESOLVED, JobHealth.OK),
        (JobHealth.UNKNOWN, JobOutcome.FAILED, JobChange.FAILURE, JobHealth.FAILING),
        (JobHealth.OK, JobOutcome.TIMED_OUT, JobChange.FAILURE, JobHealth.FAILING),
        (JobHealth.FAILING, JobOutcome.FAILED, JobChange.STILL_FAILING, JobHealth.FAILING),
        (JobHealth.OK, JobOutcome.CRASHED, JobChange.FAILURE, JobHealth.FAILING),
        (JobHealth.OK, JobOutcome.INTERRUPTED, JobChange.INTERRUPTED, JobHealth.OK),
        (JobHealth.FAILING, JobOutcome.INTERRUPTED, JobChange.INTERRUPTED, JobHealth.FAILING),
    ],
)
def test_event_reports_previous_and_current_health(
    previous: JobHealth, outcome: JobOutcome, change: JobChange, now: JobHealth
) -> None:
    before = _new_record().model_copy(update={"health": previous})
    result = _ended(MONDAY, MONDAY, outcome, 0 if outcome is JobOutcome.DONE else 3)
    event = job_runner.finished_event("shop", JOB, before, result, job_records.mark_finished(before, JOB, result))
    assert (event.change, event.health_before, event.health_after) == (change, previous, now)
    assert event.needs_attention is (change in {JobChange.FAILURE, JobChange.STILL_FAILING})
    assert json.loads(json.dumps(to_document(event)))["due"] == "2026-03-02T03:00:00Z"


def test_missed_runs_are_reported_in_one_event() -> None:
    now = MONDAY + 2 * DAY + timedelta(hours=5)
    found = job_records.pending_run(_new_record(), now)
    assert found == DueRun(MONDAY + 2 * DAY, 3)
    assert job_records.was_missed(_new_record(), found, now)
    event = job_runner.missed_event("shop", JOB, _new_record(), found, now)
    assert (event.missed, event.due, event.needs_attention) == (3, MONDAY + 2 * DAY, True)
    assert "3 runs were missed, the latest due at 2026-03-04T03:00:00Z" in event.summary


def test_show_lists_next_run_and_last_result() -> None:
    """The table uses the schedule's time zone, and JSON uses UTC."""
    berlin = CronSchedule("0 3 * * *", "Europe/Berlin")
    job = ScheduledJob("backup", BACKUP, berlin, 60.0, ("backup", "cluster"), frozenset())
    initial = job_records.new_record(berlin, MONDAY - DAY)
    failed = job_records.mark_finished(initial, job, _ended(MONDAY - timedelta(hours=1), MONDAY, JobOutcome.FAILED, 12))
    other = ScheduledJob("prune", "prune", NIGHTLY, 60.0, ("prune",), frozenset())

    jobs = [
        describe_job(entry, record, MONDAY + MINUTE, scheduler_running=True)
        for entry, record in ((job, failed), (other, None))
    ]
    assert [list(job_row(entry, MONDAY + MINUTE).values()) for entry in jobs] == [
        [
            "backup",
            "0 3 * * * Europe/Berlin",
            "2026-03-03 03:00",
            "2026-03-02 04:00",
            "1 min 0 s",
            "never",
            "FAILED: summary",
        ],
        ["prune", "0 3 * * * UTC", "2026-03-03 03:00", "never", "", "never", ""],
    ]

    first, second = map(to_document, jobs)
    assert (first["next"], first["last"]["exit_code"], first["health"]) == ("2026-03-03T02:00:00Z", 12, "failing")
    assert (second["next"], second["last"]) == ("2026-03-03T03:00:00Z", None)


def test_show_lists_a_job_as_running_only_if_the_scheduler_is_alive() -> None:
    running = job_records.mark_started(_new_record(), DueRun(MONDAY, 1), MONDAY)
    with_one = describe_job(JOB, running, MONDAY + MINUTE, scheduler_running=True)
    assert job_row(with_one, MONDAY + MINUTE)["NEXT"] == "running since 2026-03-02 03:00"
    assert to_document(with_one)["running_since"] == "2026-03-02T03:00:00Z"
    without = describe_job(JOB, running, MONDAY + MINUTE, scheduler_running=False)
    assert to_document(without)["running_since"] is None
