"""Probes of kind ``tcp``, and ``control``, which is one whose target is the prober's own parent."""

from __future__ import annotations

import math
import socket
from typing import TYPE_CHECKING

from drkit.drill.probes.doors import Door
from drkit.drill.probes.port import ANSWERED, Failed, Reply
from drkit.drill.probes.streams import StreamLine
from drkit.drill.probes.wanted import Place, Tcp

if TYPE_CHECKING:
    from drkit.drill.probes.doors import Address, Ways
    from drkit.drill.probes.streams import Stream

_MOST_BYTES = 64 * 1024
_ECHO = "drkit\n"


class TcpKind:
    """Client of ``tcp`` probes.

    Args:
        timeout: seconds without a TCP acknowledgement after which a session counts as broken.
    """

    writes = False
    reopens = False

    def __init__(self, wanted: Tcp, ways: Ways, timeout: float) -> None:
        self._door = Door(wanted.connect, ways)
        self._say, self._expect = wanted.say.encode(), wanted.expect.encode()
        self._timeout = timeout

    async def open(self) -> TcpLine:
        stream = await self._door.connect()
        _notice_silence(stream.transport.get_extra_info("socket"), self._timeout)
        return TcpLine(stream, self._say, self._expect)


class TcpLine(StreamLine):
    """A TCP connection. With nothing to send, a request only checks that it is still open."""

    def __init__(self, stream: Stream, say: bytes, expect: bytes) -> None:
        super().__init__(stream)
        self._say, self._expect = say, expect

    async def ask(self, row: int | None) -> Reply:  # noqa: ARG002 - required by the protocol
        if self._say:
            self._stream.write(self._say)
        while self._expect not in self._stream.held:
            if len(self._stream.held) > _MOST_BYTES:
                raise Failed("unexpected response")
            await self._stream.more()
        self._stream.take()
        if not self._say:
            self._expect = b""  # a greeting is sent only once
        if self.ended:
            raise EOFError
        return ANSWERED


def control(where: Address, ways: Ways, timeout: float) -> TcpKind:
    """Return a client for the echo server in the prober's parent."""
    return TcpKind(Tcp(Place(*where), say=_ECHO, expect=_ECHO), ways, timeout)


def _notice_silence(connection: socket.socket, timeout: float) -> None:
    """Send a keepalive every second, so that an idle session detects a dead peer (tcp(7))."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, math.ceil(timeout * 1000))
