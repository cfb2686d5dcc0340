"""The HTTP server of the web process."""

from __future__ import annotations

import socket
from collections.abc import Mapping

from cheroot import wsgi

from drkit.service.schedule.console_supervisor import ConsoleDirectory
from drkit.web.server.confinement import confine
from drkit.web.server.console_app import create_app
from drkit.web.server.settings import ServerSettings

_THREADS = 4
_MAX_REQUEST_BYTES = 32 * 1024


class _Server(wsgi.Server):
    """A server for a socket that is bound already, because the confined process cannot create one."""

    listener: socket.socket

    def bind(self, *_: object, **__: object) -> socket.socket:
        self.socket = self.listener
        return self.listener


def prepare_server(listener: socket.socket, document: Mapping[str, object]) -> wsgi.Server:
    """Confine this process, and return a server that is ready to serve. Raises as ``confine`` does."""
    settings = ServerSettings.model_validate(document)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # or each page would wait 40 ms for an ACK
    confine(ConsoleDirectory(settings.directory), has_own_container=settings.has_own_container)
    server = _Server(listener.getsockname()[:2], create_app(settings), numthreads=_THREADS, server_name="drkit")
    server.listener = listener
    server.request_queue_size = socket.SOMAXCONN
    server.max_request_header_size = server.max_request_body_size = _MAX_REQUEST_BYTES
    server.prepare()
    return server
