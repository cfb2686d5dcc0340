"""The task ``back_up``: run ``borg create`` in the volume, unless it is as it was at the previous backup.

The volume is listed before and after Borg reads it, and ``changes.py`` judges the differences. If there are none, Borg
has read every entry, and nothing changed just before the start, the archive is exactly the volume. Only then is the
digest of the listing returned. The next backup reuses that archive if its own listing has the same digest.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from os.path import dirname
from pathlib import Path
from typing import NamedTuple, TypedDict

from drkit.sources.volumes.agent.changes import Changes, find_changes
from drkit.sources.volumes.agent.controller import STOPPED, begin_stopping
from drkit.sources.volumes.agent.protocol import Fields, TaskFailed, Total, format_names
from drkit.sources.volumes.agent.replaced_files import EarlierFiles, open_recent_files
from drkit.sources.volumes.agent.repository import VolumeRepository
from drkit.sources.volumes.agent.scan import NEVER_BACKED_UP, TIMESTAMP_NANOSECONDS, Listing, Walk, is_below, status_of
from drkit.sources.volumes.agent.sqlite_backup import SqliteBackup, logs_of
from drkit.sources.volumes.agent.sqlite_files import find_databases
from drkit.vault.borg_internals.creating import BorgCreate, FoundFile

_MAX_DATABASES = 1000
"""The descriptor names each copy. Further databases are treated like any other file."""
_UNANNOUNCED_BYTES = 256 * 1024**2
"""If a volume has grown by more, drkit first checks the room in the vault."""
_MAX_REPORTED = 20
_MAX_REASON_CHARACTERS = 200
_ERROR_STATUS = "E"
"""Borg's letter for an entry that it could not read."""
_CHANGED_STATUS = "C"
"""Its letter for a file that changed while it read that file."""

_MIN_CHECKPOINT_SECONDS = 10
_MAX_CHECKPOINT_SECONDS = 600


class PreviousBackup(TypedDict):
    """The part of a backup's result that drkit passes to the next one."""

    archive: str
    archive_id: str
    listing: str
    files: int
    bytes: int
    sqlite: list[str]


class _NewArchive(NamedTuple):
    archive_id: str
    added_bytes: int
    errors: dict[str, str]
    """Why Borg could not read an entry, by path."""
    changed_during_own_read: set[str]


def back_up(
    repository: VolumeRepository,
    *,
    archive: str,
    previous: PreviousBackup | None,
    exclude: Sequence[str],
    dumped: Sequence[str],
    compression: str,
    cache: str,
) -> Fields:
    """Store the volume, and return the fields of ``StoredVolume``.

    Args:
        archive: the name for a new archive.
        exclude: shell-style patterns of the paths to leave out.
        dumped: the directories whose changes are only recorded, because a dump has their data.
        cache: the directory for Borg's cache of this repository.
    """
    controller = repository.controller
    started = time.time_ns()

    with _exclusive_cache(Path(cache)), tempfile.TemporaryFile(dir=cache) as spool:
        before = Listing(Walk(controller, exclude), since=started, spool=spool)
        controller.send(Total(before.bytes))
        has_only_dumped = bool(dumped) and _has_only(before, dumped)

        if previous and previous["listing"] == before.digest:
            with repository.open() as opened:
                if opened.has_archive(previous["archive"], previous["archive_id"]):
                    return {
                        **previous,
                        "started": started,
                        "has_only_dumped": has_only_dumped,
                        "left_out": _left_out(before),
                        "warnings": [],
                    }

        # A failed upload keeps its checkpoints, and would leave no room for any other backup.
        growth = before.bytes - previous["bytes"] if previous else 0
        if previous and growth > _UNANNOUNCED_BYTES:
            return {**previous, "growth": growth, "warnings": []}

        databases = find_databases(before, exclude, Path(cache))
        sqlite = SqliteBackup(databases[:_MAX_DATABASES], Path(cache), controller)
        options = _borg_options(before, exclude, compression)
        with sqlite.snapshots_first(), open_recent_files(before, Path(cache), except_for=sqlite.paths) as recent:
            created = _create_archive(repository, archive, options, sqlite, recent)

        after = Listing(Walk(controller, exclude), since=started)
        all_changes = find_changes(before, after)
        changed_at = _last_change(before, dumped)

    copied_files = sqlite.copied | logs_of(list(sqlite.copied))
    in_dumped = all_changes.select(lambda path: path not in copied_files and is_below(path, dumped))
    changes = all_changes.select(lambda path: path not in copied_files and not is_below(path, dumped))
    if changes.grown or changes.touched or len(changes.added) > 1:
        with repository.open() as opened:
            changes.check_contents(opened.archive(archive, created.archive_id))

    # The rules for other files do not know that a database and its logs belong together.
    uncopied_files = {*sqlite.not_copied, *logs_of(list(sqlite.not_copied))}
    moved = [path for path in after.moved_since(before) if not is_below(path, dumped)]
    torn = {*changes.torn_files(created.changed_during_own_read), *(changes.with_new_content & uncopied_files), *moved}

    # Such a database was idle at the start. Its rows may be newer than the files that Borg had read before it.
    late_files = sqlite.copied_late | logs_of(list(sqlite.copied_late))
    has_late_rows = not late_files.isdisjoint(all_changes.with_new_content | all_changes.added)

    is_settled = after.digest == before.digest and after.changed_at < started - TIMESTAMP_NANOSECONDS
    is_reusable = is_settled and not created.errors and sqlite.not_copied.keys() <= sqlite.without_logs

    # It is no failure that Borg could not read an entry which the application removed or replaced meanwhile.
    unreadable = [(path, reason) for path, reason in created.errors.items() if _is_unchanged(path, since=started)]

    return {
        "archive": archive,
        "archive_id": created.archive_id,
        "started": started,
        "changed_at": changed_at,
        "added": created.added_bytes,
        "listing": after.digest if is_reusable else "",
        **_count_stored(after, sqlite),
        "left_out": _left_out(after),
        "unreadable": dict(unreadable[:_MAX_REPORTED]),
        "sqlite": sorted(sqlite.copied | (sqlite.without_logs - all_changes.with_new_content)),
        "was_quiet": not (torn or has_late_rows),
        "copied_while_running": sorted(torn)[:_MAX_REPORTED],
        "has_only_dumped": has_only_dumped,
        "dumped_while_running": bool(in_dumped.with_new_content),
        "warnings": list(_not_copied(sqlite, databases, all_changes)),
    }


def _has_only(listing: Listing, paths: Sequence[str]) -> bool:
    """Return whether the volume has nothing but these paths, and the directories that lead to them."""

    def leads_to_them(directory: str) -> bool:
        return directory == "." or any(path.startswith(f"{directory}/") for path in paths)

    return all(is_below(entry.path, paths) or leads_to_them(entry.path) for entry in listing.states())


def _last_change(listing: Listing, dumped: Sequence[str]) -> int:
    if not dumped:
        return listing.changed_at
    return max((entry.ctime for entry in listing.states() if not is_below(entry.path, dumped)), default=0)


def _borg_options(listing: Listing, exclude: Sequence[str], compression: str) -> list[str]:
    options = ["--compression", compression, "--checkpoint-interval", str(_checkpoint_seconds(listing))]

    # These must leave out the same entries as ``Walk`` does.
    options += [f"--exclude=pp:{name}" for name in NEVER_BACKED_UP]
    options += [f"--exclude=sh:{pattern}" for pattern in exclude]
    options += ["--one-file-system"]

    # A restore needs no names of users, no ctime and no flags, and without them more metadata is deduplicated.
    options += ["--numeric-ids", "--noctime", "--nobirthtime", "--noflags"]
    return options


def _checkpoint_seconds(listing: Listing) -> int:
    """Return an interval at which checkpoints, which rewrite Borg's caches, take about 2 % of the time."""
    seconds_for_files = listing.files // 5000
    seconds_for_data = listing.bytes // 10**9
    return min(max(seconds_for_files, seconds_for_data, _MIN_CHECKPOINT_SECONDS), _MAX_CHECKPOINT_SECONDS)


def _create_archive(
    repository: VolumeRepository,
    name: str,
    options: Sequence[str],
    sqlite: SqliteBackup,
    recent: EarlierFiles,
) -> _NewArchive:
    errors: dict[str, str] = {}
    changed = set()

    def note_file(status: str | None, path: str) -> None:
        repository.controller.steps += 1
        if status == _CHANGED_STATUS:
            changed.add(path)
        elif status == _ERROR_STATUS:
            # The agent keeps the end of stderr, where Borg has just logged "PATH: REASON".
            _, _, reason = str(sys.stderr).rpartition(f"{path}: ")
            errors[path] = reason.strip()[:_MAX_REASON_CHARACTERS]

    def store_special(file: FoundFile) -> str | None:
        return recent.store(file) if file.path in recent.paths else sqlite.store(file)

    borg = BorgCreate(
        on_file=note_file,
        on_stop=begin_stopping,
        special_paths={*sqlite.paths, *recent.paths},
        store_special=store_special,
    )
    repository.controller.done_bytes = borg.processed_bytes
    repository.provide_passphrase()
    borg.run(["--lock-wait", str(repository.lock_wait), *options, f"{repository.url}::{name}", "."])

    if borg.was_interrupted:
        raise SystemExit(STOPPED)
    if borg.archive_id is None:
        raise TaskFailed("SourceFailed", "Borg stored no archive")
    return _NewArchive(borg.archive_id, borg.added_bytes(), errors, changed)


def _count_stored(listing: Listing, sqlite: SqliteBackup) -> Fields:
    """Count the files without the logs of the copied databases. These come and go, which would look like a loss."""
    logs = [status for status in map(status_of, logs_of(list(sqlite.copied))) if status]
    log_bytes = sum(status.st_size for status in logs)
    return {"files": max(listing.files - len(logs), len(sqlite.copied)), "bytes": max(listing.bytes - log_bytes, 0)}


def _not_copied(sqlite: SqliteBackup, databases: list[str], changes: Changes) -> Iterator[str]:
    intact = sqlite.without_logs - changes.with_new_content
    reasons = [f"{path} ({reason})" for path, reason in sorted(sqlite.not_copied.items()) if path not in intact]
    reasons += [f"{path} (the volume has more than {_MAX_DATABASES})" for path in databases[_MAX_DATABASES:]]
    if reasons:
        yield f"SQLite databases that are stored as plain files, and are not opened in tests: {format_names(reasons)}"


def _left_out(listing: Listing) -> dict[str, str]:
    """Return what the backup does not cover, by the name under which the user accepts that."""
    mounts = sorted(listing.mounts)
    reasons = {
        mount: f"{mount} is on another file system, and not backed up; mount it as a volume of its own"
        for mount in mounts[:_MAX_REPORTED]
    }

    if further_mounts := mounts[_MAX_REPORTED:]:
        reasons["further-mounts"] = f"on other file systems, and not backed up: {format_names(further_mounts)}"
    if listing.too_long:
        reasons["long-paths"] = f"nested too deeply to be restored: {listing.too_long[0][:60]}…"

    return reasons


def _is_unchanged(path: str, *, since: int) -> bool:
    """Return whether an entry's ctime is older than ``since``. If the entry cannot be found, its directory's counts."""
    status = status_of(path) or status_of(dirname(path) or ".")
    return status is not None and status.st_ctime_ns < since


@contextmanager
def _exclusive_cache(directory: Path) -> Iterator[None]:
    """Lock the cache, and remove Borg's own locks. Borg cannot tell that the container which left them has ended."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with (directory / "drkit.lock").open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # an interrupted backup may still be writing its checkpoint

        for stale in directory.glob("*/lock.exclusive"):
            shutil.rmtree(stale)
        for stale in directory.glob("*/lock.roster"):
            stale.unlink()

        os.environ["BORG_CACHE_DIR"] = str(directory)
        try:
            yield
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            hint = "free space for Borg's cache in /var/cache/drkit, or for a vault that is on the same machine"
            raise TaskFailed("SourceFailed", "a disk of the volume's node is full", hint) from error
