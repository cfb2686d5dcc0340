"""The notifier behind the scheduler and ``drkit notify``, and its queue of undelivered alerts."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING
from uuid import uuid4

from pydantic import TypeAdapter, ValidationError

from drkit import state
from drkit.observe.notify.news import Told, Trouble

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from drkit.observe.notify.news import Memory

_LARGEST_BYTES = 4 * 1024 * 1024


@dataclass(frozen=True)
class Untold:
    """Queued alerts. They are sent with the next job event, even if they are resolved by then.

    Attributes:
        alerts: the latest version of each alert, by key.
        first_seen: the first occurrence of each alert, including resolved alerts.
    """

    troubles: dict[str, Trouble] = field(default_factory=dict)
    since: Memory = field(default_factory=dict)
    files: tuple[Path, ...] = ()

    def added(
        self, memory: Memory, troubles: Iterable[Trouble], well: Iterable[str], *, tells_ends: bool
    ) -> tuple[Memory, list[Trouble], tuple[str, ...]]:
        """Merge the queue into the reported alerts, active alerts and resolved keys, for ``select_changes``.

        A queued alert that has ended is reported as resolved. If recovery notifications are disabled, it is reported as
        the original alert.
        """
        active, ended_keys = list(troubles), set(well)
        active_keys = {alert.key for alert in active}
        resolved = {key: entry for key, entry in self.since.items() if key in ended_keys or key not in self.troubles}
        resolved = {key: entry for key, entry in resolved.items() if key not in active_keys and tells_ends}
        active += [alert for key, alert in self.troubles.items() if key not in active_keys and key not in resolved]
        return {**resolved, **memory}, active, tuple({*ended_keys, *resolved} - {alert.key for alert in active})


@dataclass(frozen=True)
class _Kept:
    troubles: tuple[Trouble, ...]
    over: dict[str, Told]
    at: str


_FILE = TypeAdapter(_Kept)


def read(directory: Path) -> Untold:
    """Read the queue. Unreadable files are skipped, and later deleted with the others."""
    files = tuple(sorted(directory.glob("*.json"), key=lambda path: path.name))
    queued = Untold(files=files)
    for path in files:
        try:
            if path.stat().st_size > _LARGEST_BYTES:
                continue
            entry = _FILE.validate_json(path.read_bytes())
        except (OSError, ValidationError):
            continue
        for alert in entry.troubles:
            queued.troubles[alert.key] = alert
            queued.since.setdefault(alert.key, Told(alert.text, entry.at, entry.at))
        queued.since.update({key: resolved for key, resolved in entry.over.items() if key not in queued.since})
    return queued


def keep(directory: Path, troubles: Iterable[Trouble], over: Mapping[str, Told], at: str) -> None:
    """Add active and resolved alerts to the queue.

    Each call writes its own file, so it needs no lock while another process is sending.

    Args:
        timestamp: the current time (RFC 3339, UTC).
    """
    entry = _Kept(tuple(troubles), dict(over), at)
    if entry.troubles or entry.over:
        state.write_durably(directory / f"{at.replace(':', '')}-{uuid4().hex}.json", json.dumps(asdict(entry)))


def forget(untold: Untold) -> None:
    """Delete queue files whose alerts were delivered or queued again."""
    for path in untold.files:
        path.unlink(missing_ok=True)
