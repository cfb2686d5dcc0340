"""What proves that a cluster comes back: a recent rehearsal that has passed, or a real rebuild that was adopted."""

from __future__ import annotations

from datetime import datetime, timedelta

from drkit.rehearsal.record import Outcome, RehearsalRecord, read_rehearsals, save_record
from drkit.restore.report import RestoreReport

PROOF_PERIOD = timedelta(days=35)
"""How long a rehearsal counts: a month, and some days to repeat one that was interrupted."""
_CLOCK_TOLERANCE = timedelta(days=1)


def read_results(cluster: str, now: datetime) -> tuple[RehearsalRecord, ...]:
    """Return the rehearsals that show whether a restore would work, newest first. The newest one decides.

    A record that a wrong clock has dated in the future is left out, because it would hide all later results.
    """
    finished = (record for record in read_rehearsals(cluster) if record.outcome is not Outcome.UNFINISHED)
    return tuple(record for record in finished if record.is_proof and record.started <= now + _CLOCK_TOLERANCE)


def is_recent(record: RehearsalRecord, now: datetime) -> bool:
    """Return whether a rehearsal has started within ``PROOF_PERIOD``."""
    return now - record.started <= PROOF_PERIOD


def record_real_rebuild(report: RestoreReport) -> None:
    """Add an adopted rebuild to the history, if it has brought everything back. Idempotent."""
    is_complete = report.finished and not (report.partial or report.request.only)
    if not (report.mode.is_rebuild and is_complete):
        return

    record = RehearsalRecord(
        cluster=report.cluster,
        target=report.target,
        started=report.started,
        ended=report.started + timedelta(seconds=report.rto_seconds),
        is_real=True,
        restore=report.restore,
        mode=report.mode,
        sources=report.sources,
        rto_seconds=report.rto_seconds,
        verified=tuple(planned.source for planned in report.sources if planned.source not in report.unverified),
    )
    save_record(record)
