"""The queue of alerts that could not be delivered."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from uuid import uuid4

from drkit.common.findings import Finding
from drkit.common.state_files import StateFile
from drkit.common.values import Timestamp
from drkit.service.monitor.alerts import SentAlert, SentAlerts


@dataclass(frozen=True)
class UndeliveredAlerts:
    """Queued alerts. They are sent with the next job event, even if they are resolved by then.

    Attributes:
        alerts: the latest version of each alert, by key.
        first_seen: the first occurrence of each alert, including resolved alerts.
    """

    alerts: dict[str, Finding] = field(default_factory=dict)
    first_seen: SentAlerts = field(default_factory=dict)
    files: tuple[Path, ...] = ()

    def merge(
        self, sent: SentAlerts, alerts: Iterable[Finding], resolved_keys: Iterable[str], *, notify_recovery: bool
    ) -> tuple[SentAlerts, list[Finding], tuple[str, ...]]:
        """Merge the queue into the reported alerts, active alerts and resolved keys, for ``select_changes``.

        A queued alert that has ended is reported as resolved. If recovery notifications are disabled, it is reported as
        the original alert.
        """
        active = list(alerts)
        ended_keys = set(resolved_keys)
        active_keys = {alert.subject for alert in active}
        resolved = {key: entry for key, entry in self.first_seen.items() if key in ended_keys or key not in self.alerts}
        resolved = {key: entry for key, entry in resolved.items() if key not in active_keys and notify_recovery}
        active += [alert for key, alert in self.alerts.items() if key not in active_keys and key not in resolved]
        return {**resolved, **sent}, active, tuple({*ended_keys, *resolved} - {alert.subject for alert in active})


@dataclass(frozen=True)
class _QueueEntry:
    active: tuple[Finding, ...]
    first_seen: dict[str, SentAlert]
    at: Timestamp


def _queue_file(path: Path) -> StateFile[_QueueEntry | None]:
    return StateFile(path, _QueueEntry, default=None)


def read_undelivered(directory: Path) -> UndeliveredAlerts:
    """Read the queue. Unreadable files are skipped, and later deleted with the others."""
    files = tuple(sorted(directory.glob("*.json"), key=lambda path: path.name))
    queued = UndeliveredAlerts(files=files)
    for path in files:
        entry = _queue_file(path).read()
        if entry is None:
            continue
        for key, first in entry.first_seen.items():
            queued.first_seen.setdefault(key, first)
        for alert in entry.active:
            queued.alerts[alert.subject] = alert
            queued.first_seen.setdefault(alert.subject, SentAlert(alert.message, entry.at, entry.at))
    return queued


def queue_undelivered(
    directory: Path, alerts: Iterable[Finding], first_seen: Mapping[str, SentAlert], now: datetime
) -> None:
    """Add active and resolved alerts to the queue.

    Each call writes its own file, so it needs no lock while another process is sending.

    Args:
        first_seen: the resolved alerts, and the first occurrence of active alerts that were queued before.
    """
    entry = _QueueEntry(tuple(alerts), dict(first_seen), now)
    if entry.active or entry.first_seen:
        _queue_file(directory / f"{now:%Y%m%dT%H%M%SZ}-{uuid4().hex}.json").write(entry)


def delete_undelivered(queued: UndeliveredAlerts) -> None:
    """Delete queue files whose alerts were delivered or queued again."""
    for path in queued.files:
        path.unlink(missing_ok=True)
