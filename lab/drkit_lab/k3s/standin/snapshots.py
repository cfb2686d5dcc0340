"""etcd snapshots: naming, retention and the cron schedule (docs.k3s.io/cli/etcd-snapshot)."""

from __future__ import annotations

import json
import threading
import time
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from pathlib import Path

from . import api_clients, log, paths, pki
from .etcd_client import local_etcd
from .log import FatalError
from .settings import StandInSettings

ON_DEMAND = "on-demand"
_COMPRESSED = ".zip"
_REQUEST_SECONDS = 120.0
_SAVE_LOCK = threading.Lock()

_CRON_FIELD_COUNT = 5
_CRON_SEARCH_LIMIT = timedelta(days=366 * 4 + 1)
_DAYS_PER_WEEK = 7


@dataclass(frozen=True)
class SavedSnapshot:
    """A snapshot file. ``size`` is in bytes and ``created`` in Unix seconds."""

    name: str
    location: Path
    size: int
    created: int


def file_name(prefix: str, node: str, now: int, *, compressed: bool) -> str:
    """Return ``<prefix>-<node>-<unix time>``, with ``.zip`` for a compressed snapshot."""
    return f"{prefix}-{node}-{now}{_COMPRESSED if compressed else ''}"


def parse_timestamp(name: str) -> int | None:
    """Return the Unix time in a snapshot's name, or None if the name has none."""
    _, _, stamp = name.removesuffix(_COMPRESSED).rpartition("-")
    return int(stamp) if stamp.isdigit() else None


def select_expired(snapshots: Sequence[SavedSnapshot], prefix: str, retention: int) -> list[SavedSnapshot]:
    """Return the snapshots whose name starts with ``prefix``, except the newest ``retention``. 0 keeps them all."""
    if retention <= 0:
        return []

    matching = [snapshot for snapshot in snapshots if snapshot.name.startswith(prefix)]
    oldest_first = sorted(matching, key=lambda snapshot: snapshot.created)
    return oldest_first[:-retention]


def snapshot_directory(settings: StandInSettings) -> Path:
    """Return the configured or default snapshot directory."""
    return Path(settings.etcd_snapshot_dir) if settings.etcd_snapshot_dir else paths.SNAPSHOTS


def list_snapshots(settings: StandInSettings) -> list[SavedSnapshot]:
    """Return this server's snapshots, oldest first."""
    snapshots = []
    for path in snapshot_directory(settings).glob("*"):
        created = parse_timestamp(path.name)
        if created is not None and path.is_file():
            snapshots.append(SavedSnapshot(path.name, path, path.stat().st_size, created))

    return sorted(snapshots, key=lambda snapshot: (snapshot.created, snapshot.name))


def request_snapshot(settings: StandInSettings, prefix: str) -> None:
    """Ask the running server for a snapshot, as ``k3s etcd-snapshot save`` does (pkg/cli/etcdsnapshot).

    Raises:
        FatalError: the snapshot failed. The reason is only in the server's log.
    """
    body = {"name": prefix, "dir": settings.etcd_snapshot_dir, "compress": settings.etcd_snapshot_compress}

    try:
        token = settings.token or paths.TOKEN.read_text()
        client = api_clients.connect_supervisor("https://127.0.0.1", token, user="server")
        client = replace(client, timeout=_REQUEST_SECONDS)
        name = client.request("POST", "/db/snapshot", json.dumps(body).encode())
    except (api_clients.SupervisorUnavailable, api_clients.SupervisorRejected, OSError) as error:
        raise FatalError(f"see server log for details: {error}") from error

    log.info(f"Snapshot {name.decode()} saved.")


def save(settings: StandInSettings, node: str, prefix: str) -> SavedSnapshot:
    """Take a snapshot. Call this in the k3s server's process, where requested and scheduled snapshots share a lock.

    Raises:
        FatalError: another snapshot is being taken, or etcd does not answer.
    """
    if not _SAVE_LOCK.acquire(blocking=False):
        raise FatalError("snapshot save already in progress")

    try:
        return _save(settings, node, prefix)
    finally:
        _SAVE_LOCK.release()


def _save(settings: StandInSettings, node: str, prefix: str) -> SavedSnapshot:
    parent = snapshot_directory(settings)
    if parent == paths.SNAPSHOTS:
        parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    elif not parent.is_dir():
        raise FatalError(f"failed to get etcd-snapshot-dir: stat {parent}: no such file or directory")

    now = int(time.time())
    path = parent / file_name(prefix, node, now, compressed=False)
    log.info(f"Saving etcd snapshot to {path}")
    local_etcd().save_snapshot(str(path))
    path.chmod(0o600)

    if settings.etcd_snapshot_compress:
        path = _compress(path)

    _write_metadata(path, node, now)
    log.info(f"Snapshot {path.name} saved.")
    return SavedSnapshot(path.name, path, path.stat().st_size, now)


def _compress(path: Path) -> Path:
    archive = path.with_name(path.name + _COMPRESSED)
    with zipfile.ZipFile(archive, "w", zipfile.ZIP_DEFLATED) as file:
        file.write(path, path.name)

    archive.chmod(0o600)
    path.unlink()
    return archive


def _write_metadata(path: Path, node: str, now: int) -> None:
    password = api_clients.parse_token(paths.TOKEN.read_text()).password
    metadata = {
        "name": path.name,
        "location": f"file://{path}",
        "nodeName": node,
        "createdAt": _format_local_time(now),
        "size": path.stat().st_size,
        # Identifies the token that decrypts the bootstrap data, without revealing it.
        "tokenHash": api_clients.ca_hash(password.encode())[:12],
    }

    pki.write_private(paths.SNAPSHOT_METADATA / path.name, json.dumps(metadata, indent=1).encode())


def remove(snapshot: SavedSnapshot) -> None:
    """Delete a snapshot and its metadata."""
    snapshot.location.unlink(missing_ok=True)
    (paths.SNAPSHOT_METADATA / snapshot.name).unlink(missing_ok=True)
    log.info(f"Snapshot {snapshot.name} deleted.")


def prune(settings: StandInSettings, prefix: str, retention: int) -> None:
    """Delete the snapshots whose name starts with ``prefix``, except the newest ``retention``."""
    for snapshot in select_expired(list_snapshots(settings), prefix, retention):
        remove(snapshot)


def run_schedule(settings: StandInSettings, node: str) -> None:
    """Take and prune snapshots when they are due, forever."""
    schedule = parse_cron(settings.etcd_snapshot_schedule_cron)

    while True:
        due = next_after(schedule, datetime.now().astimezone())
        time.sleep(max(0.0, due.timestamp() - time.time()))

        try:
            save(settings, node, settings.etcd_snapshot_name)
            prune(settings, f"{settings.etcd_snapshot_name}-{node}", int(settings.etcd_snapshot_retention))
        except (FatalError, OSError) as error:
            log.error(f"failed to take the scheduled etcd snapshot: {error}")

        time.sleep(1.0)  # do not match the same minute again


def format_table(snapshots: Sequence[SavedSnapshot]) -> str:
    """Format snapshots like ``k3s etcd-snapshot ls``."""
    rows = [("Name", "Location", "Size", "Created")]
    for snapshot in snapshots:
        created = _format_local_time(snapshot.created)
        rows.append((snapshot.name, f"file://{snapshot.location}", str(snapshot.size), created))

    columns = zip(*rows, strict=True)
    name_width, location_width, size_width, _ = [max(map(len, column)) for column in columns]

    lines = []
    for name, location, size, created in rows:
        lines.append(f"{name:<{name_width}} {location:<{location_width}} {size:<{size_width}} {created}")

    return "\n".join(lines)


def format_json(snapshots: Sequence[SavedSnapshot]) -> str:
    """Format snapshots like ``k3s etcd-snapshot ls -o json``."""
    items = [_snapshot_file_object(snapshot) for snapshot in snapshots]
    return json.dumps({"apiVersion": "k3s.cattle.io/v1", "kind": "ETCDSnapshotFileList", "items": items}, indent=2)


def _snapshot_file_object(snapshot: SavedSnapshot) -> dict[str, object]:
    return {
        "metadata": {"name": snapshot.name},
        "spec": {"snapshotName": snapshot.name, "location": f"file://{snapshot.location}"},
        "status": {
            "size": str(snapshot.size),
            "creationTime": _format_local_time(snapshot.created),
            "readyToUse": True,
        },
    }


def _format_local_time(unix_seconds: int) -> str:
    return datetime.fromtimestamp(unix_seconds).astimezone().isoformat()


@dataclass(frozen=True, kw_only=True)
class SnapshotSchedule:
    """The allowed minutes, hours, days, months and weekdays (0 is Sunday)."""

    minutes: frozenset[int]
    hours: frozenset[int]
    days: frozenset[int]
    months: frozenset[int]
    weekdays: frozenset[int]
    any_day: bool
    """Whether the day of the month was given as ``*``."""
    any_weekday: bool
    """Whether the weekday was given as ``*``."""

    def matches_day(self, moment: datetime) -> bool:
        """Return whether a day matches. If both day fields are restricted, either suffices, as in cron(5)."""
        if moment.month not in self.months:
            return False

        weekday = moment.isoweekday() % _DAYS_PER_WEEK
        if self.any_day or self.any_weekday:
            return moment.day in self.days and weekday in self.weekdays
        return moment.day in self.days or weekday in self.weekdays


def parse_cron(text: str) -> SnapshotSchedule:
    """Parse a schedule such as ``0 */12 * * *``.

    Raises:
        FatalError: the schedule is invalid.
    """
    fields = text.split()
    if len(fields) != _CRON_FIELD_COUNT:
        raise FatalError(f"expected exactly 5 fields in the cron schedule, found {len(fields)}: {text}")

    minutes, hours, days, months, weekdays = fields
    try:
        return SnapshotSchedule(
            minutes=_parse_cron_field(minutes, low=0, high=59),
            hours=_parse_cron_field(hours, low=0, high=23),
            days=_parse_cron_field(days, low=1, high=31),
            months=_parse_cron_field(months, low=1, high=12),
            # Both 0 and 7 mean Sunday.
            weekdays=frozenset(day % _DAYS_PER_WEEK for day in _parse_cron_field(weekdays, low=0, high=7)),
            any_day=days == "*",
            any_weekday=weekdays == "*",
        )
    except ValueError as error:
        raise FatalError(f"failed to parse the cron schedule: {text}") from error


def _parse_cron_field(field: str, low: int, high: int) -> frozenset[int]:
    """Return the values that a field such as ``*/12``, ``1-5`` or ``0,30`` allows, or raise ``ValueError``."""
    values: set[int] = set()
    for part in field.split(","):
        span, _, step = part.partition("/")
        first, dash, last = span.partition("-")

        if span == "*":
            start = low
            end = high
        elif dash:
            start = int(first)
            end = int(last)
        else:
            start = int(first)
            end = high if step else start  # "5/10" means every tenth value from 5 on

        if not low <= start <= end <= high:
            raise ValueError(field)
        values.update(range(start, end + 1, int(step or 1)))

    return frozenset(values)


def next_after(schedule: SnapshotSchedule, moment: datetime) -> datetime:
    """Return the first minute after ``moment`` that matches the schedule.

    Raises:
        FatalError: no minute matches within four years.
    """
    candidate = moment.replace(second=0, microsecond=0) + timedelta(minutes=1)
    limit = candidate + _CRON_SEARCH_LIMIT

    while candidate < limit:
        if not schedule.matches_day(candidate):
            candidate = (candidate + timedelta(days=1)).replace(hour=0, minute=0)
        elif candidate.hour not in schedule.hours:
            candidate = candidate.replace(minute=0) + timedelta(hours=1)
        elif candidate.minute not in schedule.minutes:
            candidate += timedelta(minutes=1)
        else:
            return candidate

    raise FatalError("the cron schedule is never due")
