"""The program through which Borg runs ssh. It lets Borg start before the connection or the repository is ready.

Usage: ``python -I -S ssh_wrapper.py LOCK FIFO ssh …``. ssh starts once drkit releases LOCK, which it holds while it
opens the shared connection. FIFO is a path or an empty string. With a path, Borg's requests wait for a byte in it.

Starting ``borg create``, ssh and ``borg serve`` takes almost a second. With the FIFO, the next Borg starts while the
previous one is still writing, and its first request, which locks the repository, waits here. If Borg exits earlier, so
do this program and ssh. For a fast start, it imports only a few standard library modules.
"""

import fcntl
import os
import select
import signal
import sys
from contextlib import suppress

BLOCK = 1024 * 1024


def wait_for_signal(fifo: int) -> bool:
    """Wait for a byte in the FIFO. Return False if Borg exits first."""
    poll = select.poll()
    poll.register(fifo, select.POLLIN)
    poll.register(sys.stdin.fileno(), 0)  # report only a hang-up

    events = dict(poll.poll())
    if not events.get(fifo, 0) & select.POLLIN:
        return False
    return bool(os.read(fifo, 1))


def relay(source: int, destination: int) -> None:
    """Copy one pipe into another inside the kernel (splice(2))."""
    with suppress(BrokenPipeError):
        while os.splice(source, destination, BLOCK):
            pass


def run_delayed(fifo_path: str, argv: list[str]) -> int:
    """Start ssh, relay Borg's requests after the signal, and return the exit status of ssh."""
    fifo = os.open(fifo_path, os.O_RDONLY | os.O_NONBLOCK)

    read_end, write_end = os.pipe()
    redirect_stdin = [(os.POSIX_SPAWN_DUP2, read_end, 0)]
    ssh = os.posix_spawnp(argv[0], argv, os.environ, file_actions=redirect_stdin, setsigdef=[signal.SIGPIPE])
    os.close(read_end)
    os.close(sys.stdout.fileno())  # Borg must see EOF when ssh exits

    if wait_for_signal(fifo):
        relay(sys.stdin.fileno(), write_end)
    os.close(write_end)

    _, wait_status = os.waitpid(ssh, 0)
    return os.waitstatus_to_exitcode(wait_status)


def main() -> None:
    """Wait for the shared connection, then run ssh."""
    lock_path, fifo_path, *argv = sys.argv[1:]
    with suppress(FileNotFoundError), open(lock_path, "rb") as lock:  # noqa: PTH123 - pathlib is slow to import
        fcntl.flock(lock, fcntl.LOCK_SH)

    # With the default of 64 KiB, the download pauses while Borg decrypts a chunk.
    with suppress(OSError):
        fcntl.fcntl(sys.stdout.fileno(), fcntl.F_SETPIPE_SZ, BLOCK)

    if fifo_path:
        sys.exit(run_delayed(fifo_path, argv))

    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and ssh would inherit that
    os.execvp(argv[0], argv)  # noqa: S606 - drkit's own command line


if __name__ == "__main__":
    main()
