"""Extracting an archive into the working directory, and reading each file back.

Each entry is compared with its item right after it is written, so a file counts as restored only if the file system
returns it. An entry that the file system refuses costs only itself, unless the error would affect all files.
So does a file with a damaged chunk.

An interrupted extraction keeps no state. The next one removes what does not belong to its archive, skips the files that
are complete, and continues a large file after its last intact chunk.
"""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path, PurePosixPath

from drkit.sources.volumes.agent import compare
from drkit.sources.volumes.agent.protocol import Fields, TaskFailed, format_names
from drkit.sources.volumes.agent.repository import VolumeArchive, VolumeRepository
from drkit.sources.volumes.agent.scan import NEVER_BACKED_UP, Walk, is_below, status_of
from drkit.vault.borg_internals.errors import is_damage, missing_file
from drkit.vault.borg_internals.items import (
    Chunks,
    Item,
    chunks_of,
    drop_extended_metadata,
    is_hard_link,
    may_have_links,
)

_AFFECTS_ALL_FILES = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS, errno.ESTALE, errno.ENOMEM})
_CONTINUED_BYTES = 8 * 1024**2
"""A smaller file that is incomplete is downloaded again."""
_MAX_NAME_CHARACTERS = 200


def load(repository: VolumeRepository, *, archive: str, archive_id: str, leave_out: Sequence[str]) -> Fields:
    """Fill a volume that is empty, or that an interrupted attempt has begun to fill.

    The caller must make sure of that, because this task deletes the entries that the archive does not have.

    Args:
        leave_out: the files and directories that are not restored.
    """
    with repository.open() as opened:
        extraction = VolumeExtraction(
            opened.archive(archive, archive_id), lambda item: not is_below(item.path, leave_out)
        )
        extraction.run()

    return extraction.summarize()


def is_loaded(repository: VolumeRepository, *, archive: str, archive_id: str, leave_out: Sequence[str]) -> Fields:
    """Compare a volume with an archive, without changing it."""
    with repository.open() as opened:
        only_in_volume = {path for path, _ in Walk(repository.controller).below()}

        all_match = True
        for item, chunks in opened.archive(archive, archive_id).contents():
            if not is_below(item.path, leave_out):
                only_in_volume.discard(item.path)
                all_match = all_match and compare.is_equal(opened, item, chunks)

    return {"is_equal": all_match and not only_in_volume}


def unpack(repository: VolumeRepository, *, archive: str, archive_id: str, paths: Sequence[str]) -> Fields:
    """Extract only files, directories and symlinks, for this user alone: a pod's files are untrusted."""
    is_requested = selection(paths)
    missing_paths = set(paths)

    def select(item: Item) -> bool:
        missing_paths.discard(item.path)
        if stat.S_IFMT(item.mode) not in {stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK}:
            return False

        _make_private(item)
        return is_requested(item.path)

    with repository.open() as opened:
        extraction = VolumeExtraction(opened.archive(archive, archive_id), select)
        extraction.run()

    found_paths = list(set(paths) - missing_paths)
    return {**extraction.summarize(), "found": found_paths}


def _make_private(item: Item) -> None:
    item.uid = os.geteuid()
    item.gid = os.getegid()
    drop_extended_metadata(item)

    if not stat.S_ISLNK(item.mode):
        is_executable = stat.S_ISDIR(item.mode) or item.mode & stat.S_IXUSR
        permissions = 0o700 if is_executable else 0o600
        item.mode = stat.S_IFMT(item.mode) | permissions


class _DamagedFile(Exception):
    """A chunk of the file that is being extracted is damaged or missing."""


class VolumeExtraction:
    """Makes the working directory equal to the selected items of an archive.

    Args:
        select: chooses an item, and may change it. The directories above a chosen item must be chosen too.

    Attributes:
        files: the number of entries other than directories that were restored.
        refused: why the file system did not create an entry, by name.
        damaged: those of them that have a damaged or missing chunk.
        inexact: the entries whose owner, mode, time or attributes it did not keep.
    """

    def __init__(self, archive: VolumeArchive, select: Callable[[Item], bool] = lambda _: True) -> None:
        self.files = 0
        self.refused: dict[str, str] = {}
        self.damaged: list[str] = []
        self.inexact: list[str] = []

        self._archive = archive
        self._repository = archive.repository
        self._is_wanted = select
        self._is_continued = has_files()

        self._done_bytes = 0
        self._differing: dict[str, Chunks] = {}
        """The expected content of each entry that was read back with another one."""
        self._link_sources: dict[str, str] = {}
        """For each item that has hard links, the first of its names that was selected."""
        self._unread_ids: list[bytes] = []
        """The chunks of the current file, until Borg starts to read them."""

    def run(self) -> None:
        """Extract, verify and flush the files.

        Raises:
            TaskFailed: the file system is full or broken, or returns other data than it was given.
        """
        self._repository.controller.done_bytes = lambda: self._done_bytes
        if self._is_continued:
            self._remove_others()
        with suppress(OSError):
            os.removexattr(".", "system.posix_acl_default")  # new files would inherit it

        self._archive.borg.prepare_extraction(self._download)
        directories = []
        for item in self._archive.download(self._needs_extraction):
            if stat.S_ISDIR(item.mode):
                directories.append(item)
                self._create(item, with_metadata=False)
            elif self._create(item, with_metadata=True):
                self._read_back(item)

        # Directories get their metadata last, because each new entry changes their time.
        for item in reversed(directories):
            if item.path not in self.refused and self._create(item, with_metadata=True):
                self._read_back(item)

        self._require_equal_content()
        flush()

    def _remove_others(self) -> None:
        """Remove what an extraction of another archive has left."""
        types = {item.path: stat.S_IFMT(item.mode) for item, _ in self._archive.contents() if self._is_wanted(item)}
        for path, status in Walk(self._repository.controller).below():
            if types.get(path) != stat.S_IFMT(status.st_mode):
                remove(path)

    def _needs_extraction(self, item: Item, chunks: Chunks) -> bool:
        """Prepare an item, and return whether Borg has to extract it."""
        if not self._is_wanted(item):
            return False
        if "xattrs" in item:
            item.xattrs.pop(compare.SELINUX_LABEL, None)

        if is_hard_link(item):
            item.source = self._link_sources.setdefault(item.source, item.path)
            if item.source != item.path:
                return True

            # No earlier name of this file was selected, so this name gets the content.
            del item.source
            item.chunks = chunks
        elif may_have_links(item):
            self._link_sources[item.path] = item.path

        if self._is_continued and stat.S_ISREG(item.mode):
            return not self._continue_file(item)
        return True

    def _continue_file(self, item: Item) -> bool:
        """Complete a file that an earlier attempt has begun. Return False if it must be extracted from its start."""
        status = status_of(item.path)
        if status is None:
            return False

        intact_chunks = 0
        for is_intact in compare.compare_chunks(self._repository, item.path, item.chunks):
            if not is_intact:
                break
            intact_chunks += 1
        intact_bytes = sum(chunk.size for chunk in item.chunks[:intact_chunks])
        remaining = item.chunks[intact_chunks:]

        is_complete = not remaining and status.st_size == intact_bytes and compare.has_metadata(item, status)
        if not is_complete and intact_bytes < _CONTINUED_BYTES:
            return False

        self._done_bytes += intact_bytes
        if is_complete:
            self.files += 1
        else:
            self._write_rest(item, remaining, offset=intact_bytes)
            self._read_back(item)
        return True

    def _write_rest(self, item: Item, chunks: Chunks, *, offset: int) -> None:
        with os.fdopen(os.open(item.path, os.O_WRONLY | os.O_NOFOLLOW), "wb") as file:
            file.seek(offset)
            file.truncate()

            for data in self._repository.read_chunks([chunk.id for chunk in chunks]):
                self._done_bytes += len(data)
                is_hole = not data.strip(b"\0")
                if is_hole:
                    file.seek(len(data), os.SEEK_CUR)
                else:
                    file.write(data)

            file.truncate()  # sets the size of a file that ends with a hole
            self._archive.borg.restore_metadata(item, file.fileno())

    def _download(self, ids: list[bytes]) -> Iterator[bytes]:
        """Yield the chunks of a file. Their ids are not checked here, because reading the file back does that.

        Raises:
            _DamagedFile: only after the last chunk, because Borg keeps a requested chunk in memory until it is read.
        """
        borg = self._repository.borg
        decrypted_id = b""
        data = b""
        is_damaged = False

        for chunk_id in ids:
            self._unread_ids.clear()
            try:
                (encrypted,) = borg.read_encrypted([chunk_id], is_preloaded=True)
                if chunk_id != decrypted_id:  # a hole consists of equal chunks, and is decrypted only once
                    data = borg.decrypt(encrypted, expected_id=None)
                    decrypted_id = chunk_id
            except Exception as error:
                if not is_damage(error):
                    raise
                is_damaged = True

            self._done_bytes += len(data)
            if not is_damaged:
                yield data

        if is_damaged:
            raise _DamagedFile

    def _create(self, item: Item, *, with_metadata: bool) -> bool:
        """Extract an item, and return whether the file system has accepted it."""
        self._unread_ids = [chunk.id for chunk in chunks_of(item)]
        try:
            self._archive.borg.extract(item, with_metadata=with_metadata)
        except _DamagedFile:
            remove(item.path)
            self.damaged.append(item.path)
            self.refused[item.path] = "damaged in the vault"
            return False
        except OSError as error:
            if missing_file(error):
                raise
            if error.errno in _AFFECTS_ALL_FILES:
                message = f"{error.strerror}: cannot write {item.path[:_MAX_NAME_CHARACTERS]}"
                raise TaskFailed("SourceFailed", message) from error

            self.refused[item.path] = str(error.strerror)
            with suppress(_DamagedFile):
                for _ in self._download(list(self._unread_ids)):
                    pass  # Borg would keep the requested chunks in memory
            return False

        return True

    def _read_back(self, item: Item) -> None:
        if not stat.S_ISDIR(item.mode):
            self.files += 1

        status = status_of(item.path)
        chunks = chunks_of(item)
        if is_hard_link(item):
            # The content and the metadata were compared under the file's first name.
            source = status_of(item.source)
            if status is None or source is None or not os.path.samestat(status, source):
                self._differing[item.path] = chunks
        elif status is None or not compare.has_content(self._repository, item, chunks, status):
            self._differing[item.path] = chunks
        elif not compare.has_metadata(item, status):
            self.inexact.append(item.path)

    def _require_equal_content(self) -> None:
        if not self._differing:
            return

        # Either the archive or the file system is at fault. Reading with all checks raises an error for the former.
        first_file = next(iter(self._differing.values()))
        for _ in self._repository.read_chunks([chunk.id for chunk in first_file]):
            pass

        names = format_names(list(self._differing))
        raise TaskFailed("SourceFailed", f"restored files differ from the backup: {names}", "check what writes to them")

    def summarize(self) -> Fields:
        """Return the fields of ``RestoredFiles``."""
        return {"files": self.files, "problems": self.describe_problems(), "damaged": format_names(self.damaged)}

    def describe_problems(self) -> list[str]:
        """Return a line for each reason why entries are not as in the backup."""
        by_reason: dict[str, list[str]] = {}
        for name, reason in self.refused.items():
            by_reason.setdefault(f"not restored ({reason})", []).append(name[:_MAX_NAME_CHARACTERS])
        by_reason["restored without some of their owners, times or attributes"] = self.inexact

        return [f"{reason}: {format_names(names)}" for reason, names in by_reason.items() if names]


def selection(paths: Sequence[str]) -> Callable[[str], bool]:
    """Return a test for the names at or below the paths, and for the directories above them."""
    names = set(paths)
    for path in paths:
        names.update(parents(path))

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
    status = status_of(path)
    if status is None:
        return

    if stat.S_ISDIR(status.st_mode):
        shutil.rmtree(path)
    else:
        Path(path).unlink()


def flush() -> None:
    """Write the changes in the working directory's file system to its disk. Python has no ``syncfs``."""
    handle = os.open(".", os.O_RDONLY)
    try:
        if ctypes.CDLL(None, use_errno=True).syncfs(handle):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    finally:
        os.close(handle)
