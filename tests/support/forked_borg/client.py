"""``client.py SOCKET COMMAND…`` lets the server run Borg's command, or runs it itself if the server declines.

It uses the built-in halves of ``signal`` and ``socket``. The other halves would double the time that it takes to start.
"""

import _signal  # type: ignore[import-not-found]
import _socket
import marshal
import os
import struct
import sys


def list_open_files() -> list[int]:
    # The listing includes the descriptor with which it was read.
    return [int(name) for name in os.listdir("/proc/self/fd") if os.path.lexists(f"/proc/self/fd/{name}")]  # noqa: PTH208 - pathlib is slow to import


def main() -> None:
    _program, address, *command = sys.argv
    descriptors = list_open_files()

    # The writing end stays open for as long as this process lives.
    lifeline, _writing_end = os.pipe()
    request = marshal.dumps((os.getpid(), command, dict(os.environ), descriptors))
    files = b"".join(struct.pack("i", descriptor) for descriptor in (lifeline, *descriptors))

    connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    connection.connect(address)
    connection.sendmsg([request], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, files)])

    is_accepted = connection.recv(1)
    if not is_accepted:
        os.execv(command[0], command)  # noqa: S606 - it replaces this program

    # From here on, Borg has the files, and gets the signals for the process group.
    for number in (_signal.SIGINT, _signal.SIGTERM, _signal.SIGHUP):
        _signal.signal(number, _signal.SIG_IGN)
    for descriptor in descriptors:
        os.close(descriptor)

    status = connection.recv(1)
    if not status:
        os.kill(os.getpid(), _signal.SIGKILL)

    os._exit(ord(status))


if __name__ == "__main__":
    main()
