"""The task ``merge``: restore into a volume that may be in use. Extract beside its files, then replace all or none.

An SQLite database and its logs count as one file. A log from another time would change or corrupt the database.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from drkit.sources.volumes.agent import compare
from drkit.sources.volumes.agent.extract import parents, selection
from drkit.sources.volumes.agent.protocol import Message, TaskFailed, format_names
from drkit.sources.volumes.agent.repository import Item, VolumeArchive, VolumeRepository
from drkit.sources.volumes.agent.scan import STAGING, Walk, find
from drkit.sources.volumes.agent.staging import open_staging

_LOG_SUFFIXES = ("-wal", "-shm", "-journal")
_SQLITE_HEADERS = (b"SQLite format 3\0", *map(bytes.fromhex, ("377f0682", "377f0683", "d9d505f920a163d7")))
"""The first bytes of a database, a write-ahead log and a rollback journal (sqlite.org/fileformat.html)."""


@dataclass
class Sides:
    """The selected entries of the backup and of the volume.

    Attributes:
        backup: whether each entry is a directory.
        equal: the names that need no restore.
        directories: those of the backup that exist with another owner, mode or attributes.
        logs: the database of each SQLite log on either side.
    """

    backup: dict[str, bool] = field(default_factory=dict)
    current: dict[str, os.stat_result] = field(default_factory=dict)
    equal: set[str] = field(default_factory=set)
    directories: list[Item] = field(default_factory=list)
    logs: dict[str, str] = field(default_factory=dict)


def merge(
    repository: VolumeRepository,
    *,
    archive: str,
    archive_id: str,
    paths: Sequence[str],
    exclude: Sequence[str],
    prefer: str,
    exact: bool,
) -> Message:
    """Restore and verify the files under the paths. Idempotent.

    Args:
        exclude: the backup's patterns. What they match is left alone.
        prefer: the side that wins if files differ: ``backup``, ``existing``, or none if empty.
        exact: delete what the backup does not have. Otherwise only stale logs of SQLite are deleted.
    """
    with repository.open() as opened:
        stored = opened.archive(archive, archive_id)
        sides = _read_sides(stored, paths, Walk(repository.controller, exclude))
        writes, stale = select_changes(sides, prefer=prefer)
        added = sides.current.keys() - sides.backup.keys() - {*stale}
        if exact:
            stale += sorted(name for name in added if parents(name)[0] not in added)
        files = 0
        problems = []
        if writes or stale or find(STAGING):
            with open_staging() as staging:
                extraction = staging.fill(stored, writes)
                staging.publish([name for name in writes if name not in extraction.refused], stale, last=sides.logs)
            files = extraction.files
            problems = extraction.describe_problems()
        if prefer == "backup":
            problems += _restore_directories(stored, sides.directories, paths)
    kept = sides.current.keys() - sides.equal - {*writes, *stale} - (added if exact else set())
    return {"files": files, "problems": problems, "kept": format_names(sorted(kept))}


def _read_sides(archive: VolumeArchive, paths: Sequence[str], walk: Walk) -> Sides:
    sides = Sides()
    is_requested = selection(paths)
    first_chunks = {}
    companions = {_database_of(path) + suffix for path in paths for suffix in ("", *_LOG_SUFFIXES)}
    for item, chunks in archive.items():
        if is_requested(item.path) or item.path in companions:
            sides.backup[item.path] = stat.S_ISDIR(item.mode)
            first_chunks[item.path] = chunks[:1]
            if status := find(item.path):
                sides.current[item.path] = status
                are_directories = sides.backup[item.path] and stat.S_ISDIR(status.st_mode)
                if are_directories or compare.is_equal(archive.repository, item, chunks):
                    sides.equal.add(item.path)
                if are_directories and not _has_permissions(item, status):
                    sides.directories.append(item)
    sides.current |= {name: status for name in (*paths, *companions) if (status := find(name))}
    sides.current |= {name: status for path in paths for name, status in walk.below(path)}
    sides.current = {name: status for name, status in sides.current.items() if not stat.S_ISSOCK(status.st_mode)}

    def is_sqlite(name: str) -> bool:
        stored = archive.repository.read_chunks([chunk.id for chunk in first_chunks.get(name, ())])
        return any(head.startswith(_SQLITE_HEADERS) for head in (_read_head(name), *stored))

    # An encrypted database is recognized by its log.
    candidates = {name: _database_of(name) for name in {*sides.backup, *sides.current} if _database_of(name) != name}
    databases = {database for log, database in candidates.items() if is_sqlite(log) or is_sqlite(database)}
    sides.logs = {log: database for log, database in candidates.items() if database in databases}
    for name in companions:
        if not is_requested(name) and not is_requested(sides.logs.get(name, name)):
            sides.backup.pop(name, None)
            if name not in databases:
                sides.current.pop(name, None)
            sides.equal.add(name)
    return sides


def _has_permissions(directory: Item, status: os.stat_result) -> bool:
    directory.mtime = status.st_mtime_ns  # it follows the entries, of which some may be newer than the backup
    return compare.has_metadata(directory, status)


def _restore_directories(archive: VolumeArchive, directories: Sequence[Item], paths: Sequence[str]) -> list[str]:
    """Restore the owners, modes and attributes of the directories at or below the paths, and return the problems."""
    failed = []
    requested = set(paths)
    for item in directories:
        if requested.isdisjoint((item.path, *parents(item.path))):
            continue
        item.get("xattrs", {}).pop(compare.HOST_LABEL, None)
        handle = os.open(item.path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            item.mtime = os.fstat(handle).st_mtime_ns
            archive.borg.restore_attrs(item.path, item, fd=handle)
            status = os.fstat(handle)
        finally:
            os.close(handle)
        if (status.st_mode, status.st_uid, status.st_gid) != (item.mode, item.uid, item.gid):
            failed.append(item.path)
    return [f"restored without their owners or modes: {format_names(failed)}"] if failed else []


def _read_head(name: str) -> bytes:
    with suppress(OSError), os.fdopen(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        return file.read(16) if stat.S_ISREG(os.fstat(file.fileno()).st_mode) else b""
    return b""


def _database_of(name: str) -> str:
    stem = name.rpartition("-")[0]
    return stem if name.endswith(_LOG_SUFFIXES) and stem.rpartition("/")[2].strip(".") else name


def select_changes(sides: Sides, *, prefer: str) -> tuple[list[str], list[str]]:
    """Return the entries to write, and the logs to remove first.

    Raises:
        TaskFailed: files differ and the user has not chosen a side, only one side is a directory, or a database
            would get a log from another time.
    """
    backup = sides.backup
    current = sides.current
    logs = sides.logs
    writes = [name for name in backup if name not in sides.equal]
    conflicts = [name for name in writes if name in current]
    _refuse(
        [name for name in conflicts if backup[name] or stat.S_ISDIR(current[name].st_mode)],
        "a directory in only one of the volume and the backup",
        "rename these entries in the volume, then restore again",
    )
    _refuse(
        [name for name in writes if name in logs and logs[name] in current and logs[name] not in backup],
        "an SQLite log without its database",
        "select the database file itself, which restores its logs too",
    )
    foreign = sorted(log for log in logs if logs[log] in backup and log in current and log not in sides.equal)
    conflicts += [log for log in foreign if log not in backup and current[log].st_size and not log.endswith("-shm")]
    if prefer == "existing":
        _refuse(
            [name for name in conflicts if logs.get(name, name) not in current],
            "the log of a missing SQLite database differs from the backup",
            "move the log away, or restore again with --volumes backup",
        )
        kept = _databases(conflicts, logs)
        return [name for name in writes if logs.get(name, name) not in kept], []
    if prefer != "backup":
        hint = "restore again with --volumes backup to overwrite them, or with --volumes existing to keep them"
        _refuse(conflicts, "files exist and differ from the backup", hint)
    replaced = _databases((*writes, *conflicts), logs)
    return writes, [log for log in foreign if logs[log] in replaced]


def _databases(names: Iterable[str], logs: Mapping[str, str]) -> set[str]:
    return {logs.get(name, name) for name in names}


def _refuse(names: list[str], problem: str, hint: str) -> None:
    if names:
        raise TaskFailed("TargetNotEmpty", f"{problem}: {format_names(names)}; nothing was changed", hint)
