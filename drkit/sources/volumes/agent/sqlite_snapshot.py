"""A consistent snapshot of an SQLite database that an application is writing to.

SQLite's own backup is not used. It needs to write beside the database, and without a write-ahead log it takes a lock
on which the application's next commit fails, unless that has set a busy timeout. Instead, each *pass* brings a private
copy up to date with the file. The snapshot is consistent after a pass for which one of two rules holds:

1. The write-ahead log (WAL) was not restarted. Every page that has changed in the file meanwhile is then in the WAL,
   which is copied after the pass, and applied to the snapshot.
2. No transaction was half written at the start, and the file has not changed since.

This module runs as root, and only moves and compares bytes, as Borg does. ``sqlite_wal.py`` interprets them.
The files and their locks are described in sqlite.org/fileformat.html, walformat.html and lockingv3.html.
"""

from __future__ import annotations

import fcntl
import mmap
import os
import shutil
import struct
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

from drkit.sources.volumes.agent.controller import Controller
from drkit.sources.volumes.agent.scan import TIMESTAMP_NANOSECONDS, open_regular, read_head
from drkit.sources.volumes.agent.sqlite_files import WAL_HEADERS
from drkit.sources.volumes.agent.sqlite_wal import WAL_HEADER_BYTES, apply_wal

_BLOCK_BYTES = 128 * 1024
_DATABASE_HEADER_BYTES = 100
_RESERVED_SHARE = 0.1
_MAX_RESERVED_BYTES = 20 * 1024**3
"""What stays free of the node's disk. The kubelet of k3s evicts pods when 5 % are left."""

_UNNOTICED_PASSES = 3
"""How many passes are tried before the application's writes or checkpoints are delayed."""
_MIN_PASSES = 6
_GIVE_UP_SECONDS = 20.0
_PAUSE_SECONDS = 0.01
_LONG_TRANSACTION_SECONDS = 2.0
_MAX_DELAY_SECONDS = 0.5
"""A delay of the application's writes that has lasted this long is not doubled again."""
_DELAY_BUFFER_BYTES = 2 * 1024**2
_MAX_BUFFERS = 1023

_SHARED_LOCK_OFFSET = 0x40000002
"""In the database. A writer locks it exclusively while it changes that file."""
_CHECKPOINT_LOCK_OFFSET = 123
"""In ``NAME-shm``: the first read lock. While a reader shares it, checkpoints leave the database as it is."""
_FLOCK = struct.Struct("hhqqi4x")
_CLOCK_REALTIME_COARSE = 5
"""The clock from which Linux takes the times of files."""


class NoCopy(Exception):
    """A database could not be copied. The message gives the reason."""


class _Version(NamedTuple):
    """What changes with each write to a database's file."""

    size: int
    ctime: int
    header: bytes


class LiveDatabase:
    """A database in the volume.

    Args:
        handle: its open file.
        directory: its open directory, in which its logs are opened without following a symlink.
        scratch: where the snapshot is kept. It has no name there, so nothing is left if the agent is killed.
    """

    def __init__(self, handle: int, *, directory: int, name: str, scratch: Path, controller: Controller) -> None:
        self._handle = handle
        self._directory = directory
        self._name = name
        self._scratch = scratch
        self._controller = controller

        self._delay_bytes = _DELAY_BUFFER_BYTES
        self._unlocked_at = time.monotonic()

    @contextmanager
    def copy(self) -> Iterator[int]:
        """Yield an open file that has all transactions up to some commit, and needs no log. Raises ``NoCopy``."""
        with ExitStack() as files:
            try:
                copy = files.enter_context(tempfile.TemporaryFile(dir=self._scratch)).fileno()
                with tempfile.TemporaryFile(dir=self._scratch) as wal:
                    self._repeat_passes(copy, wal.fileno())
                    if os.fstat(wal.fileno()).st_size and not apply_wal(wal.fileno(), copy, self._controller):
                        raise NoCopy("its write-ahead log cannot be applied")
            except OSError as error:
                raise NoCopy(str(error.strerror)) from error

            yield copy

    def _repeat_passes(self, copy: int, wal: int) -> None:
        deadline = time.monotonic() + _GIVE_UP_SECONDS

        for number in count(1):
            may_delay = number > _UNNOTICED_PASSES
            os.ftruncate(wal, 0)

            if wal_header := self._wal_header():
                is_consistent = self._pass_with_wal(copy, wal, wal_header, may_delay=may_delay)
            else:
                is_consistent = self._pass_between_writes(copy, may_delay=may_delay)

            # The logs were found by name, so they would be those of the new file.
            current = os.lstat(self._name, dir_fd=self._directory)
            if not os.path.samestat(current, os.fstat(self._handle)):
                raise NoCopy("it was replaced")

            if is_consistent:
                return
            if number >= _MIN_PASSES and time.monotonic() > deadline:
                raise NoCopy("its application writes without a pause")
            time.sleep(_PAUSE_SECONDS)

    # Rule 1

    def _pass_with_wal(self, copy: int, wal: int, header: bytes, *, may_delay: bool) -> bool:
        with ExitStack() as stack:
            if may_delay:
                with suppress(OSError):  # a checkpoint is running, or the application shares no memory
                    index = stack.enter_context(open_regular(f"{self._name}-shm", self._directory))
                    fcntl.lockf(index, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, _CHECKPOINT_LOCK_OFFSET)

            self._update(copy, self._handle)
            with suppress(FileNotFoundError), open_regular(f"{self._name}-wal", self._directory) as live_wal:
                self._update(wal, live_wal)

            # Each restart writes a header with new random numbers.
            return self._wal_header() == header == os.pread(wal, WAL_HEADER_BYTES, 0)

    def _wal_header(self) -> bytes:
        header = self._read_log("-wal", WAL_HEADER_BYTES)
        is_complete = len(header) == WAL_HEADER_BYTES and header.startswith(WAL_HEADERS)
        return header if is_complete else b""

    def _read_log(self, suffix: str, size: int) -> bytes:
        """Return the start of a log. A log that exists but cannot be read must not pass for a missing one."""
        with suppress(FileNotFoundError), open_regular(self._name + suffix, self._directory) as log:
            return os.pread(log, size, 0)
        return b""

    # Rule 2

    def _pass_between_writes(self, copy: int, *, may_delay: bool) -> bool:
        with ExitStack() as stack:
            if may_delay and not self._is_half_written():
                stack.enter_context(self._delaying_writes())

            before = self._version()
            _wait_for_next_timestamp(before.ctime)
            if self._is_half_written():
                self._refuse_abandoned_transaction(before)
                return False

            self._update(copy, self._handle)
            return self._version() == before

    def _version(self) -> _Version:
        status = os.fstat(self._handle)
        return _Version(status.st_size, status.st_ctime_ns, os.pread(self._handle, _DATABASE_HEADER_BYTES, 0))

    def _is_half_written(self) -> bool:
        """Return whether the file may need one of its logs, or a journal in the application's memory."""
        request = _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, _SHARED_LOCK_OFFSET, 1, 0)
        conflict, *_ = _FLOCK.unpack(fcntl.fcntl(self._handle, fcntl.F_GETLK, request))
        if conflict == fcntl.F_UNLCK:
            self._unlocked_at = time.monotonic()

        # With locking_mode = EXCLUSIVE, the application never releases its lock, and only the logs tell.
        is_locked_for_good = time.monotonic() - self._unlocked_at > _LONG_TRANSACTION_SECONDS
        is_committing = conflict != fcntl.F_UNLCK and not is_locked_for_good
        return is_committing or has_hot_journal(self._name, self._directory) or bool(self._wal_header())

    def _refuse_abandoned_transaction(self, version: _Version) -> None:
        """Do not wait for an application that has crashed or is stopped. Its files are consistent as they are."""
        is_idle = time.time_ns() - version.ctime > _LONG_TRANSACTION_SECONDS * 10**9
        if not is_idle or not has_hot_journal(self._name, self._directory):
            return

        time.sleep(_LONG_TRANSACTION_SECONDS)
        if self._version() == version and has_hot_journal(self._name, self._directory):
            raise NoCopy("it has an unfinished transaction")

    @contextmanager
    def _delaying_writes(self) -> Iterator[None]:
        """Make the application's writes wait in the kernel, as they would for a slow disk. None of them fails.

        ext4, XFS and Btrfs admit no write to a file during a direct read of it. Such a read runs beside the pass, and
        is twice as long at each attempt. On other file systems it has no effect, and the pass only fails more often.
        """

        def read_directly() -> None:
            started = time.monotonic()
            with suppress(OSError), ExitStack() as stack:
                handle = os.open(f"/proc/self/fd/{self._handle}", os.O_RDONLY | os.O_DIRECT | os.O_NONBLOCK)
                stack.callback(os.close, handle)
                discarded = stack.enter_context(mmap.mmap(-1, _DELAY_BUFFER_BYTES))
                os.preadv(handle, [discarded] * (self._delay_bytes // _DELAY_BUFFER_BYTES), 0)

            if time.monotonic() - started < _MAX_DELAY_SECONDS:
                self._delay_bytes = min(2 * self._delay_bytes, _MAX_BUFFERS * _DELAY_BUFFER_BYTES)

        reader = threading.Thread(target=read_directly)
        reader.start()
        try:
            yield
        finally:
            reader.join()

    # Both rules

    def _update(self, copy: int, source: int) -> None:
        """Make ``copy`` equal to ``source``. Only the blocks that differ are written, so a later pass is faster."""
        size = os.fstat(source).st_size
        self._require_room(size - os.fstat(copy).st_size)

        for offset in range(0, size, _BLOCK_BYTES):
            self._controller.steps += 1
            block = os.pread(source, _BLOCK_BYTES, offset)
            if block != os.pread(copy, _BLOCK_BYTES, offset) and os.pwrite(copy, block, offset) < len(block):
                raise NoCopy("the node's disk is full")

        os.ftruncate(copy, size)

    def _require_room(self, size: int) -> None:
        disk = shutil.disk_usage(self._scratch)
        reserved = min(disk.total * _RESERVED_SHARE, _MAX_RESERVED_BYTES)
        if size > 0 and disk.free - size < reserved:
            raise NoCopy("the node has no room for a snapshot in /var/cache/drkit")


def has_hot_journal(name: str, directory: int) -> bool:
    """Return whether a database needs its rollback journal. SQLite decides that by the journal's first byte too."""
    return read_head(f"{name}-journal", 1, directory) not in {b"", b"\0"}


def _wait_for_next_timestamp(ctime: int) -> None:
    """Wait until a write would give a file another ctime than this one."""
    has_whole_seconds = ctime % 10**9 == 0
    if has_whole_seconds:
        remaining = ctime + TIMESTAMP_NANOSECONDS - time.time_ns()
        time.sleep(min(max(remaining, 0), TIMESTAMP_NANOSECONDS) / 10**9)

    tick = time.clock_gettime_ns(_CLOCK_REALTIME_COARSE)
    while tick <= ctime and time.clock_gettime_ns(_CLOCK_REALTIME_COARSE) == tick:
        time.sleep(0.0005)
