"""The commit pipe between a stream and ``borg create --content-from-command``, run by Borg as a separate program.

Borg keeps the commit pipe's output only if the commit pipe exits with 0, which happens only after drkit has confirmed
that the stream is complete. If drkit dies at any instant, the socket closes, the commit pipe exits with 1 and Borg
stores nothing.

The commit pipe's stdin is a socket to drkit. It receives the file descriptors of the stream's beginning and of its
rest, reports progress, then size and SHA-256, and waits for the confirmation. It runs with ``python -I -S`` for every
archive, so it imports only a few standard library modules and duplicates two helpers of ``drkit.common.streams``.
"""

import fcntl
import hashlib
import os
import socket
import sys
import time

COMMIT = b"commit"
"""drkit's confirmation that the stream is complete."""
REPORT_SECONDS = 0.2
BLOCK = 1024 * 1024
PIPE_BYTES = 1024 * 1024
"""The largest pipe buffer that Linux gives an unprivileged process (pipe(7))."""

STDIN = 0
STDOUT = 1
MAX_MESSAGE_BYTES = 16


def main() -> int:
    """Copy the stream and wait for confirmation. Only exit status 0 commits the archive."""
    control = socket.socket(fileno=STDIN)
    _, fds, _, _ = socket.recv_fds(control, MAX_MESSAGE_BYTES, maxfds=2)
    if not fds:
        return 1

    head, rest = fds
    widen_pipe(rest)
    widen_pipe(STDOUT)
    copy_to_borg([head, rest], control)

    is_confirmed = control.recv(MAX_MESSAGE_BYTES) == COMMIT
    return 0 if is_confirmed else 1


def copy_to_borg(sources: list[int], control: socket.socket) -> None:
    """Copy the sources to stdout. Report ``SIZE`` at the start and from time to time, and at last ``SIZE SHA256``."""
    digest = hashlib.sha256()
    size = 0
    reported_at = time.monotonic()
    control.send(b"0")

    buffer = memoryview(bytearray(BLOCK))
    for source in sources:
        while count := os.readv(source, [buffer]):
            block = buffer[:count]
            write_all(STDOUT, block)
            digest.update(block)
            size += count

            if time.monotonic() - reported_at > REPORT_SECONDS:
                control.send(b"%d" % size)
                reported_at = time.monotonic()

    control.send(b"%d %s" % (size, digest.hexdigest().encode()))


def widen_pipe(fd: int) -> None:
    """Enlarge a pipe's buffer to reduce context switches. Do nothing if that is not possible."""
    try:
        fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    except (AttributeError, OSError):
        return


def write_all(fd: int, block: memoryview) -> None:
    """Write the entire block, continuing after short writes."""
    while block:
        written = os.write(fd, block)
        block = block[written:]


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (OSError, KeyboardInterrupt):
        sys.exit(1)
