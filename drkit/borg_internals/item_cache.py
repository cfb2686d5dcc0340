"""The items of a volume's small files, kept on its node from one backup to the next.

Borg opens each unchanged file, reads its attributes and encodes its item again. With many small files, that is most of
a backup. This cache has the encoded item, so that an unchanged file costs one ``lstat``. The archive gets the very
bytes that Borg would have written, and depends on no other archive.

An item is used only if both hold, as for Borg's own files cache:

- The file has the same path, inode, size, owner, mode and times. A change of content or attributes moves its ctime.
- The repository still has its chunk.

Large files, hard links and files that have just changed are left to Borg and its cache.
"""

from __future__ import annotations

import gzip
import hashlib
import marshal
import os
import stat
import time
import zlib
from collections.abc import Callable
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from typing import Any

from borg.helpers import msgpack

FILES_CACHE_DISABLED = "d"

_FILE = "drkit-items-1"
"""Raise the number when drkit stores other metadata for the same file."""
_MAX_FILE_BYTES = 2**19
"""Borg's smallest chunk, so a file up to this size has at most one."""
_ID_BYTES = 32
_NO_CHUNK = bytes(_ID_BYTES)
_SAVE_SECONDS = 600
"""A backup that is killed loses at most this much work, as with the longest interval between checkpoints."""
_BATCH_ENTRIES = 1000
_MARSHAL_VERSION = 2
"""Later versions encode equal values differently, depending on their references."""


class ItemCache:
    """The cache during one ``borg create``. An entry is the id of a file's chunk, followed by its encoded item.

    Args:
        processors: Borg's object that reads files.
        archive: the new archive.
        settled_before: a ctime in nanoseconds. A later one might stay the same although the file changes again.
    """

    def __init__(self, processors: Any, archive: Any, settled_before: int) -> None:
        self._processors = processors
        self._archive = archive
        self._borg_cache = processors.cache
        self._settled_before = settled_before

        self._file = Path(self._borg_cache.path, _FILE)
        self._unused = _read_entries(self._file)
        self._used: dict[bytes, bytes] = {}
        self._saved_at = time.monotonic()

    def covers(self, status: os.stat_result) -> bool:
        """Return whether a file is one for this cache."""
        is_small_file = stat.S_ISREG(status.st_mode) and status.st_size <= _MAX_FILE_BYTES
        return is_small_file and status.st_nlink == 1 and status.st_ctime_ns < self._settled_before

    def reuse(self, path: str, status: os.stat_result) -> bool:
        """Add the cached item of an unchanged file to the archive, and return whether there is one."""
        key = _key_of(path, status)
        entry = self._unused.pop(key, None)
        if entry is None:
            return False

        chunk_id = entry[:_ID_BYTES]
        statistics = self._processors.stats
        if chunk_id != _NO_CHUNK:
            if chunk_id not in self._borg_cache.chunks:
                return False
            self._borg_cache.chunk_incref(chunk_id, statistics)

        items = self._archive.items_buffer
        items.buffer.write(entry[_ID_BYTES:])
        if items.is_full():
            items.flush()

        statistics.nfiles += 1
        self._used[key] = entry
        return True

    def store(self, path: str, status: os.stat_result, process_file: Callable[[], str | None]) -> str | None:
        """Let Borg read a file, keep the item, and return Borg's status letter.

        If the file changes meanwhile, it never has this ``status`` again, so its item is never used.
        """

        def add_item(item: Any, **options: Any) -> None:
            self._archive.add_item(item, **options)

            if item.size == status.st_size and len(item.chunks) <= 1:
                chunk_id = item.chunks[0].id if item.chunks else _NO_CHUNK
                self._used[_key_of(path, status)] = chunk_id + self._archive.items_buffer.packer.pack(item.as_dict())

        if time.monotonic() - self._saved_at > _SAVE_SECONDS:
            self.save(is_complete=False)

        # Borg's files cache is slow to load and to save, so it does not get this file too.
        cache_mode = self._borg_cache.cache_mode
        self._borg_cache.cache_mode = FILES_CACHE_DISABLED
        self._processors.add_item = add_item

        try:
            return process_file()
        finally:
            self._borg_cache.cache_mode = cache_mode
            self._processors.add_item = self._archive.add_item

    def save(self, *, is_complete: bool) -> None:
        """Write the entries that were used. An interrupted backup also keeps those that it has not reached."""
        self._saved_at = time.monotonic()

        if is_complete:
            self._unused.clear()
        entries = chain(self._used.items(), self._unused.items())

        try:
            with gzip.open(self._file, "wb", compresslevel=0) as file:  # for its checksum
                while batch := dict(islice(entries, _BATCH_ENTRIES)):
                    file.write(msgpack.packb(batch))
        except OSError:  # the next backup reads the files again
            with suppress(OSError):
                self._file.unlink()


def _key_of(path: str, status: os.stat_result) -> bytes:
    content = (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    access = (status.st_mode, status.st_uid, status.st_gid)  # a mount option can change these, and not the ctime
    return hashlib.blake2s(marshal.dumps((path, content, access), _MARSHAL_VERSION)).digest()


def _read_entries(path: Path) -> dict[bytes, bytes]:
    """Return no entries at all if the file is missing, truncated or damaged."""
    entries: dict[bytes, bytes] = {}
    try:
        with gzip.open(path) as file:
            for batch in msgpack.Unpacker(file):
                entries.update(batch)
            file.read()  # compares the checksum, even if damage has ended the loop early
    except (OSError, EOFError, ValueError, TypeError, zlib.error, msgpack.UnpackException):
        return {}

    return entries
