"""Storing a file that is replaced during a backup as it was before Borg began.

A store such as Git writes its data first, and then replaces a small file that refers to it. Borg reads in no useful
order, so it could miss the data and get the newer reference. The earlier reference finds its data, because that was
there before Borg read anything. An open file outlasts its replacement, so nothing is copied for this.
"""

from __future__ import annotations

import heapq
import os
from collections.abc import Collection, Iterator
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


class EarlierFile(NamedTuple):
    """An open file, and the status of the directory that had it."""

    handle: int
    directory: os.stat_result

    def store(self, file: FoundFile) -> str | None:
        """Store this file if ``file`` has replaced it, and otherwise ``file``. Return Borg's status letter."""
        # It was opened by its path, in which the application could have put a symlink.
        is_same_directory = os.path.samestat(self.directory, os.fstat(file.directory))
        was_replaced = is_same_directory and os.fstat(self.handle).st_nlink == 0

        return file.store_instead(self.handle) if was_replaced else file.store_unchanged()


@contextmanager
def open_recent_files(listing: Listing, *, except_for: Collection[str]) -> Iterator[dict[str, EarlierFile]]:
    """Keep the small files that were written last open during the block, and yield them by their paths."""
    with ExitStack() as stack:
        files = {}
        for path in _find_recent(listing):
            if path not in except_for:
                with suppress(OSError):  # it is gone, or no regular file
                    files[path] = _open(path, stack)

        yield files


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


def _open(path: str, stack: ExitStack) -> EarlierFile:
    directory = os.open(dirname(path) or ".", os.O_RDONLY | os.O_DIRECTORY)
    try:
        return EarlierFile(stack.enter_context(open_regular(basename(path), directory)), os.fstat(directory))
    finally:
        os.close(directory)
