"""What proves that a cluster comes back: a recent rehearsal that has passed, or a real rebuild that was adopted."""

from __future__ import annotations

from datetime import datetime, timedelta

from drkit.restore.engine.rehearsal_record import Outcome, RehearsalRecord, read_rehearsals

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
