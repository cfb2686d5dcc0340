"""The HTTP server of the web process."""

from __future__ import annotations

import socket
from collections.abc import Mapping

from cheroot import wsgi

from drkit.service.console.server.confinement import confine
from drkit.service.console.server.console_app import create_app
from drkit.service.console.server.settings import ServerSettings
from drkit.service.schedule.console_supervisor import ConsoleDirectory

_THREADS = 4
_MAX_REQUEST_BYTES = 32 * 1024


class _Server(wsgi.Server):
    """An HTTP server for a socket that is bound already, because the confined process cannot create one."""

    listener: socket.socket

    def bind(self, *_: object, **__: object) -> socket.socket:
        self.socket = self.listener
        return self.listener


def prepare_server(listener: socket.socket, document: Mapping[str, object]) -> wsgi.Server:
    """Confine this process, and return an HTTP server that is ready to serve.

    Args:
        document: the fields of ``ServerSettings``.

    Raises:
        OSError: the process cannot be confined.
    """
    settings = ServerSettings.model_validate(document)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # or each page would wait 40 ms for an ACK

    # This must happen before the HTTP server starts its threads, which would stay unrestricted.
    confine(ConsoleDirectory(settings.directory), has_own_container=settings.has_own_container)

    address, port, *_ = listener.getsockname()
    server = _Server((address, port), create_app(settings), numthreads=_THREADS, server_name="drkit")
    server.listener = listener
    server.request_queue_size = socket.SOMAXCONN
    server.max_request_header_size = _MAX_REQUEST_BYTES
    server.max_request_body_size = _MAX_REQUEST_BYTES

    server.prepare()
    return server
