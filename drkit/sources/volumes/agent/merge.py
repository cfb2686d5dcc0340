"""The tasks ``merge`` and ``find_conflicts``: restore into a volume that may be in use.

It compares both sides, decides what to write and what to remove, extracts into a staging directory, and then renames
it into place. If a rename fails, all are reverted. Whatever it refuses, it refuses before the first change.

An SQLite database and its *logs* (``NAME-wal``, ``NAME-shm`` and ``NAME-journal``) count as one file: they all come
from the backup, or they all stay. A log from another time would change or corrupt the database when it is next opened.

A restore sees the volume without the mounts inside it, and so sees the files that they hide. No save has those files,
and no application would get what is restored there. So nothing at or below such a mount point is changed.
"""

from __future__ import annotations

import hashlib
import os
import stat
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from os.path import basename
from pathlib import Path
from typing import NamedTuple

from drkit.sources.volumes.agent import compare
from drkit.sources.volumes.agent.extract import parents, selection
from drkit.sources.volumes.agent.protocol import STAGING, Fields, TaskFailed, as_pattern, format_names
from drkit.sources.volumes.agent.read import find_damaged
from drkit.sources.volumes.agent.repository import VolumeArchive, VolumeRepository
from drkit.sources.volumes.agent.scan import NEVER_BACKED_UP, Walk, is_below, list_inner_mounts, read_head, status_of
from drkit.sources.volumes.agent.sqlite_files import DATABASE_HEADER, JOURNAL_HEADER, LOG_SUFFIXES, WAL_HEADERS
from drkit.sources.volumes.agent.staging import fill_staging, open_staging, publish_staged
from drkit.vault.borg_internals.items import Chunks, Item, is_hard_link

_SQLITE_HEADERS = (DATABASE_HEADER, *WAL_HEADERS, JOURNAL_HEADER)


@dataclass
class Sides:
    """The selected entries of the backup and of the volume, by path.

    Attributes:
        backup: the ``st_mode`` of each entry in the backup, in the archive's order.
        sizes: the bytes that each of them needs on a disk. Equal chunks count once, because they may be holes.
        volume: the status of each entry in the volume.
        equal: the paths that need no restore.
        directories: those of the backup that exist with another owner, mode or attributes.
        logs: the database of each SQLite log on either side, such as ``{"app.db-wal": "app.db"}``.
    """

    backup: dict[str, int] = field(default_factory=dict)
    sizes: dict[str, int] = field(default_factory=dict)
    volume: dict[str, os.stat_result] = field(default_factory=dict)
    equal: set[str] = field(default_factory=set)
    directories: list[Item] = field(default_factory=list)
    logs: dict[str, str] = field(default_factory=dict)

    def main_file(self, name: str) -> str:
        """Return the database of an SQLite log. Any other entry is its own main file."""
        return self.logs.get(name, name)


class Changes(NamedTuple):
    """The paths to restore from the backup, and those to remove from the volume before that."""

    writes: list[str]
    removals: list[str]


def merge(  # noqa: PLR0913 - the arguments of a task are the fields of its request
    repository: VolumeRepository,
    *,
    archive: str,
    archive_id: str,
    paths: Sequence[str],
    exclude: Sequence[str],
    leave_out: Sequence[str],
    clear: Sequence[str],
    prefer: str,
    exact: Sequence[str],
    earlier_archive: Mapping[str, str] | None,
    saved_at: int | None,
    saved_archive: Mapping[str, str] | None,
) -> Fields:
    """Restore and verify the files under the paths, and return the fields of ``RestoredFiles``.

    Args:
        exclude: the patterns of what the backup or the save has left out. It is not deleted.
        leave_out: the files and directories that are neither restored nor deleted.
        clear: those of ``leave_out`` that are emptied all the same.
        prefer: the side that wins if files differ: ``backup`` or ``existing``. If it is empty, they are refused.
        exact: the paths below which all is deleted that the backup does not have. Elsewhere, only stale logs of
            SQLite are.
        earlier_archive: the one that the volume was just filled from. A file that is the same in both is not read.
        saved_at: when the save of the volume began, in nanoseconds since 1970. What that save does not have is neither
            replaced nor deleted. None if nothing has to be saved.
        saved_archive: that save, if it is in this repository. What cannot be read from it counts as not saved.
    """
    with repository.open() as opened:
        stored = opened.archive(archive, archive_id)
        mounts = list_inner_mounts()
        problems = _describe_covered(stored, paths, leave_out, mounts)
        cleared = _list_cleared(clear, others=[*mounts, *set(leave_out).difference(clear)])
        leave_out = [*leave_out, *mounts]
        walk = Walk(repository.controller, [*exclude, *map(as_pattern, leave_out)])

        known = {}
        if earlier_archive:
            known = _list_contents(opened.archive(earlier_archive["archive"], earlier_archive["archive_id"]))
        sides = _read_sides(stored, paths, leave_out, walk, needs_reading=partial(_differs_from, known))

        excluded = []
        if prefer == "backup":
            _renew_databases_with_foreign_logs(sides)
            excluded = _take_out_excluded(sides, walk) if saved_at else []

        deleted = _take_out_added(sides, walk, exact)
        writes, stale_logs = select_changes(sides, prefer=prefer)
        removals = [*deleted, *stale_logs]

        # The result names the entries that stay although the backup has another version of them, or none.
        kept = sides.volume.keys() - sides.equal - {*writes, *removals}

        def find_unsaved() -> str:
            if saved_at is None:
                return ""

            changed = _changed_since(saved_at, writes, removals, walk)
            return format_names(changed + _changed_since(saved_at, [], cleared, Walk(repository.controller)))

        saved = opened.archive(saved_archive["archive"], saved_archive["archive_id"]) if saved_archive else None
        if saved and (unreadable := format_names(_find_unreadable(saved, set(writes), {*removals, *cleared}))):
            return {"files": 0, "problems": [], "unsaved": unreadable, "damaged": unreadable}

        files = 0
        damaged = []
        unsaved = find_unsaved()
        was_interrupted = status_of(STAGING) is not None
        if not unsaved and (writes or removals or cleared or was_interrupted):
            with open_staging():
                extraction = fill_staging(stored, writes)
                staged = [name for name in writes if name not in extraction.refused]

                unsaved = find_unsaved()  # the extraction may have taken hours
                if not unsaved:
                    publish_staged(staged, [*removals, *cleared], logs=sides.logs)
            files = extraction.files
            damaged = extraction.damaged
            problems += extraction.describe_problems()

        if unsaved:
            return {"files": 0, "problems": [], "unsaved": unsaved}

        if prefer == "backup":
            problems += _restore_directories(stored, sides.directories, paths)

    # No backup has the logs of a database that it has copied, so they are nothing that the user has added.
    added = [name for name in deleted if sides.main_file(name) not in sides.backup or name in sides.backup]
    return {
        "files": files,
        "problems": problems,
        "damaged": format_names(damaged),
        "kept": format_names(sorted(kept)),
        "deleted": format_names(added),
        "excluded": format_names(excluded),
    }


def find_conflicts(
    repository: VolumeRepository, *, archive: str, archive_id: str, paths: Sequence[str], leave_out: Sequence[str]
) -> Fields:
    """Return as ``names`` the entries that ``merge`` would replace with the backup's. Nothing is changed.

    This compares only metadata. ``merge`` reads the contents, and refuses a file that differs in nothing else.
    """
    leave_out = [*leave_out, *list_inner_mounts()]

    with repository.open() as opened:
        walk = Walk(repository.controller, list(map(as_pattern, leave_out)))
        sides = _read_sides(opened.archive(archive, archive_id), paths, leave_out, walk, needs_reading=lambda *_: False)

    writes, stale_logs = select_changes(sides, prefer="backup")
    return {
        "names": format_names([name for name in (*writes, *stale_logs) if name in sides.volume]),
        "needed_bytes": sum(sides.sizes.get(name, 0) for name in writes),
    }


# Comparing both sides


def _describe_covered(
    archive: VolumeArchive, paths: Sequence[str], leave_out: Sequence[str], mounts: Sequence[str]
) -> list[str]:
    """Return a problem if the backup has requested entries where a mount is now."""
    if not mounts:
        return []

    is_requested = selection(paths)
    covered = []
    for item, _chunks in archive.contents():
        is_mount_point = item.path in mounts and stat.S_ISDIR(item.mode)
        is_wanted = is_requested(item.path) and not is_below(item.path, leave_out)
        if is_wanted and is_below(item.path, mounts) and not is_mount_point:
            covered.append(item.path)

    return [f"not restored, because something is mounted there: {format_names(covered)}"] if covered else []


def _list_contents(archive: VolumeArchive) -> dict[str, bytes]:
    return {item.path: _digest(chunks) for item, chunks in archive.contents() if stat.S_ISREG(item.mode)}


def _digest(chunks: Chunks) -> bytes:
    return hashlib.sha256(b"".join(chunk.id for chunk in chunks)).digest()


def _differs_from(known: Mapping[str, bytes], item: Item, chunks: Chunks) -> bool:
    return item.path not in known or known[item.path] != _digest(chunks)


def _read_sides(
    archive: VolumeArchive,
    paths: Sequence[str],
    leave_out: Sequence[str],
    walk: Walk,
    *,
    needs_reading: Callable[[Item, Chunks], bool],
) -> Sides:
    is_requested = selection(paths)
    # Any requested path may turn out to be a database or a log, so the files that would go with it are read too.
    companions = {_without_log_suffix(path) + suffix for path in paths for suffix in ("", *LOG_SUFFIXES)}

    sides = Sides()
    first_chunks: dict[str, Chunks] = {}
    for item, chunks in archive.contents():
        is_selected = is_requested(item.path) or item.path in companions
        if is_selected and not is_below(item.path, leave_out):
            _add_item(sides, archive, item, chunks, compares_content=needs_reading(item, chunks))
            first_chunks[item.path] = chunks[:1]

    for name in (*paths, *companions):
        if status := status_of(name):
            sides.volume[name] = status
    for path in paths:
        sides.volume.update(walk.below(path))

    sides.volume = {
        name: status
        for name, status in sides.volume.items()
        if not stat.S_ISSOCK(status.st_mode) and not is_below(name, leave_out)  # no backup has sockets
    }

    sides.logs = _find_logs({*sides.backup, *sides.volume}, archive, first_chunks)
    unrelated = [name for name in companions if not is_requested(name) and not is_requested(sides.main_file(name))]
    _leave_alone(sides, unrelated)
    return sides


def _add_item(sides: Sides, archive: VolumeArchive, item: Item, chunks: Chunks, *, compares_content: bool) -> None:
    sides.backup[item.path] = item.mode
    sides.sizes[item.path] = 0 if is_hard_link(item) else sum({chunk.id: chunk.size for chunk in chunks}.values())
    status = status_of(item.path)
    if status is None:
        return

    sides.volume[item.path] = status
    if stat.S_ISDIR(item.mode) and stat.S_ISDIR(status.st_mode):
        sides.equal.add(item.path)

        # A directory's time follows its entries, of which some may be newer than the backup.
        item.mtime = status.st_mtime_ns
        if not compare.has_metadata(item, status):
            sides.directories.append(item)
    elif compare.has_metadata(item, status) and (
        not compares_content or compare.has_content(archive.repository, item, chunks, status)
    ):
        sides.equal.add(item.path)


def _find_logs(names: Iterable[str], archive: VolumeArchive, first_chunks: Mapping[str, Chunks]) -> dict[str, str]:
    """Return ``Sides.logs``. A log's name is not enough: it or its database must have SQLite's header on one side."""

    def has_header(name: str) -> bool:
        stored_heads = archive.repository.read_chunks([chunk.id for chunk in first_chunks.get(name, ())])
        live_head = read_head(name, len(DATABASE_HEADER))
        return any(head.startswith(_SQLITE_HEADERS) for head in (live_head, *stored_heads))

    candidates = {name: _without_log_suffix(name) for name in names if _without_log_suffix(name) != name}

    # An encrypted database has no header, and is recognized by that of a log.
    databases = {database for log, database in candidates.items() if has_header(log) or has_header(database)}
    return {log: database for log, database in candidates.items() if database in databases}


def _leave_alone(sides: Sides, names: Iterable[str]) -> None:
    """Take entries out of the comparison. A database stays visible, so that its log is not restored without it."""
    databases = set(sides.logs.values())
    for name in names:
        sides.backup.pop(name, None)
        sides.equal.add(name)
        if name not in databases:
            sides.volume.pop(name, None)


def _without_log_suffix(name: str) -> str:
    if not name.endswith(LOG_SUFFIXES):
        return name

    stem, _, _ = name.rpartition("-")
    is_file_name = bool(basename(stem).strip("."))  # not so for "-wal" and "..-wal"
    return stem if is_file_name else name


# Deciding what to change


def _list_cleared(paths: Sequence[str], *, others: Sequence[str]) -> list[str]:
    """Return the entries whose removal empties the paths. A directory itself stays, because a pod may mount it."""
    _refuse_any(
        [name for name in others if is_below(name, paths)],
        "another file system or volume is among the files of the database",
        "unmount it, then restore again",
    )

    entries = []
    for path in paths:
        status = status_of(path)
        if status and stat.S_ISDIR(status.st_mode):
            entries += [str(entry) for entry in Path(path).iterdir() if str(entry) not in NEVER_BACKED_UP]
        elif status:
            entries.append(path)

    return sorted({name for name in entries if set(entries).isdisjoint(parents(name))})


def _renew_databases_with_foreign_logs(sides: Sides) -> None:
    """Have a database replaced even if only its log differs.

    A running application keeps the removed log open, and would later write its pages to the file that it has open.
    """
    for log in _find_foreign_logs(sides):
        sides.equal.discard(sides.main_file(log))


def _take_out_excluded(sides: Sides, walk: Walk) -> list[str]:
    """Leave the entries alone that differ from the backup and that no save has, and return them."""
    differing = sorted((sides.backup.keys() & sides.volume.keys()) - sides.equal)
    excluded = [name for name in differing if walk.has_left_out(name)]

    _leave_alone(sides, excluded)
    return excluded


def _changed_since(time: int, writes: Sequence[str], removals: Sequence[str], walk: Walk) -> list[str]:
    """Return the entries that would be lost, and that have changed since a time. No program can set a ctime back."""
    entries = [(name, status) for name in (*writes, *removals) if (status := status_of(name))]
    for name in removals:
        entries += walk.below(name)

    return sorted({name for name, status in entries if status.st_ctime_ns >= time})


def _find_unreadable(saved: VolumeArchive, writes: set[str], removals: set[str]) -> list[str]:
    """Return the files that would be lost, and whose saved copy is damaged.

    Borg does not store a chunk again that it has already, so a new archive shares the damage of older ones.
    """
    at_stake = {}
    for item, chunks in saved.contents():
        is_removed = not removals.isdisjoint((item.path, *parents(item.path)))
        if is_removed or item.path in writes:
            at_stake[item.path] = [chunk.id for chunk in chunks]

    damaged = find_damaged(saved.repository, dict.fromkeys(chain.from_iterable(at_stake.values())))
    return [path for path, ids in at_stake.items() if not damaged.isdisjoint(ids)]


def _take_out_added(sides: Sides, walk: Walk, paths: Sequence[str]) -> list[str]:
    """Remove from ``sides`` what was added below the paths, and return the topmost of these entries, to delete them.

    A directory in the place of a file counts as added, and so does a file in the place of a directory. A directory
    stays if it has anything that no backup stores: an excluded entry, or another file system.
    """
    unsaved = {*walk.incomplete, *walk.mounts}
    staying = unsaved.union(*(parents(name) for name in unsaved))

    added = set()
    for name, status in sides.volume.items():
        has_same_type = name in sides.backup and stat.S_ISDIR(sides.backup[name]) == stat.S_ISDIR(status.st_mode)
        stays = name in staying or name in sides.equal or not is_below(name, paths)
        if not has_same_type and not stays:
            added.add(name)
    if not added:
        return []

    # What was found through an added symlink goes with it, and has to be restored.
    removed = {name for name in sides.volume if name in added or not added.isdisjoint(parents(name))}
    sides.volume = {name: status for name, status in sides.volume.items() if name not in removed}
    sides.equal -= removed
    sides.directories = [item for item in sides.directories if item.path not in removed]

    return sorted(name for name in added if added.isdisjoint(parents(name)))


def select_changes(sides: Sides, *, prefer: str) -> Changes:
    """Return the entries to write, and the logs to remove first.

    Raises:
        TaskFailed: files differ and the user has not chosen a side, only one side is a directory, or a database
            would get a log from another time.
    """
    writes = [name for name in sides.backup if name not in sides.equal]
    conflicts = [name for name in writes if name in sides.volume]
    _require_replaceable(sides, writes, conflicts)

    # A log that only the volume has is a conflict too, if it can hold transactions. "-shm" is only an index.
    foreign_logs = _find_foreign_logs(sides)
    for log in foreign_logs:
        has_data = sides.volume[log].st_size > 0 and not log.endswith("-shm")
        if has_data and log not in sides.backup:
            conflicts.append(log)

    if prefer == "existing":
        _refuse_any(
            [name for name in conflicts if sides.main_file(name) not in sides.volume],
            "the log of a missing SQLite database differs from the backup",
            "move the log away, or restore again with --volumes backup",
        )
        kept = {sides.main_file(name) for name in conflicts}
        return Changes([name for name in writes if sides.main_file(name) not in kept], removals=[])

    if prefer != "backup":
        hint = "keep them with --volumes existing, or replace them with --volumes backup"
        _refuse_any(conflicts, "files exist and differ from the backup", hint)

    replaced = {sides.main_file(name) for name in (*writes, *conflicts)}
    removals = [log for log in foreign_logs if sides.main_file(log) in replaced]
    return Changes(writes, removals)


def _require_replaceable(sides: Sides, writes: Sequence[str], conflicts: Sequence[str]) -> None:
    """Refuse what is unsafe whichever side the user prefers."""
    _refuse_any(
        [name for name in conflicts if stat.S_ISDIR(sides.backup[name]) or stat.S_ISDIR(sides.volume[name].st_mode)],
        "a directory in only one of the volume and the backup",
        "rename these entries in the volume, then restore again",
    )

    staying_databases = {name for name in sides.logs.values() if name in sides.volume and name not in sides.backup}
    _refuse_any(
        [name for name in writes if sides.logs.get(name) in staying_databases],
        "an SQLite log without its database",
        "select the database file itself, which restores its logs too",
    )


def _find_foreign_logs(sides: Sides) -> list[str]:
    """Return the logs in the volume that belong to a database of the backup, but are from another time."""
    differing = [log for log in sides.logs if log in sides.volume and log not in sides.equal]
    return sorted(log for log in differing if sides.main_file(log) in sides.backup)


def _refuse_any(names: list[str], problem: str, hint: str) -> None:
    if names:
        raise TaskFailed("TargetNotEmpty", f"{problem}: {format_names(names)}; nothing was changed", hint)


# Existing directories, which are changed in place


def _restore_directories(archive: VolumeArchive, directories: Sequence[Item], paths: Sequence[str]) -> list[str]:
    """Restore the owners, modes and attributes of the directories at or below the paths, and return the problems."""
    requested = set(paths)
    failed = []
    for item in directories:
        is_requested = not requested.isdisjoint((item.path, *parents(item.path)))
        if is_requested and not _restore_directory(archive, item):
            failed.append(item.path)

    if failed:
        return [f"restored without their owners or modes: {format_names(failed)}"]
    return []


def _restore_directory(archive: VolumeArchive, item: Item) -> bool:
    """Restore a directory's metadata except for its time, and return whether it has its owner and mode now."""
    if "xattrs" in item:
        item.xattrs.pop(compare.SELINUX_LABEL, None)

    handle = os.open(item.path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        item.mtime = os.fstat(handle).st_mtime_ns
        archive.borg.restore_metadata(item, handle)
        status = os.fstat(handle)
    finally:
        os.close(handle)

    return (status.st_mode, status.st_uid, status.st_gid) == (item.mode, item.uid, item.gid)
