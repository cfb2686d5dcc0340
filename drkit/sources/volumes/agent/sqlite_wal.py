"""Applying a write-ahead log to the private copy of a database (sqlite.org/fileformat.html, section 4).

Both files are untrusted. So no code of SQLite runs on the node, and the log is read by a child process that is not
root, has only these two files open, and has limits for its time and for the size of the copy.
"""

from __future__ import annotations

import os
import resource
import signal
import struct
import time
from collections.abc import Iterator
from typing import NamedTuple

from drkit.sources.volumes.agent.controller import Controller

_HEADER = struct.Struct(">4sII4x8sII")
"""The magic number, the format's version, the page size, the salts and the checksum."""
_FRAME_HEADER = struct.Struct(">II8sII")
"""The page's number, the pages of the database if this frame commits, the salts and the checksum."""
WAL_HEADER_BYTES = _HEADER.size
_CHECKSUMMED_HEADER_BYTES = 24
_CHECKSUMMED_FRAME_BYTES = 8
_VERSION = 3007000
_PAGE_SIZES = frozenset(2**exponent for exponent in range(9, 17))
_WORD = 0xFFFFFFFF

_NOBODY = 65534
_MIN_SECONDS = 60
_MIN_BYTES_PER_SECOND = 1024**2
_POLL_SECONDS = 0.005


class _Frame(NamedTuple):
    page: int
    database_pages: int
    """Zero unless the frame is the last one of a transaction."""
    offset: int
    """Where the page's content is in the log."""


def apply_wal(wal: int, database: int, controller: Controller) -> bool:
    """Write the committed transactions of the open file ``wal`` to ``database``, and return whether that worked."""
    child = os.fork()
    if child == 0:
        status = 1
        try:
            _confine(wal, database)
            write_committed_pages(wal, database)
            status = 0
        finally:
            os._exit(status)

    while True:
        ended, status = os.waitpid(child, os.WNOHANG)
        if ended:
            return status == 0

        controller.steps += 1
        time.sleep(_POLL_SECONDS)


def _confine(wal: int, database: int) -> None:
    for name in os.listdir("/proc/self/fd"):  # noqa: PTH208 - the names are numbers
        if int(name) not in {wal, database}:
            os.closerange(int(name), int(name) + 1)

    # The log has each page by which the database grows, except for the one with SQLite's locks.
    wal_bytes = os.fstat(wal).st_size
    largest_copy = os.fstat(database).st_size + wal_bytes + max(_PAGE_SIZES)
    resource.setrlimit(resource.RLIMIT_FSIZE, (largest_copy, largest_copy))
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))

    for number in (signal.SIGALRM, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)
    signal.alarm(_MIN_SECONDS + wal_bytes // _MIN_BYTES_PER_SECOND)

    if os.geteuid() == 0:
        os.setgroups([])
        os.setgid(_NOBODY)
        os.setuid(_NOBODY)  # this also drops all capabilities


def write_committed_pages(wal: int, database: int) -> None:
    """Do the work of ``apply_wal`` in this process. Raise ``ValueError`` if the header of the log is invalid."""
    header = os.pread(wal, _HEADER.size, 0)
    _, version, page_bytes, *_ = _HEADER.unpack(header)
    if version != _VERSION or page_bytes not in _PAGE_SIZES:
        raise ValueError("an unknown format")

    committed: dict[int, int] = {}
    pending: dict[int, int] = {}
    database_pages = 0
    for frame in _valid_frames(wal, header):
        pending[frame.page] = frame.offset
        if frame.database_pages:
            database_pages = frame.database_pages
            committed.update(pending)
            pending.clear()

    if not committed:
        return

    os.ftruncate(database, database_pages * page_bytes)
    for page, offset in committed.items():
        if page > database_pages:  # the database has shrunk since
            continue

        written = os.pwrite(database, os.pread(wal, page_bytes, offset), (page - 1) * page_bytes)
        if written != page_bytes:
            raise OSError("the disk is full")


def _valid_frames(wal: int, header: bytes) -> Iterator[_Frame]:
    """Yield the frames up to the first that is incomplete, or is left from before the log's last restart."""
    magic, _, page_bytes, salts, *header_checksum = _HEADER.unpack(header)
    word_pairs = struct.Struct(">II" if magic[-1] & 1 else "<II")

    def add_to_checksum(checksum: list[int], data: bytes) -> list[int]:
        first, second = checksum
        for even, odd in word_pairs.iter_unpack(data):
            first = (first + even + second) & _WORD
            second = (second + odd + first) & _WORD
        return [first, second]

    checksum = add_to_checksum([0, 0], header[:_CHECKSUMMED_HEADER_BYTES])
    if checksum != header_checksum:
        raise ValueError("a damaged header")

    frame_bytes = _FRAME_HEADER.size + page_bytes
    for offset in range(_HEADER.size, os.fstat(wal).st_size - frame_bytes + 1, frame_bytes):
        frame = os.pread(wal, frame_bytes, offset)
        page, database_pages, frame_salts, *frame_checksum = _FRAME_HEADER.unpack_from(frame)

        checksum = add_to_checksum(checksum, frame[:_CHECKSUMMED_FRAME_BYTES] + frame[_FRAME_HEADER.size :])
        if page == 0 or frame_salts != salts or checksum != frame_checksum:
            return
        yield _Frame(page, database_pages, offset + _FRAME_HEADER.size)
