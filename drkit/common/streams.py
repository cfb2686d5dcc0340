"""Byte streams over file descriptors, including filters that inspect data on its way to a vault.

A filter runs in a thread between two pipes::

    program -> pipe -> filter -> pipe -> consumer

For example, the program writes an etcd snapshot, the filter checks it, and the consumer stores it with Borg.
What the filter has found out is the stream's metadata, which ``details`` returns in the end.

A pipe ends in the same way whether its writer has succeeded or failed. So the consumer reads a stream's ``fileno`` to
its end and then calls ``finish``, which raises an error unless the data is complete.
"""

from __future__ import annotations

import fcntl
import os
import queue
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Protocol, Self

from drkit.common import stall_timer
from drkit.common.errors import DrkitError, SourceFailed
from drkit.common.system_calls import memfd_create
from drkit.common.tar import TarInput

Write = Callable[[bytes], None]
"""Writes an entire block."""
Work = Callable[[Write], dict[str, Any]]
"""Writes the bytes of a stream, and returns their metadata."""
Prepared = Callable[["PipeReader", Write], dict[str, Any]]
"""A filter: reads a program's output, writes the bytes of a stream, and returns their metadata."""
Prepare = Callable[["ProcessOutput"], Prepared]
"""May read a header from a program's output, and returns the filter for the rest."""

_BLOCK = 256 * 1024
_READ_AHEAD_BLOCKS = 64
_PIPE_BYTES = 1024 * 1024
"""The largest pipe buffer that Linux gives an unprivileged process (pipe(7))."""


class ProcessOutput(Protocol):
    """The streaming output of a running program."""

    def fileno(self) -> int:
        """Return the file descriptor to read from."""
        ...

    def finish(self) -> None:
        """Check that the program succeeded and that all of its output arrived.

        Raises:
            SourceFailed: the program failed. The message includes the end of stderr.
        """
        ...

    def terminate(self) -> None:
        """Terminate the program, which also ends its output."""
        ...


class PipeReader:
    """Reads a program's output, and reports the progress to the stall timer of the thread that created the reader."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._stall_timer = stall_timer.current_timer()

    def read(self, size: int) -> bytes:
        """Return up to ``size`` bytes, or no bytes at the end."""
        block = os.read(self._fd, min(size, _BLOCK))
        self._stall_timer.note_progress(len(block))
        return block


class ReadAhead:
    """Reads a pipe in a thread, up to 16 MiB ahead of the caller, who must ``close`` it.

    Borg writes up to 8 MiB at once and then decrypts the next chunk. With only a pipe between them, Borg and its
    consumer would take turns instead of working at the same time.
    """

    def __init__(self, fd: int) -> None:
        widen_pipe(fd)

        # The thread takes a slot for each block that it queues. An empty block marks the end.
        self._blocks: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self._free_slots = threading.Semaphore(_READ_AHEAD_BLOCKS)
        self._closed = False

        # The block that the caller is reading, and the position in it.
        self._block = b""
        self._offset = 0

        threading.Thread(target=self._fill, args=[os.dup(fd)], name="read ahead", daemon=True).start()

    def _fill(self, fd: int) -> None:
        try:
            while True:
                self._free_slots.acquire()
                if self._closed:
                    return

                block = os.read(fd, _BLOCK)
                if not block:
                    return
                self._blocks.put(block)
        finally:
            os.close(fd)
            self._blocks.put(b"")

    def read(self, size: int, *, timeout: float) -> bytes:
        """Return up to ``size`` bytes, or none at the end. Raise ``TimeoutError`` after ``timeout`` seconds."""
        if self._offset >= len(self._block):
            self._take_next_block(timeout)

        start = self._offset
        self._offset += size
        return self._block[start : self._offset]

    def _take_next_block(self, timeout: float) -> None:
        try:
            self._block = self._blocks.get(timeout=timeout)
        except queue.Empty as error:
            raise TimeoutError from error

        self._offset = 0
        self._free_slots.release()

        if not self._block:
            self._blocks.put(b"")  # the next call must find the end too

    def close(self) -> None:
        """Stop reading. The thread ends with the writer's next output, or with its exit."""
        self._closed = True
        self._free_slots.release()


class FilteredStream:
    """A stream whose bytes are written by a background thread.

    Args:
        work: runs in the thread, writes the bytes and returns their metadata.
        finish: raises an error if the producer of the input failed.
    """

    def __init__(self, work: Work, finish: Callable[[], None]) -> None:
        self._read_fd, self._write_fd = os.pipe()
        widen_pipe(self._write_fd)

        self._work = work
        self._finish_producer = finish
        self._details: dict[str, Any] = {}
        self._error: Exception | None = None
        self._thread = threading.Thread(target=self._run, name="stream filter", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def _run(self) -> None:
        try:
            self._details = self._work(self._write)
        except Exception as error:  # noqa: BLE001 - raised again by finish()
            self._error = error
        finally:
            os.close(self._write_fd)

    def _write(self, block: bytes) -> None:
        write_all(self._write_fd, memoryview(block))

    def fileno(self) -> int:
        """Return the read end of the pipe. The stream keeps owning it."""
        return self._read_fd

    def finish(self) -> None:
        """Wait for the thread, and raise ``SourceFailed`` if the producer or ``work`` failed."""
        self._thread.join()

        # Check the producer first: if it failed, bad output is only a consequence.
        self._finish_producer()

        error = self._error
        if error is None:
            return
        if isinstance(error, SourceFailed):
            raise error

        message = error.message if isinstance(error, DrkitError) else repr(error)
        raise SourceFailed(message) from error

    def details(self) -> dict[str, Any]:
        """Return the result of ``work``. Valid after ``finish``."""
        return self._details

    def abandon(self) -> None:
        """Close the read end, so that further writes fail."""
        os.close(self._read_fd)

    def join(self) -> None:
        """Wait for the thread. Stop its input first."""
        self._thread.join()


@contextmanager
def background_stream(
    work: Work, stop: Callable[[], object], finish: Callable[[], None] = lambda: None
) -> Iterator[FilteredStream]:
    """Run ``work`` in a thread and yield its output.

    Args:
        stop: stops the input of ``work`` when the context exits.
        finish: raises an error if the producer of the input failed.
    """
    stream = FilteredStream(work, finish)
    stream.start()

    try:
        yield stream
    finally:
        # The thread may be blocked in writing or in reading, so both sides end before it is joined.
        stream.abandon()
        stop()
        stream.join()


@contextmanager
def filter_output(producer: AbstractContextManager[ProcessOutput], prepare: Prepare) -> Iterator[FilteredStream]:
    """Start a program and stream its output through a filter.

    Args:
        producer: starts the program and always stops it on exit.
        prepare: may read a header from the output, and returns the filter for the rest.
    """
    with ExitStack() as stack:
        output = stack.enter_context(producer)
        run_filter = prepare(output)

        # The thread gets its own file descriptor, because it may still be reading when the program's is closed.
        incoming = os.dup(output.fileno())
        stack.callback(os.close, incoming)
        reader = PipeReader(incoming)

        def work(write: Write) -> dict[str, Any]:
            return run_filter(reader, write)

        with background_stream(work, stop=output.terminate, finish=output.finish) as stream:
            yield stream


class TeeReader:
    """A reader that also passes everything it reads to ``write``."""

    def __init__(self, incoming: TarInput, write: Write) -> None:
        self._incoming = incoming
        self._write = write
        self.size = 0
        """The number of bytes that were read so far."""

    def read(self, size: int) -> bytes:
        """Return up to ``size`` bytes, or none at the end."""
        block = self._incoming.read(size)
        if block:
            self._write(block)
            self.size += len(block)
        return block


def widen_pipe(fd: int) -> None:
    """Enlarge a pipe's buffer to reduce context switches. Do nothing if that is not possible."""
    with suppress(AttributeError, OSError):
        fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)


def write_all(fd: int, block: memoryview) -> None:
    """Write the entire block, continuing after short writes."""
    while block:
        written = os.write(fd, block)
        block = block[written:]


class MemoryStream:
    """A stream over small in-memory content, such as a descriptor or a role dump."""

    def __init__(self, content: bytes, details: dict[str, Any] | None = None) -> None:
        self._details = details or {}
        self._content = content

        self._fd = memfd_create("drkit")
        write_all(self._fd, memoryview(content))
        os.lseek(self._fd, 0, os.SEEK_SET)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._fd)

    def fileno(self) -> int:
        return self._fd

    def finish(self) -> None:
        """Check that the content was read to its end and is unchanged.

        Raises:
            SourceFailed: other code in this process used the file descriptor by mistake.
        """
        position = os.lseek(self._fd, 0, os.SEEK_CUR)
        was_read_to_end = position == len(self._content)

        # Reading one more byte shows whether anything was appended.
        if not was_read_to_end or os.pread(self._fd, position + 1, 0) != self._content:
            raise SourceFailed("the data to store has changed in memory", "try again, and report this bug")

    def details(self) -> dict[str, Any]:
        return self._details


def new_memory_file() -> IO[bytes]:
    """Return an empty file for writing that never touches a disk. The caller must close it."""
    return os.fdopen(memfd_create("drkit"), "wb")


@contextmanager
def memory_file(content: bytes) -> Iterator[Path]:
    """Yield the path of a file that never touches a disk. Child processes can open it too."""
    with new_memory_file() as file:
        os.fchmod(file.fileno(), 0o600)  # ssh and libpq refuse keys that other users can read
        file.write(content)
        file.flush()
        yield Path(f"/proc/{os.getpid()}/fd/{file.fileno()}")
