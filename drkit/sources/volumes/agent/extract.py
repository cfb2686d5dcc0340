"""Extracting an archive into the working directory, and reading each file back. An interrupted extraction continues."""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from pathlib import Path, PurePosixPath

from borg.archive import BackupOSError

from drkit.sources.volumes.agent import compare
from drkit.sources.volumes.agent.protocol import Message, TaskFailed, format_names
from drkit.sources.volumes.agent.repository import (
    Chunks,
    Item,
    VolumeArchive,
    VolumeRepository,
    is_hard_link,
    may_have_links,
    missing_file,
)
from drkit.sources.volumes.agent.scan import NEVER_BACKED_UP, Walk, find

_AFFECTS_ALL_FILES = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS, errno.ESTALE, errno.ENOMEM})
_CONTINUED_BYTES = 8 * 1024**2
"""A smaller file that is incomplete is downloaded again."""


class VolumeExtraction:
    """Makes the working directory equal to the selected items of an archive.

    Args:
        select: chooses an item, and may change it. The directories above a chosen item must be chosen too.

    Attributes:
        files: the number of entries other than directories that were restored.
        refused: why the file system did not create an entry, by name.
        inexact: the entries whose owner, mode, time or attributes it did not keep.
    """

    def __init__(self, archive: VolumeArchive, select: Callable[[Item], bool] = lambda _: True) -> None:
        self.files = 0
        self.refused: dict[str, str] = {}
        self.inexact: list[str] = []
        self._archive = archive
        self._repository = archive.repository
        self._is_wanted = select
        self._differing: dict[str, Chunks] = {}
        self._link_sources: dict[str, str] = {}
        """For each item that has hard links, the first of its names that was selected."""
        self._unread: list[bytes] = []
        self._done = 0
        self._is_continued = has_files()

    def run(self) -> None:
        """Extract, verify and flush the files.

        Raises:
            TaskFailed: the file system is full or broken, or returns other data than it was given.
        """
        borg = self._archive.borg
        borg.cwd = "."
        self._repository.controller.done = lambda: self._done
        if self._is_continued:
            self._remove_others()
        with suppress(OSError):
            os.removexattr(".", "system.posix_acl_default")  # new files would inherit it
        fetch_many = borg.pipeline.fetch_many
        borg.pipeline.fetch_many = lambda ids, is_preloaded=False: (self._download if is_preloaded else fetch_many)(ids)
        directories = []
        for item in self._archive.download(self._select):
            if stat.S_ISDIR(item.mode):
                directories.append(item)
                self._create(item, restore_attrs=False)
            elif self._create(item, sparse=True):
                self._read_back(item)
        for item in reversed(directories):
            if item.path not in self.refused and self._create(item):
                self._read_back(item)
        self._require_equal_content()
        flush()

    def _remove_others(self) -> None:
        """Remove what an extraction of another archive has left."""
        types = {item.path: stat.S_IFMT(item.mode) for item, _ in self._archive.items() if self._is_wanted(item)}
        for path, status in Walk(self._repository.controller).below():
            if types.get(path) != stat.S_IFMT(status.st_mode):
                remove(path)

    def _select(self, item: Item, chunks: Chunks) -> bool:
        if not self._is_wanted(item):
            return False
        if "xattrs" in item:
            item.xattrs.pop(compare.HOST_LABEL, None)
        if is_hard_link(item):
            item.source = self._link_sources.setdefault(item.source, item.path)
            if item.source != item.path:
                return True
            del item.source
            item.chunks = chunks
        elif may_have_links(item):
            self._link_sources[item.path] = item.path
        return not (self._is_continued and stat.S_ISREG(item.mode) and self._continue_file(item))

    def _continue_file(self, item: Item) -> bool:
        """Complete a file that an earlier attempt has begun, and return whether that was worthwhile."""
        status = find(item.path)
        if status is None:
            return False
        intact = sum(takewhile(bool, compare.compare_chunks(self._repository, item.path, item.chunks)))
        size = sum(chunk.size for chunk in item.chunks[:intact])
        is_complete = intact == len(item.chunks) and status.st_size == size and compare.has_metadata(item, status)
        if not is_complete and size < _CONTINUED_BYTES:
            return False
        self._done += size
        if is_complete:
            self.files += 1
            return True
        with os.fdopen(os.open(item.path, os.O_WRONLY | os.O_NOFOLLOW), "wb") as file:
            file.truncate(file.seek(size))
            for data in self._repository.read_chunks([chunk.id for chunk in item.chunks[intact:]]):
                self._done += len(data)
                _ = file.write(data) if data.strip(b"\0") else file.seek(len(data), os.SEEK_CUR)
            file.truncate()
            self._archive.borg.restore_attrs(item.path, item, fd=file.fileno())
        self._read_back(item)
        return True

    def _download(self, ids: list[bytes]) -> Iterator[bytes]:
        """Yield the chunks of a file. They are hashed only once, when the file is read back."""
        last_id = b""
        data = b""
        for count, encrypted in enumerate(self._repository.objects.get_many(ids, is_preloaded=True)):
            if ids[count] != last_id:
                last_id = ids[count]
                data = self._repository.key.decrypt(None, encrypted)
            self._done += len(data)
            self._unread.clear()
            yield data

    def _create(self, item: Item, **options: bool) -> bool:
        self._unread = [chunk.id for chunk in item.get("chunks", ())]
        try:
            self._archive.borg.extract_item(item, **options)
        except (BackupOSError, OSError) as error:
            if missing_file(error):
                raise
            if error.errno in _AFFECTS_ALL_FILES:
                raise TaskFailed("SourceFailed", f"{error.strerror}: cannot write {item.path[:200]}") from error
            self.refused[item.path] = str(error.strerror)
            for _ in self._download(list(self._unread)):  # Borg would keep the requested chunks in memory
                pass
            return False
        return True

    def _read_back(self, item: Item) -> None:
        status = find(item.path)
        chunks = item.get("chunks", [])
        self.files += not stat.S_ISDIR(item.mode)
        if is_hard_link(item):
            source = find(item.source)
            has_content = status is not None and source is not None and os.path.samestat(status, source)
        else:
            has_content = status is not None and compare.has_content(self._repository, item, chunks, status)
        if status is None or not has_content:
            self._differing[item.path] = chunks
        elif not is_hard_link(item) and not compare.has_metadata(item, status):
            self.inexact.append(item.path)

    def _require_equal_content(self) -> None:
        if not self._differing:
            return
        for _ in self._repository.read_chunks([chunk.id for chunk in next(iter(self._differing.values()))]):
            pass  # raises an error if the archive is at fault
        names = format_names(list(self._differing))
        raise TaskFailed("SourceFailed", f"restored files differ from the backup: {names}", "check what writes to them")

    def describe_problems(self) -> list[str]:
        """Return a line for each reason why entries are not as in the backup."""
        by_reason: dict[str, list[str]] = {}
        for name, reason in self.refused.items():
            by_reason.setdefault(f"not restored ({reason})", []).append(name[:200])
        by_reason["restored without some of their owners, times or attributes"] = self.inexact
        return [f"{reason}: {format_names(names)}" for reason, names in by_reason.items() if names]


def load(repository: VolumeRepository, *, archive: str, archive_id: str) -> Message:
    """Fill a volume that is empty, or that an interrupted attempt has begun to fill."""
    with repository.open() as opened:
        extraction = VolumeExtraction(opened.archive(archive, archive_id))
        extraction.run()
    return {"files": extraction.files, "problems": extraction.describe_problems()}


def is_loaded(repository: VolumeRepository, *, archive: str, archive_id: str) -> Message:
    """Compare a volume with an archive, without changing it."""
    with repository.open() as opened:
        others = {path for path, _ in Walk(repository.controller).below()}
        is_equal = True
        for item, chunks in opened.archive(archive, archive_id).items():
            others.discard(item.path)
            is_equal = is_equal and compare.is_equal(opened, item, chunks)
    return {"is_equal": is_equal and not others}


def unpack(repository: VolumeRepository, *, archive: str, archive_id: str, paths: Sequence[str]) -> Message:
    """Extract only files, directories and symlinks, for this user alone: a pod's files are untrusted."""
    is_requested = selection(paths)
    missing = set(paths)

    def select(item: Item) -> bool:
        missing.discard(item.path)
        if stat.S_ISDIR(item.mode) or stat.S_ISREG(item.mode):
            item.mode = stat.S_IFMT(item.mode) | (0o700 if stat.S_ISDIR(item.mode) or item.mode & 0o100 else 0o600)
        elif not stat.S_ISLNK(item.mode):
            return False
        item.uid = os.geteuid()
        item.gid = os.getegid()
        for name in ("xattrs", "acl_access", "acl_default", "bsdflags"):
            if name in item:
                delattr(item, name)
        return is_requested(item.path)

    with repository.open() as opened:
        extraction = VolumeExtraction(opened.archive(archive, archive_id), select)
        extraction.run()
    return {"files": extraction.files, "problems": extraction.describe_problems(), "found": [*set(paths) - missing]}


def selection(paths: Sequence[str]) -> Callable[[str], bool]:
    """Return a test for the names at or below the paths, and for the directories above them."""
    names = {*paths, *(parent for path in paths for parent in parents(path))}
    prefixes = tuple("" if path == "." else f"{path}/" for path in paths)
    return lambda name: name in names or name.startswith(prefixes)


def parents(name: str) -> list[str]:
    """Return the directories above an entry, from the nearest to ``.``."""
    return [str(parent) for parent in PurePosixPath(name).parents]


def has_files() -> bool:
    """Return whether the working directory has anything that a backup would store."""
    return any(entry.name not in NEVER_BACKED_UP for entry in Path().iterdir())


def remove(path: str) -> None:
    """Remove a file or a tree, if it exists."""
    if status := find(path):
        (shutil.rmtree if stat.S_ISDIR(status.st_mode) else os.unlink)(path)


def flush() -> None:
    """Write the changes in the working directory's file system to its disk. Python has no ``syncfs``."""
    handle = os.open(".", os.O_RDONLY)
    try:
        if ctypes.CDLL(None, use_errno=True).syncfs(handle):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    finally:
        os.close(handle)
