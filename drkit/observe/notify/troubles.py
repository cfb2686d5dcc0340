"""Troubles, from what the scheduler tells of a job and from where a cluster stands. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.errors import EXIT_CODES
from drkit.observe.notify.news import Trouble
from drkit.observe.standing.judge import BUSY, NOTE
from drkit.points.shrinkage import KEY_PREFIX
from drkit.schedule.events import Change
from drkit.schedule.jobs import BACKUP

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.observe.standing.judge import Standing
    from drkit.schedule.events import Event

_SHOW = "drkit schedule show"
_HINTS = {
    "backup": "drkit check; then drkit backup",
    "verify": "drkit verify; do not change the vault until you know the cause",
    "verify-deep": "drkit verify --deep",
    "prune": "drkit prune",
    "harden": "drkit harden --plan",
    "reap": "drkit restore --reap --to TARGET; leftover resources are still billed",
    "check": "drkit check --targets",
    "drills": "drkit drill report",
    "rehearsal": "drkit status",
}


def of_event(event: Event, reported: Iterable[str] = ()) -> tuple[list[Trouble], list[str]]:
    """Return an event's alerts and the keys that it resolves. ``reported`` holds the keys of open alerts."""
    alerts, resolved = _of_job(event)
    alerts += [Trouble(notice.key, "failure", notice.message, notice.hint) for notice in event.shrinkage]
    if event.kind == BACKUP and event.exit_code == 0:
        # The job backup/GROUP has seen the vaults of its own group only.
        prefix = KEY_PREFIX + event.job.partition("/")[2]
        remaining = {notice.key for notice in event.shrinkage}
        resolved += [key for key in reported if key.startswith(prefix) and key not in remaining]
    return alerts, resolved


def _of_job(event: Event) -> tuple[list[Trouble], list[str]]:
    failing, missed = _keys(event.job)
    if event.change is Change.MISSED:
        count = f"{event.missed} runs" if event.missed > 1 else "a run"
        text = f"the job {event.job} missed {count}"
        return [Trouble(missed, "missed", text, f"check that the scheduler is running: {_SHOW}")], []
    if event.change in {Change.SUCCESS, Change.RECOVERY}:
        return [], [failing, missed]
    if event.change is Change.INTERRUPTED:
        return [], []
    code = "" if event.exit_code is None else f" ({event.exit_code}: {EXIT_CODES.get(event.exit_code, 'ended')})"
    text = f"the job {event.job} failed{code}: {event.summary}"
    return [Trouble(failing, "failure", text, _HINTS.get(event.kind, _SHOW))], []


def _keys(job: str) -> tuple[str, str]:
    """Use the same keys as status findings, so that a problem is reported only once."""
    return f"job/{job}", f"job/{job}/missed"


def of_standing(standing: Standing, told: Iterable[str]) -> tuple[list[Trouble], list[str]]:
    """Return the alerts of a status assessment and the reported keys that are resolved.

    While a vault is unreachable, alerts that depend on vault contents stay open.
    """
    alerts = [
        Trouble(finding.key, "missed" if finding.overdue else "failure", finding.text, finding.hint)
        for finding in standing.findings
        if finding.weight != NOTE and finding.key != BUSY
    ]
    active = {alert.key for alert in alerts}
    vault_unreachable = any(not vault.answers for vault in standing.known.vaults)
    return alerts, [
        key
        for key in told
        if key not in active
        and (standing.known.jobs if key.startswith("job/") else not vault_unreachable or key.startswith("vault"))
    ]
