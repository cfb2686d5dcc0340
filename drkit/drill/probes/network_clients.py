"""Clients for the probe kinds ``http``, ``kube-api``, ``tcp``, ``control`` and ``dns``."""

from __future__ import annotations

import math
import socket
import ssl
from collections.abc import Mapping
from contextlib import suppress
from urllib.parse import quote, urlsplit

import dns.exception
import dns.flags
import dns.message
import dns.rcode
import h11

from drkit import __version__
from drkit.cluster.kube.transport import HttpTransport
from drkit.cluster.tcp_banner import MAX_BANNER_BYTES, proxy_header
from drkit.common.clock import SystemClock
from drkit.drill.probes.client import (
    EMPTY_REPLY,
    Address,
    Dialer,
    ProbeReply,
    ProbeStream,
    RequestFailed,
    StreamConnection,
    TunnelAddresses,
    create_tls_context,
    sanitize_reason,
)
from drkit.drill.probes.prober_config import DnsRequest, HttpRequest, KubeApiRequest, ProbeAddress, TcpRequest

_MAX_HEADER_BYTES = 64 * 1024
_URL_SAFE_CHARACTERS = "%/?:@!$&'()*+,;=~[]"
"""Characters that need no escaping in a URL (RFC 3986), plus ``%`` to preserve existing escapes."""

_READYZ_PATH = "/readyz"
_READYZ_STATUSES = (200, 299)

_ECHO_PAYLOAD = "drkit\n"

_DNS_LENGTH_BYTES = 2
"""Size of the length prefix of each message over TCP (RFC 1035, 4.2.2)."""


class HttpProbeClient:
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
    reconnects = True

    def __init__(
        self,
        request: HttpRequest,
        tunnels: TunnelAddresses,
        *,
        context: ssl.SSLContext | None = None,
        server_name: str = "",
        headers: Mapping[str, str] | None = None,
    ) -> None:
        parts = urlsplit(request.url)
        secure = parts.scheme == "https"
        host = parts.hostname or ""
        self._dialer = Dialer(request.connect or ProbeAddress(host, parts.port or (443 if secure else 80)), tunnels)
        self._context = (context or create_tls_context(request.authority)) if secure else None
        self._server_name = (server_name or host) if secure else None
        self._accept = request.accept
        self._https_prefix = b"" if secure else f"https://{host}".encode()
        all_headers = {
            "Host": parts.netloc.rpartition("@")[2],
            "User-Agent": f"drkit/{__version__}",
            "Accept": "*/*",
            **(headers or {}),
        }
        target = quote((parts.path or "/") + (f"?{parts.query}" if parts.query else ""), safe=_URL_SAFE_CHARACTERS)
        try:
            self._request = h11.Request(method="GET", target=target, headers=list(all_headers.items()))
        except (h11.LocalProtocolError, UnicodeError) as error:
            raise ValueError(f"{request.url}: cannot build the request: {error}") from None

    async def open(self) -> HttpProbeConnection:
        stream = await self._dialer.connect(self._context, self._server_name)
        return HttpProbeConnection(stream, self._request, self._accept, self._https_prefix)


class HttpProbeConnection(StreamConnection):
    """A connection to a web server.

    Args:
        accept: the lowest and highest accepted status.
        https_prefix: the prefix of the same host's HTTPS URLs. Empty if this connection uses TLS.
    """

    def __init__(self, stream: ProbeStream, request: h11.Request, accept: tuple[int, int], https_prefix: bytes) -> None:
        super().__init__(stream)
        self._request = request
        self._accept = accept
        self._https_prefix = https_prefix
        self._state = h11.Connection(h11.CLIENT, max_incomplete_event_size=_MAX_HEADER_BYTES)

    @property
    def ended(self) -> bool:
        """Whether the server closed the connection or sent ``Connection: close``."""
        return super().ended or self._state.our_state is h11.MUST_CLOSE

    async def request(self, row: int | None) -> ProbeReply:  # noqa: ARG002 - required by the protocol
        try:
            if self._state.our_state is h11.DONE:
                self._state.start_next_cycle()
            head = self._state.send(self._request) or b""
            self._stream.write(head + (self._state.send(h11.EndOfMessage()) or b""))
            status, location = await self._read_response()
        except h11.RemoteProtocolError as error:
            # h11 has many messages for a truncated response, so check the stream instead.
            if self._stream.ended:
                raise EOFError from error
            raise RequestFailed(sanitize_reason(f"invalid HTTP: {error}")) from error
        first, last = self._accept
        if not first <= status <= last:
            raise RequestFailed(str(status))
        if self._https_prefix and location.lower().startswith(self._https_prefix):
            # An ingress sends this redirect even if its backend is down.
            raise RequestFailed(f"{status} to https")
        return EMPTY_REPLY

    async def _read_response(self) -> tuple[int, bytes]:
        """Read a complete response and return its status and ``Location`` header."""
        status = 0
        location = b""
        while True:
            event = self._state.next_event()
            if event is h11.NEED_DATA:
                await self._feed()
            elif isinstance(event, h11.Response):
                status = event.status_code
                location = dict(event.headers).get(b"location", b"")
            elif isinstance(event, h11.EndOfMessage):
                return status, location
            elif isinstance(event, h11.ConnectionClosed):
                raise EOFError

    async def _feed(self) -> None:
        """Pass received data to the parser. Empty data signals EOF, which terminates some responses."""
        if not self._stream.buffer and not self._stream.ended:
            with suppress(EOFError):
                await self._stream.receive()
        self._state.receive_data(self._stream.take())


def create_kube_api_client(request: KubeApiRequest, tunnels: TunnelAddresses) -> HttpProbeClient:
    """Return a client that checks whether an API server is ready.

    See https://kubernetes.io/docs/reference/using-api/health-checks/.

    Raises:
        ConfigurationError: the kubeconfig's credentials are unavailable or invalid.
    """
    connection = HttpTransport(request.access, SystemClock()).connection()
    return HttpProbeClient(
        HttpRequest(request.access.server + _READYZ_PATH, request.connect, accept=_READYZ_STATUSES),
        tunnels,
        context=connection.context,
        server_name=connection.server_name,
        headers=connection.headers,
    )


class TcpProbeClient:
    """Client of ``tcp`` probes.

    Args:
        timeout: seconds without a TCP acknowledgement after which a session counts as broken.
    """

    writes = False
    reconnects = False

    def __init__(self, request: TcpRequest, tunnels: TunnelAddresses, timeout: float) -> None:
        self._dialer = Dialer(request.connect, tunnels)
        self._payload = request.send.encode()
        self._expect = request.expect.encode()
        self._timeout = timeout
        self._request = request
        self._context = create_tls_context("") if request.server_name else None

    async def open(self) -> TcpProbeConnection:
        stream = await self._dialer.connect(self._context, self._request.server_name or None)
        if self._request.proxy_protocol:
            stream.write(proxy_header(*map(stream.transport.get_extra_info, ("sockname", "peername"))))
        _enable_keepalive(stream.transport.get_extra_info("socket"), self._timeout)
        return TcpProbeConnection(stream, self._payload, self._expect)


class TcpProbeConnection(StreamConnection):
    """A TCP connection. With nothing to send, a request only checks that it is still open."""

    def __init__(self, stream: ProbeStream, payload: bytes, expect: bytes) -> None:
        super().__init__(stream)
        self._payload = payload
        self._expect = expect

    async def request(self, row: int | None) -> ProbeReply:  # noqa: ARG002 - required by the protocol
        if self._payload:
            self._stream.write(self._payload)
        while self._expect not in self._stream.buffer:
            if len(self._stream.buffer) > MAX_BANNER_BYTES:
                raise RequestFailed("unexpected response")
            await self._stream.receive()
        self._stream.take()
        if not self._payload:
            self._expect = b""  # a greeting is sent only once
        if self.ended:
            raise EOFError
        return EMPTY_REPLY


def create_control_client(address: Address, tunnels: TunnelAddresses, timeout: float) -> TcpProbeClient:
    """Return a client for the echo server in the prober's parent."""
    return TcpProbeClient(
        TcpRequest(ProbeAddress(*address), send=_ECHO_PAYLOAD, expect=_ECHO_PAYLOAD), tunnels, timeout
    )


def _enable_keepalive(connection: socket.socket, timeout: float) -> None:
    """Send a keepalive every second, so that an idle session detects a dead peer (tcp(7))."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, math.ceil(timeout * 1000))


class DnsProbeClient:
    """Client of ``dns`` probes: looks up one name on one server and expects at least one record.

    It uses TCP, because an SSH tunnel cannot carry UDP. A server may close an idle connection at any time
    (RFC 7766, 6.2.3).
    """

    writes = False
    reconnects = True

    def __init__(self, request: DnsRequest, tunnels: TunnelAddresses) -> None:
        self._name = request.name
        self._dialer = Dialer(request.server, tunnels)

    async def open(self) -> DnsProbeConnection:
        return DnsProbeConnection(await self._dialer.connect(), self._name)


class DnsProbeConnection(StreamConnection):
    """A TCP connection to a DNS server."""

    def __init__(self, stream: ProbeStream, name: str) -> None:
        super().__init__(stream)
        self._name = name

    async def request(self, row: int | None) -> ProbeReply:  # noqa: ARG002 - required by the protocol
        query = dns.message.make_query(self._name, "A")
        wire = query.to_wire()
        self._stream.write(len(wire).to_bytes(_DNS_LENGTH_BYTES, "big") + wire)
        await self._stream.receive_at_least(_DNS_LENGTH_BYTES)
        size = int.from_bytes(self._stream.take(_DNS_LENGTH_BYTES), "big")
        await self._stream.receive_at_least(size)
        return _check_dns_response(query, self._stream.take(size))


def _check_dns_response(query: dns.message.Message, wire: bytes) -> ProbeReply:
    """Raise ``RequestFailed`` unless the response matches the query and contains a record."""
    try:
        response = dns.message.from_wire(wire, ignore_trailing=True)
    except dns.exception.DNSException as error:
        raise RequestFailed("invalid DNS") from error
    if not query.is_response(response):
        raise RequestFailed("unexpected response")
    if response.rcode() != dns.rcode.NOERROR:
        raise RequestFailed(dns.rcode.to_text(response.rcode()))
    if response.flags & dns.flags.TC:
        raise RequestFailed("truncated")
    if not response.answer:
        raise RequestFailed("no record")
    return EMPTY_REPLY
