"""Rehearsals in the status: whether the cluster has come back in the last 35 days, and which sources that verified.

A missing rehearsal is no risk, because the user may have declined the cost. One that is scheduled and overdue is a
risk. So is each application that has not passed, until the user accepts that by its name.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from drkit.backup.source_history import BackupHistory, DayMark
from drkit.common.findings import Finding
from drkit.common.text_format import format_age, join_truncated
from drkit.config.model import Config
from drkit.restore.engine.rehearsal_record import JudgedApplication, Outcome, RehearsalRecord
from drkit.restore.rehearsal.proof import PROOF_PERIOD, is_recent, read_results
from drkit.service.monitor.job_events import REHEARSAL
from drkit.service.status.facts import JobFacts, RehearsalFacts, RestoreFacts, StatusFacts
from drkit.service.status.findings import note, risk
from drkit.service.status.model import ACCEPTABLE, NO_REHEARSAL, NOT_REHEARSED, OVERDUE
from drkit.sources.kinds import find_kind
from drkit.vault.points.applications import Application

_REHEARSE = "drkit rehearse"
_MAX_DESTINATIONS = 3
_END_OF_JOB = timedelta(hours=1)
"""A job that ends this soon after a rehearsal is the one that has run it."""


def read_rehearsal_facts(config: Config, now: datetime) -> RehearsalFacts:
    """Return the rehearsals that this machine knows of, and whether further ones can and will run."""
    if not config.cluster.is_configured:
        return RehearsalFacts()

    return RehearsalFacts(
        required=True,
        possible=config.rehearsal_target is not None,
        scheduled=bool(config.rehearsal.budget and config.schedule.rehearsal),
        results=read_results(config.cluster.name, now),
    )


def check_rehearsals(
    rehearsals: RehearsalFacts, now: datetime, applications: Iterable[Application]
) -> Iterator[Finding]:
    """Yield a risk, or a note with the code ``NOT_REHEARSED``, unless the newest rehearsal is recent and has passed."""
    if not rehearsals.required:
        return

    latest = rehearsals.latest
    if latest is None:
        yield _not_rehearsed(rehearsals, "no rehearsal has shown that this cluster comes back")
        return

    age = format_age((now - latest.started).total_seconds())
    too_old = f"the last rebuild was {age} ago (limit {format_age(PROOF_PERIOD.total_seconds())})"
    has_failed = latest.outcome is Outcome.FAILED  # time does not repair that
    if not (is_recent(latest, now) or rehearsals.scheduled or has_failed):
        yield _not_rehearsed(rehearsals, too_old)
        return

    yield from _check_applications(latest)

    if latest.error:
        yield risk(REHEARSAL, f"the last {latest.summary}", f"{_REHEARSE}  # once that is fixed")
    elif not is_recent(latest, now):
        yield risk(REHEARSAL, too_old, _REHEARSE, code=OVERDUE)
    elif not latest.is_real:
        yield from _check_new_applications(latest, applications)


def _check_new_applications(record: RehearsalRecord, applications: Iterable[Application]) -> Iterator[Finding]:
    """Yield a note for each application that is younger than the rehearsal. It rules out "safe", and is no alarm."""
    for application in applications:
        if application.name not in record.shape.applications:
            message = f"{application.name} was in no rehearsal yet"
            yield note(f"{REHEARSAL}/{application.name}", message, _REHEARSE).replace(code=NOT_REHEARSED)


def _not_rehearsed(rehearsals: RehearsalFacts, message: str) -> Finding:
    hint = _REHEARSE
    if not rehearsals.possible:
        message += "; no target can create machines for a rehearsal"
        hint = f"drkit restore runbook rehearse  # or do without: drkit status accept risk/{NO_REHEARSAL}"

    return note(REHEARSAL, message, hint).replace(code=NOT_REHEARSED)


def _check_applications(record: RehearsalRecord) -> Iterator[Finding]:
    for application in record.applications:
        if application.outcome is Outcome.FAILED:
            message = f"{application.name} did not come back in the last rehearsal: {application.reason}"
            yield risk(application.risk, message, f"drkit backup && {_REHEARSE}  # once that is fixed", code=ACCEPTABLE)
        elif application.outcome is Outcome.NOT_JUDGED:
            yield _not_judged(application)


def _not_judged(application: JudgedApplication) -> Finding:
    reason = application.reason
    if application.needs:
        reason = f"it needs {join_truncated(application.needs, _MAX_DESTINATIONS)}"
    message = f"{application.name} was not judged in the last rehearsal: {reason}"

    # The hint does not suggest rehearsal.allow: only the user knows whether a destination is harmless.
    hint = "drkit restore runbook rehearse"
    if not application.risk:
        return note(f"{REHEARSAL}/{application.name}", message, hint)
    return risk(
        application.risk, message, f"{hint}  # or: drkit status accept risk/{application.risk}", code=ACCEPTABLE
    )


def measured_rebuilds(rehearsals: RehearsalFacts) -> Iterator[RestoreFacts]:
    """Yield the rehearsals that have measured the RTO, newest first. One that has failed has measured nothing."""
    for record in rehearsals.results:
        if record.outcome is not Outcome.FAILED and record.rto_seconds is not None:
            yield RestoreFacts(
                target=record.target,
                restore=record.restore,
                started=record.started,
                mode=record.mode or "",
                seconds=record.rto_seconds,
                rpo_seconds=max((source.age for source in record.sources), default=None),
                finished=True,
            )


def rebuilt_sources(facts: StatusFacts) -> dict[str, datetime]:
    """Return when each source was last verified by a recent rehearsal, by its name."""
    recent = [record for record in facts.rehearsals.results if is_recent(record, facts.now)]
    return {source: record.started for record in reversed(recent) for source in record.verified}


def with_rehearsed_days(history: BackupHistory, rehearsals: RehearsalFacts) -> BackupHistory:
    """Return the history in which a source is verified only on the days on which it was restored."""
    rebuilt = {(source, record.started.date()) for record in rehearsals.results for source in record.verified}

    marks = {}
    for source, recorded in history.marks.items():
        is_only_read = not find_kind(source).restores_to_verify
        days = zip(history.days, recorded, strict=True)
        marks[source] = tuple(
            _mark_day(mark, is_only_read=is_only_read, was_rebuilt=(source, day) in rebuilt) for day, mark in days
        )

    return history.replace(marks=marks)


def _mark_day(mark: DayMark, *, is_only_read: bool, was_rebuilt: bool) -> DayMark:
    if was_rebuilt and mark not in {DayMark.FAILED, DayMark.PARTLY_FAILED}:
        return DayMark.VERIFIED
    if is_only_read and mark is DayMark.VERIFIED:
        return DayMark.READ
    return mark


def without_repaired_failure(jobs: Iterable[JobFacts], rehearsals: RehearsalFacts) -> Iterator[JobFacts]:
    """Yield the jobs. A failed rehearsal job no longer counts once a later one has passed, or the user accepts it."""
    latest = rehearsals.latest

    for job in jobs:
        is_repaired = job.kind == REHEARSAL and latest is not None and _repairs(latest, job)
        yield replace(job, failing=False) if is_repaired else job


def _repairs(record: RehearsalRecord, job: JobFacts) -> bool:
    if record.outcome is Outcome.FAILED or record.ended is None or job.ended is None:
        return False

    has_only_accepted_failures = bool(record.named(Outcome.FAILED)) and job.ended - record.ended < _END_OF_JOB
    return job.ended < record.ended or has_only_accepted_failures
