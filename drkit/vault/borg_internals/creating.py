"""``borg create`` inside this process, patched for the backup of a volume."""

from __future__ import annotations

import os
import signal
import stat
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from borg import archiver
from borg.archive import FilesystemObjectProcessors
from borg.chunker import get_chunker
from borg.helpers import Error, sig_int

from drkit.vault.borg_internals import guard

_SPARSE_BLOCK_BYTES = 2 * 1024**2
_FILES_CACHE_DISABLED = "d"
_STAT_BLOCK_BYTES = 512
"""The unit of ``st_blocks`` (inode(7))."""


class FoundFile:
    """A regular file that Borg is about to store.

    Attributes:
        directory: the open directory that has the file under ``name``.
    """

    def __init__(
        self, process_file: Callable[..., Any], chunker: _SparseAwareChunker, arguments: dict[str, Any]
    ) -> None:
        self.path: str = arguments["path"]
        self.name: str = arguments["name"]
        self.directory: int = arguments["parent_fd"]
        status: os.stat_result = arguments["st"]
        self.has_other_names = status.st_nlink > 1

        self._process_file = process_file
        self._chunker = chunker
        self._arguments = arguments

    def store(self, open_content: Callable[[int], int], *, use_cache: bool) -> str | None:
        """Store the file's metadata with the content of another file, and return Borg's status letter.

        Args:
            open_content: gets the open file, and returns the one to read. It is not called for an unchanged file.
            use_cache: whether Borg's files cache may decide that the file is unchanged, and may record it.
        """
        cache = self._arguments["cache"]
        cache_mode = cache.cache_mode
        if not use_cache:
            cache.cache_mode = _FILES_CACHE_DISABLED
        self._chunker.open_content = open_content

        try:
            status: str | None = self._process_file(**self._arguments)
        finally:
            cache.cache_mode = cache_mode
            self._chunker.open_content = None
        return status

    def store_unchanged(self) -> str | None:
        """Store the file as Borg would, and return its status letter."""
        status: str | None = self._process_file(**self._arguments)
        return status

    def store_instead(self, handle: int) -> str | None:
        """Store another open file under this path, with its own metadata, and return Borg's status letter."""
        other = {"name": f"/proc/self/fd/{handle}", "flags": os.O_RDONLY, "st": os.fstat(handle)}
        status: str | None = self._process_file(**{**self._arguments, **other})
        return status

    def store_neighbor(self, suffix: str) -> bool:
        """Store the regular file whose name has this suffix in addition, and return whether it exists."""
        try:
            status = os.lstat(self.name + suffix, dir_fd=self.directory)
        except OSError:
            return False
        if not stat.S_ISREG(status.st_mode):
            return False

        self._process_file(**{**self._arguments, "path": self.path + suffix, "name": self.name + suffix, "st": status})
        return True


class BorgCreate:
    """One run of ``borg create``.

    Args:
        on_file: is called after each entry with its status letter and its path (``borg help create``, "Item flags").
        on_stop: is called on SIGTERM, before Borg writes a checkpoint and ends.
        store_special: is called instead of storing a regular file in ``special_paths``. It returns the status letter.
    """

    def __init__(
        self,
        *,
        on_file: Callable[[str | None, str], None],
        on_stop: Callable[[], None],
        special_paths: Collection[str],
        store_special: Callable[[FoundFile], str | None],
    ) -> None:
        self._on_file = on_file
        self._on_stop = on_stop
        self._special_paths = special_paths
        self._store_special = store_special

        # Borg creates these during the run.
        self._archive: Any = None
        self._processors: Any = None

    def run(self, arguments: Sequence[str]) -> None:
        """Run the command with the guard's checks. ``arguments`` are those after ``borg create``."""
        guard.install_checks("create")
        archiver.FilesystemObjectProcessors = self._new_processors
        borg = archiver.Archiver(prog="borg")
        borg.print_file_status = self._on_file

        with sig_int, self._checkpoint_on_sigterm():
            try:
                borg.run(borg.parse_args(["create", *arguments]))
            except Error as error:
                # Borg 1.4 ends an interrupted run with its base error, after it has written the checkpoint.
                is_interruption = self.was_interrupted and type(error) is Error
                if not is_interruption:
                    raise

    @property
    def was_interrupted(self) -> bool:
        return bool(sig_int)

    @property
    def archive_id(self) -> str | None:
        """The id of the new archive in hex, or None if Borg has stored none."""
        archive_id: bytes | None = getattr(self._archive, "id", None)
        return None if archive_id is None else archive_id.hex()

    def processed_bytes(self) -> int:
        """Return the size of the files that Borg has processed so far. Any thread may call this during the run."""
        return 0 if self._processors is None else int(self._processors.stats.osize)

    def added_bytes(self) -> int:
        """Return how much of the stored archive was new to the repository."""
        added = int(self._archive.stats.usize)
        if hasattr(self._archive, "meta_stats"):  # later versions than 1.4.0 count metadata separately
            added += self._archive.meta_stats.usize
        return added

    def _new_processors(self, **arguments: Any) -> Any:
        """Create the object with which Borg reads files, and adapt it."""
        processors = FilesystemObjectProcessors(**arguments)
        processors.chunker = _SparseAwareChunker(processors.chunker)
        # The files cache has absolute paths, and the path of a mounted volume changes with each pod.
        processors.cwd = "/"

        # Borg keeps the new archive in a local variable, but passes one of its bound methods to the processors.
        self._archive = processors.add_item.__self__
        process_file = processors.process_file

        def process_any_file(**file: Any) -> Any:
            if file["path"] in self._special_paths:
                return self._store_special(FoundFile(process_file, processors.chunker, file))
            return process_file(**file)

        processors.process_file = process_any_file
        self._processors = processors
        return processors

    @contextmanager
    def _checkpoint_on_sigterm(self) -> Iterator[None]:
        """Turn SIGTERM into SIGINT, on which Borg writes a checkpoint before it ends."""

        def interrupt(*_: object) -> None:
            self._on_stop()

            # A lost connection sends SIGTERM twice, and the second can arrive while this handler is starting.
            # On a second SIGINT, Borg may end without its checkpoint.
            if not self.was_interrupted:
                signal.raise_signal(signal.SIGINT)

        earlier_handler = signal.signal(signal.SIGTERM, interrupt)
        try:
            yield
        finally:
            if not self.was_interrupted:
                signal.signal(signal.SIGTERM, earlier_handler)


class _SparseAwareChunker:
    """Gives a file with large holes to Borg's fixed chunker, the only one that does not read them."""

    def __init__(self, default: Any) -> None:
        self.open_content: Callable[[int], int] | None = None
        """If set, it returns the file to read in the place of the one that Borg has opened."""

        self._default = default
        self._sparse = get_chunker("fixed", _SPARSE_BLOCK_BYTES, 0, sparse=True)

    def chunkify(self, file: None, handle: int) -> Any:
        if self.open_content:
            handle = self.open_content(handle)

        chunker = self._sparse if _has_large_holes(handle) else self._default
        return chunker.chunkify(file, handle)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._default, name)


def _has_large_holes(handle: int) -> bool:
    status = os.fstat(handle)
    unallocated_bytes = status.st_size - _STAT_BLOCK_BYTES * status.st_blocks
    if unallocated_bytes <= _SPARSE_BLOCK_BYTES:
        return False

    # A file system that compresses also allocates less, so look for an actual hole.
    first_hole = os.lseek(handle, 0, os.SEEK_HOLE)
    os.lseek(handle, 0, os.SEEK_SET)
    return first_hole < status.st_size
