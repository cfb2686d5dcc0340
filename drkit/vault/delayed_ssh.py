"""An ssh wrapper, run by Borg, that delays the connection and Borg's requests until drkit signals.

Starting ``borg create``, ssh and ``borg serve`` takes almost a second. With this wrapper, the next Borg starts while
the previous one is still writing, and its first request, which locks the repository, waits here.

Usage: ``python -I -S delayed_ssh.py FIFO ssh …``. The first byte in FIFO starts ssh, once the shared connection is up.
The second releases Borg's requests. If Borg exits earlier, so do this program and ssh. For a fast start, it imports
only a few standard library modules.
"""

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
    ready = dict(poll.poll())
    return bool(ready.get(fifo, 0) & select.POLLIN and os.read(fifo, 1))


def relay(source: int, destination: int) -> None:
    """Copy one pipe into another inside the kernel (splice(2))."""
    with suppress(BrokenPipeError):
        while os.splice(source, destination, BLOCK):
            pass


def main() -> int:
    """Start ssh, wait, relay; the exit status is that of ssh."""
    fifo = os.open(sys.argv[1], os.O_RDONLY | os.O_NONBLOCK)
    if not wait_for_signal(fifo):
        return 1
    read_end, write_end = os.pipe()
    ssh = os.posix_spawnp(
        sys.argv[2],
        sys.argv[2:],
        os.environ,
        file_actions=[(os.POSIX_SPAWN_DUP2, read_end, 0)],
        setsigdef=[signal.SIGPIPE],  # Python ignores it, and ssh would inherit that
    )
    os.close(read_end)
    os.close(sys.stdout.fileno())  # Borg must see EOF when ssh exits
    if wait_for_signal(fifo):
        relay(sys.stdin.fileno(), write_end)
    os.close(write_end)
    return os.waitstatus_to_exitcode(os.waitpid(ssh, 0)[1])


if __name__ == "__main__":
    sys.exit(main())
