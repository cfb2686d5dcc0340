"""The task ``back_up``: run ``borg create`` in the volume, unless it is as it was at the previous backup.

The volume is listed before and after Borg reads it. The differences between the two listings become warnings. If there
are none, Borg has read every entry, and nothing changed just before the start, the archive is exactly the volume. Only
then is the digest of the listing returned. The next backup reuses that archive if its own listing has the same digest.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from os.path import dirname
from pathlib import Path
from typing import NamedTuple, TypedDict

from drkit.borg_internals.creating import BorgCreate
from drkit.sources.volumes.agent.controller import STOPPED, begin_stopping
from drkit.sources.volumes.agent.protocol import Fields, TaskFailed, Total, format_names
from drkit.sources.volumes.agent.repository import VolumeRepository
from drkit.sources.volumes.agent.scan import NEVER_BACKED_UP, Listing, Walk, status_of

_TIMESTAMP_NANOSECONDS = 2 * 10**9
"""The coarsest resolution of a file system's times. A second change within it may leave the times as they are."""
_MAX_REPORTED = 20
_MAX_REASON_CHARACTERS = 200
_ERROR_STATUS = "E"
"""Borg's letter for an entry that it could not read."""

_MIN_CHECKPOINT_SECONDS = 10
_MAX_CHECKPOINT_SECONDS = 600


class PreviousBackup(TypedDict):
    """The part of a backup's result that drkit passes to the next one."""

    archive: str
    archive_id: str
    listing: str


class _NewArchive(NamedTuple):
    archive_id: str
    added_bytes: int
    errors: dict[str, str]
    """Why Borg could not read an entry, by path."""


def back_up(
    repository: VolumeRepository,
    *,
    archive: str,
    previous: PreviousBackup | None,
    exclude: Sequence[str],
    compression: str,
    cache: str,
) -> Fields:
    """Store the volume, and return the fields of ``StoredVolume``.

    Args:
        archive: the name for a new archive.
        exclude: shell-style patterns of the paths to leave out.
        cache: the directory for Borg's cache of this repository.
    """
    started = time.time_ns()
    before = Listing(Walk(repository.controller, exclude), since=started)
    repository.controller.send(Total(before.bytes))

    if previous and previous["listing"] == before.digest:
        with repository.open() as opened:
            if opened.has_archive(previous["archive"], previous["archive_id"]):
                return {**_describe(before, before), **previous}

    with _exclusive_cache(Path(cache)):
        created = _create_archive(repository, archive, _borg_options(before, exclude, compression))

    after = Listing(Walk(repository.controller, exclude), since=started)
    is_settled = after.digest == before.digest and after.changed_at < started - _TIMESTAMP_NANOSECONDS
    is_reusable = is_settled and not created.errors

    # It is no failure that Borg could not read an entry which the application removed or replaced meanwhile.
    unreadable = [(path, reason) for path, reason in created.errors.items() if _is_unchanged(path, since=started)]

    return {
        **_describe(before, after),
        "archive": archive,
        "archive_id": created.archive_id,
        "added": created.added_bytes,
        "listing": after.digest if is_reusable else "",
        "unreadable": dict(unreadable[:_MAX_REPORTED]),
    }


def _borg_options(listing: Listing, exclude: Sequence[str], compression: str) -> list[str]:
    options = ["--compression", compression, "--checkpoint-interval", str(_checkpoint_seconds(listing))]

    # These must leave out the same entries as ``Walk`` does.
    options += [f"--exclude=pp:{name}" for name in NEVER_BACKED_UP]
    options += [f"--exclude=sh:{pattern}" for pattern in exclude]
    options += ["--one-file-system", "--exclude-caches", "--keep-exclude-tags"]

    # A restore needs no names of users, no ctime and no flags, and without them more metadata is deduplicated.
    options += ["--numeric-ids", "--noctime", "--nobirthtime", "--noflags"]
    return options


def _checkpoint_seconds(listing: Listing) -> int:
    """Return an interval at which checkpoints, which rewrite Borg's caches, take about 2 % of the time."""
    seconds_for_files = listing.files // 5000
    seconds_for_data = listing.bytes // 10**9
    return min(max(seconds_for_files, seconds_for_data, _MIN_CHECKPOINT_SECONDS), _MAX_CHECKPOINT_SECONDS)


def _create_archive(repository: VolumeRepository, name: str, options: Sequence[str]) -> _NewArchive:
    errors: dict[str, str] = {}

    def note_file(status: str | None, path: str) -> None:
        repository.controller.steps += 1
        if status == _ERROR_STATUS:
            # The agent keeps the end of stderr, where Borg has just logged "PATH: REASON".
            _, _, reason = str(sys.stderr).rpartition(f"{path}: ")
            errors[path] = reason.strip()[:_MAX_REASON_CHARACTERS]

    borg = BorgCreate(on_file=note_file, on_stop=begin_stopping)
    repository.controller.done_bytes = borg.processed_bytes
    repository.provide_passphrase()
    borg.run(["--lock-wait", str(repository.lock_wait), *options, f"{repository.url}::{name}", "."])

    if borg.was_interrupted:
        raise SystemExit(STOPPED)
    if borg.archive_id is None:
        raise TaskFailed("SourceFailed", "Borg stored no archive")
    return _NewArchive(borg.archive_id, borg.added_bytes(), errors)


def _describe(before: Listing, after: Listing) -> Fields:
    return {
        "files": after.files,
        "bytes": after.bytes,
        "caches": after.caches[:_MAX_REPORTED],
        "has_postgres": after.has_postgres,
        "warnings": list(_warnings(before, after)),
    }


def _warnings(before: Listing, after: Listing) -> Iterator[str]:
    if after.changed and after.digest != before.digest:
        yield f"written to while it was read: {format_names(sorted(after.changed))}"
    if moved := after.moved_since(before):
        yield f"moved while it was read, and may be missing: {format_names(moved)}"

    if after.mounts:
        yield f"on another file system, and not backed up: {format_names(after.mounts)}"
    if "." in after.caches:
        yield "in the volume's root, so nothing else is backed up: CACHEDIR.TAG"
    if after.too_long:
        example = after.too_long[0]
        yield f"nested too deeply to be restored: {example[:60]}…"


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
