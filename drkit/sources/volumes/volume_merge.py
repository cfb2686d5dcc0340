"""Restore files into a volume that may be in use: unpack them beside it, verify them, then replace all or none.

An SQLite database and its logs count as one file. A log from another time would change or corrupt the database.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from drkit.common.errors import SourceFailed, TargetNotEmpty, VerificationFailed
from drkit.common.text_format import join_truncated, printable_name
from drkit.sources.volumes import volume_archive
from drkit.sources.volumes.volume_archive import VolumeFile
from drkit.sources.volumes.volume_claims import VolumeDirectory
from drkit.sources.volumes.volume_files import (
    ArchiveSubset,
    is_within,
    list_volume_files,
    select_volume_files,
    unescape_paths,
)
from drkit.steps.request import FROM_BACKUP, KEEP_EXISTING
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.vault import Vault

Files = Mapping[str, VolumeFile]


_MAX_LISTED_FILES = 5
_MAX_NAME_BYTES = 255
_LOG_SUFFIXES = ("-wal", "-shm", "-journal")


def merge_files(
    directory: VolumeDirectory,
    vault: Vault,
    source: SourceEntry,
    paths: Sequence[str],
    *,
    prefer: str,
    exact: bool = False,
) -> tuple[int, list[str]]:
    """Restore and verify the files under the paths. Idempotent.

    Args:
        prefer: the value of ``--volumes``, which decides whether differing files are overwritten.
        exact: delete what the backup does not have. Otherwise only stale logs of SQLite are deleted.

    Returns:
        The number of restored files, and the names of the remaining entries that differ from the backup.

    Raises:
        TargetNotEmpty: see ``select_changes``.
        VerificationFailed: the archive is damaged, or a restored file differs from it.
    """
    backup = list_volume_files(vault, source, (".",))
    paths = unescape_paths(paths, backup)
    if exact and any("\\" in path and path not in backup for path in paths):
        paths = unescape_paths(paths, _list(directory, volume_archive.subset_command(directory.path, ["."], ())))
    expected = select_volume_files(backup, source, [path for path in paths if path in backup or not exact])
    current = _list(directory, volume_archive.subset_command(directory.path, paths, _possible_companions(paths)))
    logs = _find_logs(backup, current)
    expected |= {log: backup[log] for log, database in logs.items() if database in expected and log in backup}
    writes, stale = select_changes(expected, current, logs, prefer=prefer)
    if exact:
        added = {name for name in current.keys() - backup.keys() if is_within(logs.get(name, name), paths)}
        stale += sorted(name for name in added.difference(stale) if volume_archive.parents(name)[0] not in added)
        current = {name: file for name, file in current.items() if name not in added}
    if writes or stale:
        subset = ArchiveSubset(vault, source, {".": backup["."], **writes})
        try:
            directory.node.pipe(volume_archive.stage_command(directory.path), subset.blocks(), size=subset.size)
            _verify_staged(directory, source, writes)
            _publish(directory, writes, stale, logs=logs, discard=subset.link_targets)
        finally:
            with suppress(SourceFailed):  # backups skip the staging directory, and the next attempt removes it
                directory.node.pipe(volume_archive.unstage_command(directory.path), (), size=0)
    directory.require_mounted()
    kept = (name for name in current if name not in writes and name not in stale and is_within(name, paths))
    others = [name for name in kept if not _matches(current[name], expected.get(name))]
    return sum(not file.is_directory for file in writes.values()), others


def _list(directory: VolumeDirectory, command: Sequence[str]) -> Files:
    return volume_archive.read_from_node(directory.node, command, volume_archive.index_archive)


def _verify_staged(directory: VolumeDirectory, source: SourceEntry, writes: Files) -> None:
    staged = _list(directory, volume_archive.staged_archive_command(directory.path))
    if mismatched := [name for name, file in writes.items() if not _matches(file, staged.get(name))]:
        raise VerificationFailed(
            f"{source.name}: unpacked files differ from the backup: {format_names(mismatched)}; nothing was changed",
            "check that the volume can store their owners, times and attributes, or extract them with --into",
        )


def _publish(
    directory: VolumeDirectory, writes: Files, stale: Iterable[str], *, logs: Mapping[str, str], discard: Sequence[str]
) -> None:
    # Renaming a new directory moves its contents too.
    roots = [name for name in writes if volume_archive.parents(name)[0] not in writes]
    # In this order, not even a crash of the node leaves a database beside another one's log.
    changes = [f"-{name}" for name in stale] + [f"+{name}" for name in sorted(roots, key=lambda name: name in logs)]
    text = "".join(f"{change}\0" for change in changes).encode("utf-8", "surrogateescape")
    directory.node.pipe(volume_archive.publish_command(directory.path, discard, size=len(text)), [text], size=len(text))


def _database_of(name: str) -> str:
    stem = name.rpartition("-")[0]
    return stem if name.endswith(_LOG_SUFFIXES) and stem.rpartition("/")[2].strip(".") else name


def _possible_companions(paths: Sequence[str]) -> list[str]:
    """Return the names beside the paths that would belong to the same SQLite database."""
    names = {_database_of(path) + suffix for path in paths for suffix in ("", *_LOG_SUFFIXES)}
    valid = (name for name in names if len(os.fsencode(name.rpartition("/")[2])) <= _MAX_NAME_BYTES)
    return [name for name in valid if not is_within(name, paths)]


def _find_logs(*sides: Files) -> dict[str, str]:
    """Return the database of each SQLite log. An encrypted database is recognized by its log."""
    files = [file for side in sides for file in side.values() if not file.is_directory]
    databases = {_database_of(file.name) for file in files if file.is_sqlite}
    candidates = {file.name: _database_of(file.name) for file in files if file.name not in databases}
    return {name: database for name, database in candidates.items() if database in databases}


def select_changes(
    expected: Files, current: Files, logs: Mapping[str, str], *, prefer: str
) -> tuple[dict[str, VolumeFile], list[str]]:
    """Return the entries to write, and the logs to remove first.

    Args:
        logs: the database of each SQLite log.

    Raises:
        TargetNotEmpty: files differ and the user has not chosen a side, only one side is a directory, or a database
            would get a log from another time.
    """
    writes = {name: file for name, file in expected.items() if not _matches(file, current.get(name))}
    conflicts = [name for name in writes if name in current]
    _refuse(
        [name for name in conflicts if writes[name].is_directory or current[name].is_directory],
        "a directory in only one of the volume and the backup",
        "rename these entries in the volume, then restore again",
    )
    _refuse(
        [log for log, database in logs.items() if log in writes and database in current and database not in expected],
        "an SQLite log without its database",
        "name the database with --path, which restores its logs too",
    )
    foreign = [
        log
        for log in logs
        if logs[log] in expected and log in current and not _matches(current[log], expected.get(log))
    ]
    conflicts += [log for log in foreign if log not in writes and current[log].size and not log.endswith("-shm")]
    if prefer == KEEP_EXISTING:
        _refuse(
            [name for name in conflicts if logs.get(name, name) not in current],
            "the log of a missing SQLite database differs from the backup",
            "move the log away, or restore again with --volumes backup",
        )
        kept = {logs.get(name, name) for name in conflicts}
        return {name: file for name, file in writes.items() if logs.get(name, name) not in kept}, []
    if prefer != FROM_BACKUP:
        hint = "restore again with --volumes backup to overwrite them, or with --volumes existing to keep them"
        _refuse(conflicts, "files exist and differ from the backup", hint)
    replaced = {logs.get(name, name) for name in (*writes, *conflicts)}
    return writes, [log for log in foreign if logs[log] in replaced]


def _refuse(names: Sequence[str], problem: str, hint: str) -> None:
    if names:
        raise TargetNotEmpty(f"{problem}: {format_names(names)}; nothing was changed", hint)


def _matches(file: VolumeFile, other: VolumeFile | None) -> bool:
    return other is not None and (other.digest == file.digest or (file.is_directory and other.is_directory))


def format_names(names: Iterable[str]) -> str:
    """Format the first few file names for a message."""
    return join_truncated([printable_name(name) for name in names], _MAX_LISTED_FILES)
