"""Loopback servers with switchable failure modes, and a handler for each probed protocol."""

from __future__ import annotations

import asyncio
import ssl
import struct
from collections.abc import Awaitable, Callable
from typing import Self, cast

import dns.flags
import dns.message
import dns.rcode
import dns.rrset

Handler = Callable[[str, asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

HEALTHY = "answers"
ERROR = "error"
TRUNCATED = "half"
SILENT = "silent"
"""Server modes: respond normally, return an error, close in mid-response, accept but never respond."""


class Target:
    """A TCP server in the test's event loop that keeps its port across restarts.

    Attributes:
        mode: one of the server modes above.
        connections: the number of connections accepted so far.
    """

    def __init__(self, handler: Handler, context: ssl.SSLContext | None = None) -> None:
        self.mode = HEALTHY
        self.port = 0
        self.connections = 0
        self._handler = handler
        self._context = context
        self._server: asyncio.Server | None = None
        self._open: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        """Listen, on the same port as before."""
        # A silent server does not answer the TLS handshake either.
        self._server = await asyncio.start_server(
            self._accept, "127.0.0.1", self.port, ssl=None if self.mode == SILENT else self._context
        )
        _host, self.port = self._server.sockets[0].getsockname()

    async def stop(self) -> None:
        """Stop listening and abort all connections."""
        if self._server is not None:
            self._server.close()
        for writer in list(self._open):
            writer.transport.abort()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def set_mode(self, mode: str) -> None:
        """Restart in another mode, dropping all connections."""
        await self.stop()
        self.mode = mode
        await self.start()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        self._open.add(writer)
        task = cast("asyncio.Task[None]", asyncio.current_task())
        self._tasks.add(task)

        try:
            if self.mode == SILENT:
                while await reader.read(1024):
                    pass
            await self._handler(self.mode, reader, writer)
        except (OSError, EOFError):
            pass  # the client or the test closed the connection
        finally:
            self._open.discard(writer)
            self._tasks.discard(task)
            writer.transport.abort()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()


async def web(mode: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Serve HTTP with keep-alive. The error response is 503."""
    while True:
        await reader.readuntil(b"\r\n\r\n")
        status = "503 Service Unavailable" if mode == ERROR else "200 OK"
        writer.write(f"HTTP/1.1 {status}\r\nContent-Length: 6\r\n\r\n".encode())
        writer.write(b"hal" if mode == TRUNCATED else b"hello\n")
        await writer.drain()
        if mode == TRUNCATED:
            return


def redirect_to(location: str) -> Handler:
    """Return a handler that redirects every request."""

    async def answer(_: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(f"HTTP/1.1 301 Moved\r\nLocation: {location}\r\nContent-Length: 0\r\n\r\n".encode())
            await writer.drain()

    return answer


async def echo(mode: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Echo each line. The error response is a long run of other bytes without a newline."""
    while True:
        line = await reader.readuntil(b"\n")
        if mode == ERROR:
            writer.write(b"x" * 100_000)
        elif mode == TRUNCATED:
            writer.write(line[:-3])
        else:
            writer.write(line)

        await writer.drain()
        if mode == TRUNCATED:
            return


async def dns_over_tcp(mode: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Serve DNS over TCP. The error response is SERVFAIL."""
    while True:
        (size,) = struct.unpack(">H", await reader.readexactly(2))
        wire = dns_answer(mode, await reader.readexactly(size))
        writer.write(struct.pack(">H", len(wire)) + (wire[:9] if mode == TRUNCATED else wire))
        await writer.drain()
        if mode == TRUNCATED:
            return


def dns_answer(mode: str, question: bytes) -> bytes:
    query = dns.message.from_wire(question)
    answer = dns.message.make_response(query)
    if mode == ERROR:
        answer.set_rcode(dns.rcode.SERVFAIL)
    else:
        answer.answer.append(dns.rrset.from_text(query.question[0].name, 10, "IN", "A", "192.0.2.7"))
    return answer.to_wire()


async def postgresql(
    mode: str,
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    error: bytes = b"SERROR\0VERROR\0C25006\0Mcannot execute in a read-only transaction\0\0",
) -> None:
    """Serve PostgreSQL's simple query protocol without authentication. ``error`` is the body of an ErrorResponse."""
    (size,) = struct.unpack(">I", await reader.readexactly(4))
    await reader.readexactly(size - 4)
    writer.write(_message(b"R", struct.pack(">I", 0)) + _message(b"Z", b"I"))

    while True:
        kind, size = struct.unpack(">cI", await reader.readexactly(5))
        await reader.readexactly(size - 4)
        if kind == b"X" or mode == TRUNCATED:
            return

        if mode == ERROR:
            writer.write(_message(b"E", error) + _message(b"Z", b"I"))
        else:
            values = (b"10.42.1.5", b"0000000A")
            count = struct.pack(">H", len(values))
            text_column = b"column\0" + struct.pack(">IHIhiH", 0, 0, 25, -1, -1, 0)
            row = count + b"".join(struct.pack(">I", len(value)) + value for value in values)

            writer.write(_message(b"T", count + text_column * len(values)))
            writer.write(_message(b"D", row) + _message(b"C", b"SELECT 1\0") + _message(b"Z", b"I"))


def _message(kind: bytes, body: bytes) -> bytes:
    return kind + struct.pack(">I", len(body) + 4) + body
