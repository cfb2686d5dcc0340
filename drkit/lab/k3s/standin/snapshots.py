"""etcd snapshots: naming, retention and the cron schedule (docs.k3s.io/cli/etcd-snapshot)."""

from __future__ import annotations

import json
import threading
import time
import zipfile
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

from . import cron, join, log, paths, pki, token
from .problem import Fatal
from .store import local_etcd

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .settings import Settings

ON_DEMAND = "on-demand"
_COMPRESSED = ".zip"
_REQUEST_SECONDS = 120.0
_SAVING = threading.Lock()


@dataclass(frozen=True)
class Snapshot:
    """A snapshot file. ``size`` is in bytes and ``created`` in Unix seconds."""

    name: str
    location: Path
    size: int
    created: int


def file_name(prefix: str, node: str, now: int, *, compressed: bool) -> str:
    """Return ``<prefix>-<node>-<unix time>``, with ``.zip`` for a compressed snapshot."""
    return f"{prefix}-{node}-{now}{_COMPRESSED if compressed else ''}"


def taken_at(name: str) -> int | None:
    """Return the Unix time in a snapshot's name, or None if the name has none."""
    stamp = name.removesuffix(_COMPRESSED).rpartition("-")[2]
    return int(stamp) if stamp.isdigit() else None


def superfluous(found: Sequence[Snapshot], prefix: str, retention: int) -> list[Snapshot]:
    """Return the snapshots whose name starts with ``prefix``, except the newest ``retention``."""
    matching = sorted((snapshot for snapshot in found if snapshot.name.startswith(prefix)), key=lambda snapshot: snapshot.created)
    return matching[: max(0, len(matching) - retention)] if retention > 0 else []


def directory(settings: Settings) -> Path:
    """Return the configured or default snapshot directory."""
    return Path(settings.etcd_snapshot_dir) if settings.etcd_snapshot_dir else paths.SNAPSHOTS


def listed(settings: Settings) -> list[Snapshot]:
    """Return this server's snapshots, oldest first."""
    snapshots = []
    for path in directory(settings).glob("*"):
        created = taken_at(path.name)
        if created is not None and path.is_file():
            snapshots.append(Snapshot(path.name, path, path.stat().st_size, created))
    return sorted(snapshots, key=lambda snapshot: (snapshot.created, snapshot.name))


def request(settings: Settings, prefix: str) -> None:
    """Ask the running server for a snapshot, as ``k3s etcd-snapshot save`` does (pkg/cli/etcdsnapshot).

    Raises:
        FatalError: the snapshot failed. The reason is only in the server's log.
    """
    body = {"name": prefix, "dir": settings.etcd_snapshot_dir, "compress": settings.etcd_snapshot_compress}
    try:
        client = join.connect("https://127.0.0.1", settings.token or paths.TOKEN.read_text(), "server")
        name = replace(client, timeout=_REQUEST_SECONDS).ask("POST", "/db/snapshot", json.dumps(body).encode())
    except (join.Unreachable, join.Rejected, OSError) as error:
        raise Fatal(f"see server log for details: {error}") from error
    log.info(f"Snapshot {name.decode()} saved.")


def save(settings: Settings, node: str, prefix: str) -> Snapshot:
    """Take a snapshot inside the server: one at a time, scheduled ones included.

    Raises:
        FatalError: another snapshot is being taken, or etcd does not answer.
    """
    if not _SAVING.acquire(blocking=False):
        raise Fatal("snapshot save already in progress")
    try:
        return _save(settings, node, prefix)
    finally:
        _SAVING.release()


def _save(settings: Settings, node: str, prefix: str) -> Snapshot:
    parent = directory(settings)
    parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    now = int(time.time())
    path = parent / file_name(prefix, node, now, compressed=False)
    log.info(f"Saving etcd snapshot to {path}")
    local_etcd().save_snapshot(str(path))
    path.chmod(0o600)
    if settings.etcd_snapshot_compress:
        path = _compress(path)
    _remember(path, node, now)
    log.info(f"Snapshot {path.name} saved.")
    return Snapshot(path.name, path, path.stat().st_size, now)


def _compress(path: Path) -> Path:
    archive = path.with_name(path.name + _COMPRESSED)
    with zipfile.ZipFile(archive, "w", zipfile.ZIP_DEFLATED) as file:
        file.write(path, path.name)
    archive.chmod(0o600)
    path.unlink()
    return archive


def _remember(path: Path, node: str, now: int) -> None:
    password = token.parse(paths.TOKEN.read_text()).password
    metadata = {
        "name": path.name,
        "location": f"file://{path}",
        "nodeName": node,
        "createdAt": datetime.fromtimestamp(now).astimezone().isoformat(),
        "size": path.stat().st_size,
        # Identifies the token that decrypts the bootstrap data, without revealing it.
        "tokenHash": token.ca_hash(password.encode())[:12],
    }
    pki.write_private(paths.SNAPSHOT_METADATA / path.name, json.dumps(metadata, indent=1).encode())


def remove(snapshot: Snapshot) -> None:
    """Delete a snapshot and its metadata."""
    snapshot.location.unlink(missing_ok=True)
    (paths.SNAPSHOT_METADATA / snapshot.name).unlink(missing_ok=True)
    log.info(f"Snapshot {snapshot.name} deleted.")


def prune(settings: Settings, prefix: str, retention: int) -> None:
    """Delete the snapshots whose name starts with ``prefix``, except the newest ``retention``."""
    for snapshot in superfluous(listed(settings), prefix, retention):
        remove(snapshot)


def run_schedule(settings: Settings, node: str) -> None:
    """Take and prune snapshots when they are due, forever."""
    schedule = cron.parse(settings.etcd_snapshot_schedule_cron)
    while True:
        due = cron.next_after(schedule, datetime.now().astimezone())
        time.sleep(max(0.0, due.timestamp() - time.time()))
        try:
            save(settings, node, settings.etcd_snapshot_name)
            prune(settings, f"{settings.etcd_snapshot_name}-{node}", int(settings.etcd_snapshot_retention))
        except (Fatal, OSError) as error:
            log.error(f"failed to take the scheduled etcd snapshot: {error}")
        time.sleep(1.0)  # do not match the same minute again


def table(found: Sequence[Snapshot]) -> str:
    """Format snapshots like ``k3s etcd-snapshot ls``."""
    rows = [("Name", "Location", "Size", "Created")]
    for snapshot in found:
        created = datetime.fromtimestamp(snapshot.created).astimezone().strftime("%Y-%m-%dT%H:%M:%S%z")
        rows.append((snapshot.name, f"file://{snapshot.location}", str(snapshot.size), f"{created[:-2]}:{created[-2:]}"))
    widths = [max(len(row[column]) for row in rows) for column in range(3)]
    return "\n".join(
        " ".join([*(cell.ljust(width) for cell, width in zip(row, widths, strict=False)), row[3]]) for row in rows
    )


def as_json(found: Sequence[Snapshot]) -> str:
    """Format snapshots like ``k3s etcd-snapshot ls -o json``."""
    items = [
        {
            "metadata": {"name": snapshot.name},
            "spec": {"snapshotName": snapshot.name, "location": f"file://{snapshot.location}"},
            "status": {
                "size": str(snapshot.size),
                "creationTime": datetime.fromtimestamp(snapshot.created).astimezone().isoformat(),
                "readyToUse": True,
            },
        }
        for snapshot in found
    ]
    return json.dumps({"apiVersion": "k3s.cattle.io/v1", "kind": "ETCDSnapshotFileList", "items": items}, indent=2)
