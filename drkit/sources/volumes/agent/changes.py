"""What happened to the files while Borg read them, and whether the archive may be torn because of it.

The decision rests on what happened to a file, never on its name:

- A file that was only appended to is harmless. The archive has an earlier state of it.
- A file that was *added* is harmless too, unless the archive misses it and has a younger one, which may refer to it.
- A file that was *rewritten* in place may be torn, or may not fit the other files of its store.
- A file that was *replaced* by a rename, or *removed*, may not fit the others: think of a branch in Git and its
  objects, or of a store such as LevelDB, which has merged its files.

The exception is a single file that was read between two writes, and beside which nothing has changed.
"""

from __future__ import annotations

import ctypes
import os
import stat
import struct
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from os.path import dirname

from drkit.sources.volumes.agent import compare
from drkit.sources.volumes.agent.repository import VolumeArchive
from drkit.sources.volumes.agent.scan import FileState, Listing, status_of

# From statx(2), which Python does not offer.
_AT_FDCWD = -100
_AT_SYMLINK_NOFOLLOW = 0x100
_STATX_BTIME = 0x800
_STATX = struct.Struct("I76xqI164x")
"""The fields that the file system has filled, and the seconds and nanoseconds of the file's creation."""


@dataclass
class Changes:
    """The paths of the files that have changed since the start.

    Attributes:
        touched: those of which only the metadata seems to have changed.
        overtaken: those of the added files that the archive misses, although it has a younger one.
    """

    rewritten: set[str] = field(default_factory=set)
    grown: set[str] = field(default_factory=set)
    touched: set[str] = field(default_factory=set)
    replaced: set[str] = field(default_factory=set)
    removed: set[str] = field(default_factory=set)
    added: set[str] = field(default_factory=set)
    overtaken: set[str] = field(default_factory=set)

    @property
    def with_new_content(self) -> set[str]:
        return self.rewritten | self.grown | self.replaced | self.removed

    def select(self, is_wanted: Callable[[str], bool]) -> Changes:
        """Return the changes of some of the files."""
        return Changes(**{kind: set(filter(is_wanted, paths)) for kind, paths in vars(self).items()})

    def check_contents(self, archive: VolumeArchive) -> None:
        """Count a file as rewritten unless it still starts with what the archive has of it, and find ``overtaken``."""
        unchecked = self.grown | self.touched
        missed = set(self.added)
        for item, chunks in archive.contents():
            missed.discard(item.path)
            if item.path not in unchecked:
                continue

            try:
                is_prefix = all(compare.compare_chunks(archive.repository, item.path, chunks))
            except OSError:  # it has been rotated or removed since
                continue
            if not is_prefix:
                self.rewritten.add(item.path)

        self.grown -= self.rewritten

        youngest_stored = max(map(_appeared_at, self.added - missed), default=0)
        self.overtaken = {path for path in missed if 0 < _appeared_at(path) < youngest_stored}

    def torn_files(self, changed_during_own_read: Collection[str]) -> list[str]:
        """Return the files because of which an application may not be able to use the archive."""
        doubtful = self.rewritten | self.replaced | self.removed | self.overtaken

        # A file that is a store by itself, and was read between two writes, is as a crash would have left it.
        if len(doubtful) == 1 and not (self.removed or self.overtaken or self.added):
            (path,) = doubtful
            has_changed_neighbor = any(dirname(other) == dirname(path) for other in self.grown)
            if not has_changed_neighbor and path not in changed_during_own_read:
                return []

        return sorted(doubtful)


def find_changes(before: Listing, after: Listing) -> Changes:
    """Compare the volume with its listing from before Borg read it. No file is opened."""
    changes = Changes()
    if after.digest == before.digest:
        return changes

    changes.added = set(after.changed.values())
    directories = set(before.directories.values())
    for file in before.states():
        changes.added.discard(file.path)
        if file.path in directories:
            continue

        status = status_of(file.path)
        if status is None:
            new_path = after.changed.get(file.inode)
            was_renamed = new_path is not None and not _is_created_after(new_path, file)
            if not was_renamed:
                changes.removed.add(file.path)
        elif (status.st_ino, status.st_size, status.st_ctime_ns) != (file.inode, file.size, file.ctime):
            _add_change(changes, file, status)

    return changes


def _add_change(changes: Changes, file: FileState, status: os.stat_result) -> None:
    is_same_file = status.st_ino == file.inode and not _is_created_after(file.path, file)
    was_written = status.st_size < file.size or (status.st_size > 0 and status.st_mtime_ns != file.mtime)

    if not is_same_file:
        changes.replaced.add(file.path)
    elif not stat.S_ISREG(status.st_mode):
        return
    elif status.st_size > file.size:
        changes.grown.add(file.path)
    elif was_written:
        changes.rewritten.add(file.path)
    else:
        changes.touched.add(file.path)


def _appeared_at(path: str) -> int:
    """Return when an added file got its name or its last content, in nanoseconds; 0 if it is gone again."""
    status = status_of(path)
    return status.st_ctime_ns if status else 0


def _is_created_after(path: str, earlier: FileState) -> bool:
    """Return whether an entry is known to be younger than a listed one. ext4 gives a free inode to the next file."""
    try:
        statx = ctypes.CDLL(None).statx
    except AttributeError:  # it needs glibc 2.28
        return False

    result = ctypes.create_string_buffer(_STATX.size)
    if statx(_AT_FDCWD, os.fsencode(path), _AT_SYMLINK_NOFOLLOW, _STATX_BTIME, result) != 0:
        return False

    filled, seconds, nanoseconds = _STATX.unpack(result.raw)
    return bool(filled & _STATX_BTIME and seconds * 10**9 + nanoseconds > earlier.ctime)
