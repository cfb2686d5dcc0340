"""A minimal PostgreSQL connection pooler with transaction and session modes."""

from __future__ import annotations

import os
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psycopg

from drkit.cluster.sql.connection import Dsn

_ENCRYPTION = (80877103, 80877104)
"""The request codes for TLS and GSSAPI (PostgreSQL, "Message Formats")."""
_BACKEND_PID = 7
"""The backend PID that is reported to every client."""
_SERVER_PARAMETERS = {"server_version": "17.0", "client_encoding": "UTF8", "standard_conforming_strings": "on"}


class Pooler:
    """A pool that reuses the most recently released session first, as PgBouncer does."""

    def __init__(self, server: Dsn, *, by_transaction: bool) -> None:
        self._server = server
        self._by_transaction = by_transaction
        self._idle: list[socket.socket] = []
        self._connections: list[psycopg.Connection[tuple[object, ...]]] = []

    def serve(self, client: socket.socket) -> None:
        """Serve a client until it disconnects."""
        session: socket.socket | None = None
        with client, suppress(EOFError, OSError):
            _handshake(client)
            while (message := _read_message(client))[0] != b"X":
                session = session or self._take()
                session.sendall(b"".join(message))
                kind, *_ = message
                if kind not in {b"Q", b"S"}:  # only Query and Sync are answered at once
                    continue

                transaction_has_ended = _relay_response(session, client) == b"I"
                if transaction_has_ended and self._by_transaction:
                    self._idle.append(session)
                    session = None

        if session is not None:
            self._idle.append(session)

    def _take(self) -> socket.socket:
        if not self._idle:
            connection = psycopg.connect(password=self._server.password, sslmode="disable", **self._server.parameters)  # type: ignore[arg-type]
            self._connections.append(connection)
            self._idle.append(socket.socket(fileno=os.dup(connection.fileno())))
            self._idle[-1].settimeout(None)
        return self._idle.pop()

    def close(self) -> None:
        for connection in self._connections:
            connection.close()
        for session in self._idle:
            session.close()


@contextmanager
def pooler(server: Dsn, *, by_transaction: bool) -> Iterator[Dsn]:
    """Run a pooler in front of a database and yield its DSN."""
    pool = Pooler(server, by_transaction=by_transaction)
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def accept() -> None:
            with suppress(OSError):
                while True:
                    client, _ = listener.accept()
                    threading.Thread(target=pool.serve, args=(client,), daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
        _host, port_number = listener.getsockname()
        port = str(port_number)
        try:
            yield Dsn({**server.parameters, "host": "127.0.0.1", "port": port}, server.password)
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            pool.close()


def _handshake(client: socket.socket) -> None:
    """Complete the startup exchange without asking for a password."""
    while True:
        (size,) = struct.unpack("!I", _read_exactly(client, 4))
        (code,) = struct.unpack("!I", _read_exactly(client, size - 4)[:4])
        if code not in _ENCRYPTION:
            break
        client.sendall(b"N")

    messages = [(b"R", struct.pack("!I", 0))]
    messages += [(b"S", f"{name}\0{value}\0".encode()) for name, value in _SERVER_PARAMETERS.items()]
    messages += [(b"K", struct.pack("!II", _BACKEND_PID, 0)), (b"Z", b"I")]
    client.sendall(b"".join(kind + struct.pack("!I", len(body) + 4) + body for kind, body in messages))


def _relay_response(session: socket.socket, client: socket.socket) -> bytes:
    """Relay the server's response and return the transaction status."""
    while True:
        kind, size, body = _read_message(session)
        client.sendall(kind + size + body)
        if kind == b"Z":
            return body


def _read_message(connection: socket.socket) -> tuple[bytes, bytes, bytes]:
    kind = _read_exactly(connection, 1)
    size = _read_exactly(connection, 4)
    return kind, size, _read_exactly(connection, int.from_bytes(size) - 4)


def _read_exactly(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        block = connection.recv(size - len(data))
        if not block:
            raise EOFError
        data += block
    return data
