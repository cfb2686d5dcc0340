"""``python -m drkit.web.server SETTINGS``: the web process. ``SETTINGS`` is ``ServerSettings`` as JSON.

The process prints one line: its port once it is ready, or why it cannot start.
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


def main(settings: dict[str, Any]) -> None:
    """Listen, give up all other access, and serve until a signal arrives."""
    for number in (signal.SIGINT, signal.SIGTERM):  # it has nothing to save, and PID 1 ignores them by default
        signal.signal(number, lambda *_: os._exit(0))
    listener = _listen(settings["web"])
    if settings.get("has_own_container"):  # most pods never get a visitor, and the imports take 70 MB
        select.select([listener], [], [])
    from drkit.web.server.wsgi import prepare_server  # noqa: PLC0415 - see above

    try:
        server = prepare_server(listener, settings)
    except OSError as error:
        _print(f"cannot confine the web process, which needs Landlock (Linux 5.13) and libseccomp2: {error}")
        sys.exit(1)
    _print(str(listener.getsockname()[1]))
    server.serve()


def _listen(web: dict[str, Any]) -> socket.socket:
    address = (web.get("proxy") or {}).get("listen") or "127.0.0.1"
    port = web["port"]
    is_ipv6 = ":" in address
    try:
        return socket.create_server(
            (address, port), family=socket.AF_INET6 if is_ipv6 else socket.AF_INET, dualstack_ipv6=is_ipv6
        )
    except OSError as error:
        _print(f"cannot listen on {address} port {port}: {os.strerror(error.errno or 0)}")
        sys.exit(1)


def _print(line: str) -> None:
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


if __name__ == "__main__":
    main(json.loads(sys.argv[1]) | {"started": time.time()})
