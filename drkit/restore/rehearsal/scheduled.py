"""The daily job ``rehearsal``: remove what a killed run has left, and rehearse if ``due.py`` says so."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

from drkit.common import state
from drkit.common.clock import format_timestamp
from drkit.common.errors import ConfigurationError, Interrupted, RestoreFailed, SourceFailed
from drkit.common.progress import Reporter
from drkit.common.state_files import StateFile
from drkit.common.text_format import format_duration
from drkit.common.values import Timestamp, Value
from drkit.config.model import Config
from drkit.restore.engine.previous_runs import find_conflicting, find_unadopted, read_previous
from drkit.restore.rehearsal.due import ScheduledAttempt, decide_rehearsal
from drkit.restore.rehearsal.forecast import forecast_rebuild
from drkit.restore.rehearsal.proof import read_results
from drkit.restore.rehearsal.removal import RehearsalRunning, rehearsing
from drkit.restore.rehearsal.run import RehearsalRequest, rehearse
from drkit.steps.request import RestoreRequest
from drkit.steps.restore_summaries import restore_time
from drkit.target.providers.factory import create_provider
from drkit.vault.points.archive_names import slug
from drkit.vault.site import Site, open_site

_FIRST_DELAY = timedelta(hours=20)
"""The job leaves the first rehearsal to the user until its run on the next day."""
_RECENT_START = timedelta(hours=4)
"""A rehearsal of another machine that has started within this time may still be running."""
_REMOVAL_SECONDS = 180.0
_KEPT_ATTEMPTS = timedelta(days=62)


class JobLedger(Value):
    """What the job remembers between its runs."""

    first_run: Timestamp
    attempts: tuple[ScheduledAttempt, ...] = ()


class ScheduledResult(Value):
    """What one run of the job has done, in one line."""

    summary: str
    exit_code: int = 0


def rehearse_if_due(site: Site, reporter: Reporter) -> ScheduledResult:
    """Run the job once. It orders machines only within ``rehearsal.budget``.

    Raises:
        ConfigurationError: there is no budget, or no target that creates machines.
        DrkitError: a rehearsal is due and cannot run, or has used up the budget.
    """
    config = site.config
    target = config.rehearsal_target
    if not (config.rehearsal.budget and target):
        raise ConfigurationError("scheduled rehearsals need a budget and a target that creates machines", "drkit init")

    try:
        with rehearsing(config, reporter) as left:
            ledger = _settle_attempts(config)
        result = _decide_and_rehearse(site, target, config.rehearsal.budget, ledger, reporter)
    except RehearsalRunning as error:
        return ScheduledResult(summary=f"skipped: {error.message}")

    return result.replace(summary=f"{left.summary}; {result.summary}") if left.abandoned else result


def _decide_and_rehearse(
    site: Site, target: str, budget: float, ledger: JobLedger, reporter: Reporter
) -> ScheduledResult:
    config = site.config
    now = datetime.now(UTC).replace(microsecond=0)
    results = read_results(config.cluster.name, now)

    first_start = ledger.first_run + _FIRST_DELAY
    is_first = all(record.is_real for record in results)
    if is_first and now < first_start:
        summary = f"the first rehearsal waits until {format_timestamp(first_start)}; to run it now: drkit rehearse"
        return ScheduledResult(summary=summary)

    forecast = forecast_rebuild(site, target, reporter)
    decision = decide_rehearsal(results, ledger.attempts, forecast, budget, now)
    if not decision.hours:
        return ScheduledResult(summary=decision.reason)
    if obstacle := _find_obstacle(config, target, now, reporter):
        return ScheduledResult(summary=f"skipped: {obstacle}")

    seconds = min(decision.hours * 3600, config.schedule.limit)
    attempt = ScheduledAttempt(started=now, expires=now + timedelta(seconds=round(seconds)), price=forecast.price)
    _ledger_file(config).write(ledger.replace(attempts=(*ledger.attempts, attempt)))

    reporter.note(f"a rehearsal is due: {decision.reason}")
    restore = RestoreRequest(target=target, expires=attempt.expires, temporary=True)
    request = RehearsalRequest(restore=restore, seconds=config.rehearsal.timeout)
    with stopping_after(seconds - _REMOVAL_SECONDS):
        record = rehearse(open_site(site.file), request, reporter)  # the RTO counts from the opening

    summary = f"{record.summary}; {record.leftover.message}" if record.leftover else record.summary

    # The job has done what it can. The status has a risk for each application that was not judged.
    return ScheduledResult(
        summary=summary, exit_code=0 if record.exit_code == SourceFailed.exit_code else record.exit_code
    )


def _find_obstacle(config: Config, target: str, now: datetime, reporter: Reporter) -> str:
    """Return what the user is doing that a rehearsal would disturb or repeat; empty if there is nothing."""
    if restore := find_conflicting(read_previous(config, target)) or find_unadopted(config):
        return f"restore {restore.restore_id} has built a cluster that has no backups yet"

    end_of_time = datetime.max.replace(tzinfo=UTC)
    for restore_id in create_provider(config, target, reporter).expired_rehearsals(end_of_time):
        started = restore_time(restore_id)
        if started and now - started < _RECENT_START:
            return f"rehearsal {restore_id} still has its machines"

    return ""


def _settle_attempts(config: Config) -> JobLedger:
    """Save and return the ledger, with the cost of each attempt whose machines are gone. None may be running."""
    now = datetime.now(UTC)
    file = _ledger_file(config)
    ledger = file.read() or JobLedger(first_run=now)

    recent = [attempt for attempt in ledger.attempts if now - attempt.started < _KEPT_ATTEMPTS]
    ledger = JobLedger(
        first_run=min(ledger.first_run, now), attempts=tuple(_settle(config, attempt) for attempt in recent)
    )

    file.write(ledger)
    return ledger


def _settle(config: Config, attempt: ScheduledAttempt) -> ScheduledAttempt:
    if attempt.cost is not None:
        return attempt

    restore = next((summary for summary in read_previous(config) if summary.expires == attempt.expires), None)
    if restore is None:  # the journal precedes the first order
        return attempt.replace(cost=0.0)
    if not restore.removed:
        return attempt

    removed_at = restore.path.stat().st_mtime  # the removal is the journal's last entry
    return attempt.replace(cost=attempt.price.cost(removed_at - attempt.started.timestamp()))


def _ledger_file(config: Config) -> StateFile[JobLedger | None]:
    path = state.state_dir() / "rehearsals" / f"{slug(config.cluster.name)}.job.json"
    return StateFile(path, JobLedger, default=None)


@contextmanager
def stopping_after(seconds: float) -> Iterator[None]:
    """Interrupt the block as a shutdown would, so that it removes its machines. Then raise ``RestoreFailed``."""
    is_over = threading.Event()

    def stop() -> None:
        is_over.set()
        os.kill(os.getpid(), signal.SIGTERM)

    timer = threading.Timer(seconds, stop)
    try:
        timer.start()
        yield
    except (KeyboardInterrupt, Interrupted) as error:
        if not is_over.is_set():
            raise

        message = f"the rehearsal was stopped after {format_duration(seconds)}, at the end of its budget or time limit"
        raise RestoreFailed(message, "raise rehearsal.budget or schedule.limit") from error
    finally:
        timer.cancel()
