"""Storing a file that is replaced during a backup as it was before Borg began.

A store such as Git writes its data first, and then replaces a small file that refers to it. Borg reads in no useful
order, so it could miss the data and get the newer reference. The earlier reference finds its data, because that was
there before Borg read anything. An open file outlasts its replacement, so nothing is copied for this.

A log of such a store, like Git's reflog, refers to the data too. So once a file has been replaced, the others are
stored without what has been appended to them.
"""

from __future__ import annotations

import hashlib
import heapq
import os
import tempfile
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from operator import attrgetter
from pathlib import Path
from posixpath import basename, dirname
from typing import NamedTuple

from drkit.sources.volumes.agent.scan import IN_USE_NANOSECONDS, Listing, open_regular
from drkit.vault.borg_internals.creating import FoundFile

_MAX_FILES = 500
"""A process may usually have 1,024 open files."""
_MAX_BYTES = 1024**2
"""A replaced file keeps its room on the disk while it is open."""
_NETWORK_FILE_SYSTEMS = ("nfs", "cifs", "smb", "fuse")
"""These keep a removed file under a hidden name while it is open, so the application could not remove its directory."""


class _OpenFile(NamedTuple):
    """An open file, and the status of the directory that had it."""

    handle: int
    directory: os.stat_result

    def is_removed(self) -> bool:
        return os.fstat(self.handle).st_nlink == 0


class _Fingerprint(NamedTuple):
    size: int
    digest: bytes

    @classmethod
    def of(cls, content: bytes) -> _Fingerprint:
        return cls(len(content), hashlib.sha256(content).digest())


class EarlierFiles:
    """Some files as they were before Borg began. ``scratch`` is a directory for temporary copies."""

    def __init__(self, files: Mapping[str, _OpenFile], scratch: Path) -> None:
        self.paths = files.keys()
        self._files = files
        self._scratch = scratch

        # All files are open by now, so a growing file has whatever their references point to.
        self._fingerprints: dict[str, _Fingerprint] = {}
        for path, file in files.items():
            with suppress(OSError):  # Borg reports it
                self._fingerprints[path] = _Fingerprint.of(os.pread(file.handle, _MAX_BYTES, 0))

    def store(self, file: FoundFile) -> str | None:
        """Store one of the files, in its earlier state if that is needed. Return Borg's status letter."""
        earlier = self._files[file.path]

        # It was opened by its path, in which the application could have put a symlink.
        is_same_directory = os.path.samestat(earlier.directory, os.fstat(file.directory))
        if is_same_directory and earlier.is_removed():
            return file.store_instead(earlier.handle)

        if self._has_grown(file.path) and any(other.is_removed() for other in self._files.values()):
            return self._store_without_new_end(file)

        return file.store_unchanged()

    def _has_grown(self, path: str) -> bool:
        earlier = self._fingerprints.get(path)
        return earlier is not None and earlier.size < os.fstat(self._files[path].handle).st_size < _MAX_BYTES

    def _store_without_new_end(self, file: FoundFile) -> str | None:
        """Leave out what was appended to a file. If it has changed in another way, store all of it."""
        earlier = self._fingerprints[file.path]

        def open_content(handle: int) -> int:
            start = os.pread(handle, earlier.size, 0)
            if _Fingerprint.of(start) != earlier:
                return handle

            copy.write(start)
            copy.flush()
            os.lseek(copy.fileno(), 0, os.SEEK_SET)
            return copy.fileno()

        with tempfile.TemporaryFile(dir=self._scratch) as copy:
            return file.store(open_content, use_cache=False)


@contextmanager
def open_recent_files(listing: Listing, scratch: Path, *, except_for: Collection[str]) -> Iterator[EarlierFiles]:
    """Keep the small files that were written last open during the block."""
    with ExitStack() as stack:
        files = {}
        for path in _find_recent(listing):
            if path not in except_for:
                with suppress(OSError):  # it is gone, or no regular file
                    files[path] = _open(path, stack)

        yield EarlierFiles(files, scratch)


def _find_recent(listing: Listing) -> list[str]:
    since = listing.started - IN_USE_NANOSECONDS
    if listing.changed_at < since or _is_on_network():
        return []

    directories = set(listing.directories.values())
    recent = (file for file in listing.states() if file.ctime >= since and file.size <= _MAX_BYTES)
    files = (file for file in recent if file.path not in directories)

    return [file.path for file in heapq.nlargest(_MAX_FILES, files, key=attrgetter("ctime"))]


def _is_on_network() -> bool:
    """Look up the type of the volume's file system; see proc_pid_mountinfo(5)."""
    device = os.lstat(".").st_dev

    for line in Path("/proc/self/mountinfo").read_text(errors="replace").splitlines():
        mount, _, file_system = line.partition(" - ")
        _id, _parent, numbers, *_ = mount.split()
        if numbers == f"{os.major(device)}:{os.minor(device)}":
            return file_system.startswith(_NETWORK_FILE_SYSTEMS)

    return False


def _open(path: str, stack: ExitStack) -> _OpenFile:
    directory = os.open(dirname(path) or ".", os.O_RDONLY | os.O_DIRECTORY)
    try:
        return _OpenFile(stack.enter_context(open_regular(basename(path), directory)), os.fstat(directory))
    finally:
        os.close(directory)
