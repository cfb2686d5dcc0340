"""A TCP connection, with or without TLS, for kinds that take what comes as it comes.

asyncio's own streams do not say that the other side has ended a connection while there is something left to be read,
and it is just then that a server's last words are there.
"""

from __future__ import annotations

import asyncio
import ssl

SHUTDOWN_SECONDS = 1.0
"""Timeout for the peer's TLS shutdown. asyncio's default is 30 seconds."""
_LARGEST_HELD = 16 * 1024 * 1024


class Stream(asyncio.Protocol):
    """A buffered TCP connection, with or without TLS. Created by ``Dialer.connect``.

    asyncio's own streams do not report a closed connection while unread data remains, which is exactly the case after a
    server's final error message.

    Attributes:
        buffer: bytes received and not yet consumed.
        ended: whether the peer closed the connection or it broke.
    """

    def __init__(self) -> None:
        self.held = b""
        self.ended = False
        self._broke: Exception | None = None
        self._transport: asyncio.Transport | None = None
        self._waiting: asyncio.Future[None] | None = None

    @property
    def transport(self) -> asyncio.Transport:
        assert self._transport is not None  # noqa: S101 - set before the stream is handed out
        return self._transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)  # noqa: S101 - guaranteed by asyncio
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self.held += data
        if len(self.held) > _LARGEST_HELD:
            self.transport.abort()
        self._wake()

    def eof_received(self) -> None:
        self.ended = True
        self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self.ended, self._broke = True, exc
        self._wake()

    def _wake(self) -> None:
        if self._waiting is not None and not self._waiting.done():
            self._waiting.set_result(None)

    def write(self, data: bytes) -> None:
        """Send data. Errors surface on the next receive."""
        self.transport.write(data)

    async def more(self) -> None:
        """Wait until more data arrives.

        Raises:
            EOFError: the peer closed the connection.
            OSError: the connection broke.
        """
        if not self.ended:
            self._waiting = asyncio.get_running_loop().create_future()
            size = len(self.held)
            await self._waiting
            if len(self.held) > size:
                return
        raise self._broke or EOFError

    async def need(self, size: int) -> None:
        """Wait until the buffer holds ``size`` bytes. Raises the same errors as ``receive``."""
        while len(self.held) < size:
            await self.more()

    def take(self, size: int | None = None) -> bytes:
        """Remove and return the first ``size`` bytes of the buffer, or all of it."""
        data = self.held if size is None else self.held[:size]
        self.held = self.held[len(data) :]
        return data

    async def secure(self, context: ssl.SSLContext, server_name: str) -> None:
        """Upgrade the connection to TLS. Raises ``OSError``."""
        tls_transport = await asyncio.get_running_loop().start_tls(
            self.transport, self, context, server_hostname=server_name, ssl_shutdown_timeout=SHUTDOWN_SECONDS
        )
        if tls_transport is None:
            raise EOFError
        self._transport = tls_transport

    def close(self) -> None:
        """Abort the connection and discard unsent data, so that a hanging peer ties up no resources."""
        self.transport.abort()


class StreamLine:
    """Base class of probe connections over a stream whose requests have no side effects."""

    in_doubt = False

    def __init__(self, stream: Stream) -> None:
        self._stream = stream

    @property
    def ended(self) -> bool:
        return self._stream.ended

    def close(self) -> None:
        self._stream.close()


def verified(authority: str = "") -> ssl.SSLContext:
    """Return a TLS context that verifies peers against ``authority`` (PEM) or the system trust store.

    Raises:
        ValueError: ``authority`` is not valid PEM.
    """
    try:
        context = ssl.create_default_context(cadata=authority or None)
    except ssl.SSLError as error:
        raise ValueError(f"the certificate authority is not valid PEM: {error.reason}") from error
    # Cluster CAs often omit the key identifiers that newer Python versions require.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
