"""Alerts from job events and status findings, and the messages about them.

An alert is a finding, with its subject as the key. It is reported when it starts, at the reminder interval
while it continues, and when it is resolved.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal

from drkit.backup.shrinkage import SHRINKAGE_KEY_PREFIX
from drkit.common.errors import EXIT_CODES
from drkit.common.findings import Finding
from drkit.common.redaction import mask
from drkit.common.text_format import count_shown, format_age, printable
from drkit.common.values import Timestamp
from drkit.service.monitor.job_events import BACKUP, JobChange, JobEvent
from drkit.service.status.model import OVERDUE, VAULTS_BUSY, ClusterStatus

NotificationKind = Literal["failure", "recovery", "missed"]
_MAX_LINES = 10
_MAX_LINE_LENGTH = 300
_REMINDER_TOLERANCE = 0.98
"""A nightly job that fails a few minutes earlier than the night before still triggers the daily reminder."""

_SHOW_SCHEDULE = "drkit schedule show"
_HINTS = {
    "backup": "drkit check; then drkit backup",
    "verify": "drkit verify; do not change the vault until you know the cause",
    "verify-deep": "drkit verify --deep",
    "copy": "drkit check; then drkit copy",
    "copy-wal": "drkit check; then drkit schedule once copy-wal",
    "prune": "drkit prune",
    "harden": "drkit harden --plan",
    "reap": "drkit rehearsals stop --expired --to TARGET; leftover resources are still billed",
    "check": "drkit check",
    "drills": "drkit drill list --last",
    "rehearsal": "drkit status",
}


@dataclass(frozen=True)
class SentAlert:
    """A reported alert, with the times of its first and last notification."""

    text: str
    since: Timestamp
    at: Timestamp


SentAlerts = dict[str, SentAlert]
"""Reported alerts that are not yet resolved, by key."""


@dataclass(frozen=True)
class AlertChanges:
    """The alerts to include in the next notification."""

    new: tuple[Finding, ...] = ()
    reminders: tuple[Finding, ...] = ()
    resolved: Mapping[str, SentAlert] = field(default_factory=dict)
    resolved_silently: frozenset[str] = frozenset()
    """Keys of alerts that are resolved while recovery notifications are disabled."""

    def __bool__(self) -> bool:
        return bool(self.new or self.reminders or self.resolved)


@dataclass(frozen=True)
class Notification:
    """A message to send. ``kind`` is the most severe kind among its alerts."""

    kind: NotificationKind
    title: str
    body: str


def select_changes(
    sent: SentAlerts,
    alerts: Iterable[Finding],
    resolved_keys: Collection[str],
    now: datetime,
    enabled_kinds: Collection[NotificationKind],
    remind_after: float,
) -> AlertChanges:
    """Return the alerts that are new, due for a reminder or resolved.

    Args:
        remind_after: seconds between reminders.
    """
    new = []
    reminders = []
    for alert in {alert.subject: alert for alert in alerts}.values():
        if _kind(alert) not in enabled_kinds:
            continue
        previous = sent.get(alert.subject)
        if previous is None:
            new.append(alert)
        elif _seconds_since(previous.at, now) >= remind_after * _REMINDER_TOLERANCE:
            reminders.append(alert)
    resolved = {key: sent[key] for key in resolved_keys if key in sent}
    if "recovery" not in enabled_kinds:
        return AlertChanges(tuple(new), tuple(reminders), {}, frozenset(resolved))
    return AlertChanges(tuple(new), tuple(reminders), resolved)


def _kind(alert: Finding) -> NotificationKind:
    return "missed" if alert.code == OVERDUE else "failure"


def _seconds_since(moment: datetime, now: datetime) -> float:
    """Treat a future time as long ago: a duplicate notification is better than none."""
    return (now - moment).total_seconds() if moment <= now else float("inf")


def record_sent(sent: SentAlerts, changes: AlertChanges, now: datetime) -> SentAlerts:
    """Return the reported alerts as they are after the changes have been sent."""
    updated = {
        key: value
        for key, value in sent.items()
        if key not in changes.resolved and key not in changes.resolved_silently
    }
    for alert in (*changes.new, *changes.reminders):
        updated[alert.subject] = SentAlert(
            sanitize_line(alert.message), sent[alert.subject].since if alert.subject in sent else now, now
        )
    return updated


def compose_notification(cluster: str, changes: AlertChanges, sent: SentAlerts, now: datetime) -> Notification:
    """Compose a short message with next steps and masked secrets. ``changes`` must not be empty."""
    alerts = (*changes.new, *changes.reminders)
    kind: NotificationKind = "recovery"
    if alerts:
        kind = "failure" if any(_kind(alert) == "failure" for alert in alerts) else "missed"
    lines = [_format_alert(alert) for alert in changes.new]
    lines += [
        f"{_format_alert(alert)} (for {_format_duration(sent[alert.subject], now)})" for alert in changes.reminders
    ]
    lines += [f"resolved after {_format_duration(alert, now)}: {alert.text}" for alert in changes.resolved.values()]
    hints = [f"next: {hint}" for hint in dict.fromkeys(alert.hint for alert in alerts if alert.hint)]
    body = "\n".join([*_limit_lines(lines), *_limit_lines(hints)])
    return Notification(kind, sanitize_line(f"{cluster}: {_format_title(alerts, changes)}"), mask(body))


def _format_title(alerts: Sequence[Finding], changes: AlertChanges) -> str:
    if not alerts:
        first = next(iter(changes.resolved.values()))
        return f"resolved: {first.text}" if len(changes.resolved) == 1 else f"{len(changes.resolved)} problems resolved"
    return alerts[0].message if len(alerts) == 1 else f"{len(alerts)} problems: {alerts[0].message}"


def _format_alert(alert: Finding) -> str:
    return f"overdue: {alert.message}" if alert.code == OVERDUE else alert.message


def _format_duration(alert: SentAlert, now: datetime) -> str:
    seconds = _seconds_since(alert.since, now)
    return "an unknown time" if seconds == float("inf") else format_age(seconds)


def _limit_lines(lines: Sequence[str]) -> list[str]:
    shown = count_shown(len(lines), _MAX_LINES)
    more = [f"and {len(lines) - shown} more: drkit status"] if len(lines) > shown else []
    return [sanitize_line(line) for line in lines[:shown]] + more


def sanitize_line(text: str) -> str:
    """Return untrusted text as one short, printable line with secrets masked."""
    # Mask before truncating, because a partial secret would not be recognized.
    line = printable(" ".join(mask(text).split()))
    return line if len(line) <= _MAX_LINE_LENGTH else f"{line[: _MAX_LINE_LENGTH - 1]}…"


def alerts_from_event(event: JobEvent, reported: Iterable[str] = ()) -> tuple[list[Finding], list[str]]:
    """Return an event's alerts and the keys that it resolves. ``reported`` holds the keys of open alerts."""
    alerts, resolved = _job_alerts(event)
    alerts += event.shrinkage
    if event.kind == BACKUP and event.exit_code == 0:
        # The job backup/GROUP has seen the vaults of its own group only.
        prefix = SHRINKAGE_KEY_PREFIX + event.job.partition("/")[2]
        remaining = {notice.subject for notice in event.shrinkage}
        resolved += [key for key in reported if key.startswith(prefix) and key not in remaining]
    return alerts, resolved


def _job_alerts(event: JobEvent) -> tuple[list[Finding], list[str]]:
    failing, missed = _job_keys(event.job)
    if event.change is JobChange.MISSED:
        count = f"{event.missed} runs" if event.missed > 1 else "a run"
        text = f"the job {event.job} missed {count}"
        hint = f"check that the scheduler is running: {_SHOW_SCHEDULE}"
        return [Finding(code=OVERDUE, subject=missed, message=text, hint=hint)], []
    if event.change in {JobChange.SUCCESS, JobChange.RECOVERY}:
        return [], [failing, missed]
    if event.change is JobChange.INTERRUPTED:
        return [], []
    code = "" if event.exit_code is None else f" ({event.exit_code}: {EXIT_CODES.get(event.exit_code, 'ended')})"
    text = f"the job {event.job} failed{code}: {event.summary}"
    return [Finding(subject=failing, message=text, hint=_HINTS.get(event.kind, _SHOW_SCHEDULE))], []


def _job_keys(job: str) -> tuple[str, str]:
    """Use the same keys as status findings, so that a problem is reported only once."""
    return f"job/{job}", f"job/{job}/missed"


def alerts_from_status(status: ClusterStatus, reported: Iterable[str]) -> tuple[list[Finding], list[str]]:
    """Return the alerts of a status and the reported keys that are resolved.

    While a vault is unreachable, alerts that depend on vault contents stay open.
    """
    alerts = [finding for finding in status.findings if finding.is_failure and finding.subject != VAULTS_BUSY]
    active = {alert.subject for alert in alerts}
    vault_unreachable = any(not vault.reachable for vault in status.vaults)
    resolved = []
    for key in reported:
        was_checked = not vault_unreachable or key.startswith("vault")
        if key.startswith("job/"):
            was_checked = bool(status.jobs)
        if was_checked and key not in active:
            resolved.append(key)
    return alerts, resolved
