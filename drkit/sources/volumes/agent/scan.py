"""Listing a volume as Borg will see it, at a thirtieth of Borg's cost. The volume is the working directory."""

from __future__ import annotations

import errno
import hashlib
import marshal
import os
import re
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain, islice
from os.path import basename, dirname
from pathlib import Path, PurePosixPath
from typing import IO, NamedTuple

from drkit.sources.volumes.agent.controller import Controller
from drkit.sources.volumes.agent.protocol import STAGING
from drkit.vault.borg_internals.local_files import compile_pattern

NEVER_BACKED_UP = ("lost+found", STAGING)
"""Names in the volume's root. Even a new ext4 file system has ``lost+found``."""
TIMESTAMP_NANOSECONDS = 2 * 10**9
"""The coarsest resolution of a file system's times. A second change within it may leave the times as they are."""
IN_USE_NANOSECONDS = 600 * 10**9
"""A file that was written within this time is likely to be written again during the backup."""

_OPEN_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_MAX_RESTORABLE_BYTES = 4000
"""Linux limits a path to 4,096 bytes, and a restore may prefix it with its staging directory."""
_BATCH_ENTRIES = 256
_SIZE_BYTES = 4
_MARSHAL_VERSION = 2
"""Later versions encode equal values differently, depending on their references."""

Entry = tuple[str, os.stat_result]
"""A path and its status."""


class FileState(NamedTuple):
    """An entry as it was listed. Its times are in nanoseconds."""

    path: str
    inode: int
    size: int
    mtime: int
    ctime: int


class Walk:
    """The entries of the volume that a backup stores.

    Attributes:
        mounts: the directories that are on another file system, and were not entered.
        incomplete: those with excluded entries.
    """

    def __init__(self, controller: Controller, exclude: Sequence[str] = ()) -> None:
        self.mounts: list[str] = []
        self.incomplete: set[str] = set()

        self._controller = controller
        self._exclusions = [compile_pattern(pattern) for pattern in exclude]
        self._device = os.lstat(".").st_dev

    def below(self, path: str = ".") -> Iterator[Entry]:
        """Yield all entries below a directory, each directory before its contents."""
        return self._enter(path, name=path, parent=None)

    def has_left_out(self, path: str) -> bool:
        """Return whether a backup does not store an entry. It is valid for what has been walked."""
        names = [path, *map(str, PurePosixPath(path).parents[:-1])]
        is_excluded = any(matches(name) for matches in self._exclusions for name in names)
        return is_excluded or is_below(dirname(path) or path, self.mounts)

    def _enter(self, path: str, name: str, parent: int | None) -> Iterator[Entry]:
        """Walk the directory ``path``. It is opened by its ``name`` in the open ``parent``, to follow no symlink."""
        try:
            handle = os.open(name, _OPEN_DIRECTORY, dir_fd=parent)
        except OSError:  # it was removed, or else Borg reports it
            return

        try:
            entries = self._list(path, handle)
            yield from entries

            for child, status in entries:
                if not stat.S_ISDIR(status.st_mode):
                    continue
                if status.st_dev != self._device:
                    self.mounts.append(child)
                else:
                    yield from self._enter(child, name=basename(child), parent=handle)
        finally:
            os.close(handle)

    def _list(self, path: str, handle: int) -> list[Entry]:
        names = os.listdir(handle)
        prefix = "" if path == "." else f"{path}/"

        if not prefix:
            names = [name for name in names if name not in NEVER_BACKED_UP]
        for is_excluded in self._exclusions:
            included = [name for name in names if not is_excluded(prefix + name)]
            if len(included) < len(names):
                self.incomplete.add(path)
            names = included

        entries = []
        for name in names:
            self._controller.steps += 1
            try:  # noqa: SIM105 - suppress would add a sixth to the time
                entries.append((prefix + name, os.lstat(name, dir_fd=handle)))
            except OSError:
                pass

        return entries


class Listing:
    """What one walk has found.

    Args:
        since: the start of the backup, in nanoseconds since 1970.
        spool: an empty file that keeps the entries for ``states``. They would take too much memory.

    Attributes:
        files: the number of regular files.
        bytes: their total size.
        digest: a hash of all names, inodes, sizes and times. Every change to a file or its metadata moves its ctime.
        changed_at: the newest ctime, in nanoseconds.
        changed: the paths of the files with a ctime around or after ``since``, by inode.
        directories: their paths by inode.
        too_long: the directories whose files no restore can create.
    """

    def __init__(self, walk: Walk, since: int, spool: IO[bytes] | None = None) -> None:
        self.started = since
        self.files = 0
        self.bytes = 0
        self.changed_at = 0
        self.changed: dict[int, str] = {}
        self.directories: dict[int, str] = {}
        self.too_long: list[str] = []
        self._spool = spool

        hasher = hashlib.sha256()
        entries = chain([(".", os.lstat("."))], walk.below())
        while batch := list(islice(entries, _BATCH_ENTRIES)):
            states = [
                (path, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns) for path, status in batch
            ]
            encoded = marshal.dumps(states, _MARSHAL_VERSION)
            hasher.update(encoded)
            if spool:
                spool.write(len(encoded).to_bytes(_SIZE_BYTES, "big") + encoded)
            self._add(batch, since - TIMESTAMP_NANOSECONDS)

        self.digest = hasher.hexdigest()
        self.mounts = walk.mounts

    def _add(self, entries: list[Entry], since: int) -> None:
        sizes = [status.st_size for _, status in entries if stat.S_ISREG(status.st_mode)]
        self.files += len(sizes)
        self.bytes += sum(sizes)
        self.changed_at = max(self.changed_at, *[status.st_ctime_ns for _, status in entries])

        for path, status in entries:
            if stat.S_ISDIR(status.st_mode):
                self._add_directory(path, status)
                continue

            if status.st_ctime_ns >= since:
                self.changed[status.st_ino] = path

    def _add_directory(self, path: str, status: os.stat_result) -> None:
        self.directories[status.st_ino] = path
        if len(os.fsencode(path)) > _MAX_RESTORABLE_BYTES:
            self.too_long.append(path)

    def states(self) -> Iterator[FileState]:
        """Yield all entries again, from the spool."""
        assert self._spool is not None  # noqa: S101 - the caller has passed one

        self._spool.seek(0)
        while size := int.from_bytes(self._spool.read(_SIZE_BYTES), "big"):
            yield from map(FileState._make, marshal.loads(self._spool.read(size)))  # noqa: S302 - written above

    def moved_since(self, earlier: Listing) -> list[str]:
        """Return the topmost directories that had another path in an earlier listing."""
        moved = {path for inode, path in self.directories.items() if earlier.directories.get(inode, path) != path}
        return sorted(path for path in moved if dirname(path) not in moved)


@contextmanager
def open_regular(path: str, directory: int | None = None) -> Iterator[int]:
    """Open a regular file for reading, or raise ``OSError``. Nothing else that has taken its place is opened."""
    entry = os.open(path, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory)
    try:
        status = os.fstat(entry)
        if not stat.S_ISREG(status.st_mode):
            raise OSError(errno.EINVAL, f"{basename(path)} is not a regular file")

        flags = os.O_RDONLY | os.O_NONBLOCK
        try:
            handle = os.open(f"/proc/self/fd/{entry}", flags | os.O_NOATIME)
        except PermissionError:  # only the owner and root may keep the access time
            handle = os.open(f"/proc/self/fd/{entry}", flags)
    finally:
        os.close(entry)

    try:
        yield handle
    finally:
        os.close(handle)


def read_head(path: str, size: int, directory: int | None = None) -> bytes:
    """Return the first bytes of a regular file, or none if it cannot be read."""
    with suppress(OSError), open_regular(path, directory) as handle:
        return os.read(handle, size)
    return b""


def status_of(path: str) -> os.stat_result | None:
    """Return the status of an entry without following a symlink, or None if it is missing or out of reach."""
    with suppress(OSError):
        return os.lstat(path)
    return None


def list_inner_mounts() -> list[str]:
    """Return the mount points in the volume, including those that this process cannot enter; see proc(5)."""
    prefix = os.fsencode(Path.cwd()) + b"/"

    mounts = set()
    for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
        _id, _parent, _device, _root, escaped, *_ = line.split(b" ")
        path = re.sub(rb"\\([0-7]{3})", lambda octal: bytes([int(octal[1], 8)]), escaped)
        if path.startswith(prefix):
            mounts.add(os.fsdecode(path.removeprefix(prefix)))

    return sorted(mounts)


def is_below(path: str, others: Sequence[str]) -> bool:
    """Return whether an entry is at or below one of the other paths. ``.`` stands for all that is in the volume."""
    return path != "." and any(other in {".", path} or path.startswith(f"{other}/") for other in others)
