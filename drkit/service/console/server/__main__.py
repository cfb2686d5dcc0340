"""``python -m drkit.service.console.server SETTINGS``: the web process. ``SETTINGS`` is ``ServerSettings`` as JSON.

The process prints one line: its port once it is ready, or why it cannot start.

The application's imports take 70 MB, and most pods never get a visitor. In a container of its own, the process
therefore imports the application only for the first connection. Until then it reads the settings as plain JSON.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import sys
import time
from typing import Any

from drkit.service.console.server import CANNOT_LISTEN


def main(settings: dict[str, Any]) -> None:
    """Listen, give up all other access, and serve until a signal arrives."""
    # As PID 1 of a container, the process would ignore these signals by default. It has nothing to save.
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signal_number, lambda *_: os._exit(0))

    listener = _listen(settings["port"])
    if settings.get("has_own_container"):
        select.select([listener], [], [])  # returns when the first connection arrives

    from drkit.service.console.server.wsgi import prepare_server  # noqa: PLC0415 - see the module's docstring

    try:
        server = prepare_server(listener, settings)
    except OSError as error:
        _print(f"cannot confine the web process, which needs Landlock (Linux 5.13) and libseccomp2: {error}")
        sys.exit(1)

    _, port, *_ = listener.getsockname()
    _print(str(port))
    server.serve()


def _listen(port: int) -> socket.socket:
    try:
        return socket.create_server(("127.0.0.1", port))
    except OSError as error:
        _print(f"cannot listen on 127.0.0.1 port {port}: {os.strerror(error.errno or 0)}")
        sys.exit(CANNOT_LISTEN)


def _print(line: str) -> None:
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


if __name__ == "__main__":
    main(json.loads(sys.argv[1]) | {"started": time.time()})
