"""The task ``back_up``: run ``borg create`` in the volume, unless it is as it was at the previous backup."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from borg import archiver
from borg.archive import FilesystemObjectProcessors
from borg.chunker import get_chunker
from borg.helpers import sig_int

from drkit.sources.volumes.agent.batching import BatchingRepository
from drkit.sources.volumes.agent.controller import STOPPED, begin_stopping
from drkit.sources.volumes.agent.protocol import Message, TaskFailed, format_names
from drkit.sources.volumes.agent.repository import VolumeRepository
from drkit.sources.volumes.agent.scan import NEVER_BACKED_UP, Listing, Walk, find
from drkit.vault import guard

_TIMESTAMP_NANOSECONDS = 2 * 10**9
"""The coarsest resolution of a file system's times. A second change within it may leave the times as they are."""
_SPARSE_BLOCK_BYTES = 2 * 1024**2
_MAX_REPORTED = 20


def back_up(
    repository: VolumeRepository,
    *,
    archive: str,
    previous: Message | None,
    exclude: Sequence[str],
    compression: str,
    cache: str,
) -> Message:
    """Store the volume, and return the fields of ``StoredVolume``.

    Args:
        archive: the name for a new archive.
        previous: the result of the previous backup.
        cache: the directory for Borg's cache of this repository.
    """
    started = time.time_ns()
    before = Listing(Walk(repository.controller, exclude), started)
    repository.controller.send({"total": before.bytes})
    if previous and previous["listing"] == before.digest:
        with repository.open() as opened:
            if opened.has(previous["archive"], previous["archive_id"]):
                return {**_describe(before, before), **previous}
    options = ["--compression", compression, "--checkpoint-interval", str(_checkpoint_seconds(before))]
    options += [f"--exclude=pp:{name}" for name in NEVER_BACKED_UP] + [f"--exclude=sh:{name}" for name in exclude]
    with _exclusive_cache(Path(cache)):
        creation = _Creation(repository)
        creation.run(archive, options)
    after = Listing(Walk(repository.controller, exclude), started)
    unreadable = {path: reason for path, reason in creation.errors.items() if _is_older(path, started)}
    is_settled = after.digest == before.digest and after.changed_at < started - _TIMESTAMP_NANOSECONDS
    return {
        **_describe(before, after),
        "archive": archive,
        "archive_id": creation.archive.id.hex(),
        "added": creation.added,
        "listing": after.digest if is_settled and not creation.errors else "",
        "unreadable": dict(list(unreadable.items())[:_MAX_REPORTED]),
    }


def _describe(before: Listing, after: Listing) -> Message:
    problems = {
        "written to while it was read": [] if after.digest == before.digest else sorted(after.changed),
        "moved while it was read, and may be missing": after.moved_since(before),
        "on another file system, and not backed up": after.mounts,
        "in the volume's root, so nothing else is backed up": ["CACHEDIR.TAG"] if "." in after.caches else [],
        "nested too deeply to be restored": [f"{path[:60]}…" for path in after.too_long[:1]],
    }
    return {
        "files": after.files,
        "bytes": after.bytes,
        "caches": after.caches[:_MAX_REPORTED],
        "has_postgres": after.has_postgres,
        "warnings": [f"{problem}: {format_names(names)}" for problem, names in problems.items() if names],
    }


def _is_older(path: str, started: int) -> bool:
    """Return False for an entry that Borg could not read because it was removed or replaced meanwhile."""
    status = find(path)
    if status is None:
        parent = find(path.rpartition("/")[0] or ".")
        return parent is not None and parent.st_ctime_ns < started
    return status.st_ctime_ns < started


def _checkpoint_seconds(listing: Listing) -> int:
    """Return an interval at which checkpoints, which rewrite Borg's caches, take about 2 % of the time."""
    return min(600, max(10, listing.files // 5000, listing.bytes // 10**9))


@contextmanager
def _exclusive_cache(directory: Path) -> Iterator[None]:
    """Lock the cache, and remove Borg's own locks: it cannot tell that the container which left them has ended."""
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


class _Creation:
    """One ``borg create`` in this process.

    Attributes:
        errors: the reason for each entry that Borg could not read.
    """

    def __init__(self, repository: VolumeRepository) -> None:
        self._repository = repository
        self.errors: dict[str, str] = {}
        self.archive: Any = None

    @property
    def added(self) -> int:
        """The bytes that were new to the repository. Borg 1.4 counts metadata separately."""
        metadata = getattr(self.archive, "meta_stats", None)
        return int(self.archive.stats.usize + (metadata.usize if metadata else 0))

    def run(self, name: str, options: Sequence[str]) -> None:
        access = self._repository.access
        guard.install_checks("create")
        archiver.RemoteRepository = BatchingRepository
        archiver.FilesystemObjectProcessors = self._new_processors
        borg = archiver.Archiver(prog="borg")
        borg.print_file_status = self._note_status
        argv = ["create", "--lock-wait", str(max(1, round(access.lock_wait))), *options]
        argv += ["--one-file-system", "--exclude-caches", "--keep-exclude-tags"]
        # A restore needs no names of users, no ctime and no flags, and without them more metadata is deduplicated.
        argv += ["--numeric-ids", "--noctime", "--nobirthtime", "--noflags", f"{access.url}::{name}", "."]
        self._repository.provide_passphrase()
        with sig_int, _checkpoint_on_sigterm():
            borg.run(borg.parse_args(argv))
        if sig_int:
            raise SystemExit(STOPPED)
        if getattr(self.archive, "id", None) is None:
            raise TaskFailed("SourceFailed", "Borg stored no archive")

    def _new_processors(self, **arguments: Any) -> Any:
        processors = FilesystemObjectProcessors(**arguments)
        # The files cache has absolute paths, and the path of a mounted volume changes with each pod.
        processors.cwd = "/"
        processors.chunker = _SparseAwareChunker(processors.chunker)
        self.archive = arguments["add_item"].__self__
        self._repository.controller.done = lambda: int(processors.stats.osize)
        return processors

    def _note_status(self, status: str | None, path: str) -> None:
        self._repository.controller.steps += 1
        if status == "E":  # Borg has just logged "PATH: REASON"
            self.errors[path] = str(sys.stderr).rpartition(f"{path}: ")[2].strip()[:200]


@contextmanager
def _checkpoint_on_sigterm() -> Iterator[None]:
    """Turn the first SIGTERM into SIGINT, on which Borg writes a checkpoint before it ends."""

    def interrupt(*_: object) -> None:
        begin_stopping()
        signal.raise_signal(signal.SIGINT)

    earlier = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        if not sig_int:
            signal.signal(signal.SIGTERM, earlier)


class _SparseAwareChunker:
    """Gives a file with large holes to Borg's fixed chunker, the only one that does not read them."""

    def __init__(self, default: Any) -> None:
        self._default = default
        self._sparse = get_chunker("fixed", _SPARSE_BLOCK_BYTES, 0, sparse=True)

    def chunkify(self, file: None, handle: int) -> Any:
        status = os.fstat(handle)
        has_holes = status.st_size - 512 * status.st_blocks > _SPARSE_BLOCK_BYTES
        if has_holes:  # a file system that compresses also has fewer blocks
            has_holes = os.lseek(handle, 0, os.SEEK_HOLE) < status.st_size
            os.lseek(handle, 0, os.SEEK_SET)
        return (self._sparse if has_holes else self._default).chunkify(file, handle)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._default, name)
