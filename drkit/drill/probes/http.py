"""Clients for the probe kinds ``http``, ``kube-api``, ``tcp``, ``control`` and ``dns``."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import quote, urlsplit

import h11

from drkit import __version__
from drkit.drill.probes.doors import Door, plain
from drkit.drill.probes.port import ANSWERED, Failed, Reply
from drkit.drill.probes.streams import StreamLine, verified
from drkit.drill.probes.wanted import Http, Place

if TYPE_CHECKING:
    import ssl
    from collections.abc import Mapping

    from drkit.drill.probes.doors import Ways
    from drkit.drill.probes.streams import Stream

_LARGEST_HEAD = 64 * 1024
_KEPT = "%/?:@!$&'()*+,;=~[]"
"""Characters that need no escaping in a URL (RFC 3986), plus ``%`` to preserve existing escapes."""


class HttpKind:
    """Client of ``http`` probes: sends ``GET`` and expects a complete response with an accepted status.

    Args:
        context: overrides the TLS settings of ``request``.
        server_name: the name that the certificate must have. Defaults to the URL's host.
        headers: additional headers, which may contain credentials.

    Raises:
        LocalProberError: the host name cannot be resolved.
        ValueError: the certificate authority or the URL is invalid.
    """

    writes = False
    reopens = True

    def __init__(
        self,
        wanted: Http,
        ways: Ways,
        *,
        context: ssl.SSLContext | None = None,
        server_name: str = "",
        headers: Mapping[str, str] | None = None,
    ) -> None:
        parts = urlsplit(wanted.url)
        secure, host = parts.scheme == "https", parts.hostname or ""
        self._door = Door(wanted.connect or Place(host, parts.port or (443 if secure else 80)), ways)
        self._context = (context or verified(wanted.authority)) if secure else None
        self._server_name = (server_name or host) if secure else None
        self._accept = wanted.accept
        self._secured = b"" if secure else f"https://{host}".encode()
        all_headers = {
            "Host": parts.netloc.rpartition("@")[2],
            "User-Agent": f"drkit/{__version__}",
            "Accept": "*/*",
            **(headers or {}),
        }
        target = quote((parts.path or "/") + (f"?{parts.query}" if parts.query else ""), safe=_KEPT)
        try:
            self._request = h11.Request(method="GET", target=target, headers=list(all_headers.items()))
        except (h11.LocalProtocolError, UnicodeError) as error:
            raise ValueError(f"{wanted.url}: cannot build the request: {error}") from None

    async def open(self) -> HttpLine:
        stream = await self._door.connect(self._context, self._server_name)
        return HttpLine(stream, self._request, self._accept, self._secured)


class HttpLine(StreamLine):
    """A connection to a web server.

    Args:
        accept: the lowest and highest accepted status.
        https_prefix: the prefix of the same host's HTTPS URLs. Empty if this connection uses TLS.
    """

    def __init__(self, stream: Stream, request: h11.Request, accept: tuple[int, int], secured: bytes) -> None:
        super().__init__(stream)
        self._request, self._accept, self._secured = request, accept, secured
        self._state = h11.Connection(h11.CLIENT, max_incomplete_event_size=_LARGEST_HEAD)

    @property
    def ended(self) -> bool:
        """Whether the server closed the connection or sent ``Connection: close``."""
        return super().ended or self._state.our_state is h11.MUST_CLOSE

    async def ask(self, row: int | None) -> Reply:  # noqa: ARG002 - required by the protocol
        try:
            if self._state.our_state is h11.DONE:
                self._state.start_next_cycle()
            head = self._state.send(self._request) or b""
            self._stream.write(head + (self._state.send(h11.EndOfMessage()) or b""))
            status, location = await self._answer()
        except h11.RemoteProtocolError as error:
            # h11 has many messages for a truncated response, so check the stream instead.
            if self._stream.ended:
                raise EOFError from error
            raise Failed(plain(f"invalid HTTP: {error}")) from error
        first, last = self._accept
        if not first <= status <= last:
            raise Failed(str(status))
        if self._secured and location.lower().startswith(self._secured):
            # An ingress sends this redirect even if its backend is down.
            raise Failed(f"{status} to https")
        return ANSWERED

    async def _answer(self) -> tuple[int, bytes]:
        """Read a complete response and return its status and ``Location`` header."""
        status, location = 0, b""
        while True:
            event = self._state.next_event()
            if event is h11.NEED_DATA:
                await self._feed()
            elif isinstance(event, h11.Response):
                status, location = event.status_code, dict(event.headers).get(b"location", b"")
            elif isinstance(event, h11.EndOfMessage):
                return status, location
            elif isinstance(event, h11.ConnectionClosed):
                raise EOFError

    async def _feed(self) -> None:
        """Pass received data to the parser. Empty data signals EOF, which terminates some responses."""
        if not self._stream.held and not self._stream.ended:
            with suppress(EOFError):
                await self._stream.more()
        self._state.receive_data(self._stream.take())
