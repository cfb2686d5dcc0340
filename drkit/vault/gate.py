"""The gate between a stream and ``borg create --content-from-command``, run by Borg as a separate program.

Borg keeps the gate's output only if the gate exits with 0, which happens only after drkit has confirmed that the stream
is complete. If drkit dies at any instant, the socket closes, the gate exits with 1 and Borg stores nothing.

The gate's stdin is a socket to drkit. It receives the file descriptors of the stream's beginning and of its rest,
reports progress, then size and SHA-256, and waits for the confirmation. It runs with ``python -I -S`` for every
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


def widen_pipe(fd: int) -> None:
    """Enlarge a pipe's buffer to reduce context switches. Do nothing if that is not possible."""
    try:
        fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    except (AttributeError, OSError):
        return


def write_all(fd: int, block: memoryview) -> None:
    """Write the entire block, continuing after short writes."""
    while block:
        block = block[os.write(fd, block) :]


def main() -> int:
    """Copy the stream and wait for confirmation. Only exit status 0 commits the archive."""
    control = socket.socket(fileno=0)
    _, fds, _, _ = socket.recv_fds(control, 16, 2)
    if not fds:
        return 1
    head, rest = fds
    widen_pipe(rest)
    widen_pipe(1)
    digest = hashlib.sha256()
    size = 0
    reported = time.monotonic()
    control.send(b"0")
    buffer = bytearray(BLOCK)
    view = memoryview(buffer)
    for source in (head, rest):
        while count := os.readv(source, [buffer]):
            block = view[:count]
            write_all(1, block)
            digest.update(block)
            size += count
            if time.monotonic() - reported > REPORT_SECONDS:
                control.send(b"%d" % size)
                reported = time.monotonic()
    control.send(b"%d %s" % (size, digest.hexdigest().encode()))
    return 0 if control.recv(16) == COMMIT else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (OSError, KeyboardInterrupt):
        sys.exit(1)
