"""The queue of alerts that could not be delivered.

The event of a job occurs only once. If the outage that made a backup fail also blocks the message, and the next backup
succeeds, the user would never hear of it without this queue.

An *alert* is a finding, and its *key* is the finding's subject, such as ``job/prune``. After a failed delivery, the
notifier adds a file to the queue. At the next job event, it merges all files into its message and deletes them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from uuid import uuid4

from drkit.common.findings import Finding
from drkit.common.state_files import StateFile
from drkit.common.values import Timestamp
from drkit.service.monitor.alerts import Observation, SentAlert, SentAlerts


@dataclass(frozen=True)
class UndeliveredAlerts:
    """Queued alerts. They are sent with the next job event, even if they are resolved by then.

    Attributes:
        alerts: the latest version of each alert that was active when it was queued, by key.
        first_seen: the first occurrence of each alert. One that is not in ``alerts`` was queued as resolved.
        files: the files that these were read from.
    """

    alerts: dict[str, Finding] = field(default_factory=dict)
    first_seen: SentAlerts = field(default_factory=dict)
    files: tuple[Path, ...] = ()

    def merge(self, sent: SentAlerts, current: Observation) -> tuple[SentAlerts, Observation]:
        """Return the reported alerts and the current observation, both with the queue added.

        A queued alert that has ended counts as reported and resolved, so that the user gets one message about it.

        Args:
            sent: the unresolved alerts that the user has already received.
            current: the alerts that the new job event raises and resolves.
        """
        current_keys = {alert.subject for alert in current.active}

        ended: SentAlerts = {}
        for key, first in self.first_seen.items():
            has_ended = key in current.resolved_keys or key not in self.alerts
            if has_ended and key not in current_keys:
                ended[key] = first

        still_queued = [alert for key, alert in self.alerts.items() if key not in current_keys and key not in ended]
        active = [*current.active, *still_queued]
        resolved_keys = {*current.resolved_keys, *ended} - {alert.subject for alert in active}

        return ended | sent, Observation(active, list(resolved_keys))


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
