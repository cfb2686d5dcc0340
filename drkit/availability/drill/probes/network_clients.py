"""Clients for the probe kinds ``http``, ``kube-api``, ``tcp``, ``control`` and ``dns``.

They run in the *prober*, the child process that sends requests during a drill. The ``control`` probe only reaches an
echo server in the parent process, so its failure shows a problem of this machine.

Each protocol has a client, which knows the target and opens connections, and a connection, which sends one request at a
time. ``ProbeClient`` and ``ProbeConnection`` in ``client.py`` document their members. HTTP uses h11, which encodes and
parses messages but does no I/O of its own.
"""

from __future__ import annotations

import math
import socket
import ssl
from collections.abc import Mapping
from contextlib import suppress
from http import HTTPStatus
from urllib.parse import quote, urlsplit

import dns.exception
import dns.flags
import dns.message
import dns.rcode
import h11

from drkit import __version__
from drkit.availability.drill.probes.client import (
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
from drkit.availability.drill.probes.prober_config import (
    DnsRequest,
    HttpRequest,
    KubeApiRequest,
    ProbeAddress,
    TcpRequest,
)
from drkit.availability.drill.record import FailureKind
from drkit.cluster.kube.transport import HttpTransport
from drkit.cluster.tcp_banner import MAX_BANNER_BYTES, proxy_header
from drkit.common.clock import SystemClock

_HTTP_PORT = 80
_HTTPS_PORT = 443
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
        url = urlsplit(request.url)
        host = url.hostname or ""
        uses_tls = url.scheme == "https"

        default_port = _HTTPS_PORT if uses_tls else _HTTP_PORT
        address = request.connect or ProbeAddress(host, url.port or default_port)
        self._dialer = Dialer(address, tunnels)

        self._context: ssl.SSLContext | None = None
        self._server_name: str | None = None
        self._https_prefix = b""
        if uses_tls:
            self._context = context or create_tls_context(request.authority)
            self._server_name = server_name or host
        else:
            self._https_prefix = f"https://{host}".encode()

        self._request = _build_get_request(request.url, headers or {})
        self._accept = request.accept

    async def open(self) -> HttpProbeConnection:
        stream = await self._dialer.connect(self._context, self._server_name)
        return HttpProbeConnection(stream, self._request, self._accept, self._https_prefix)


def _build_get_request(url: str, extra_headers: Mapping[str, str]) -> h11.Request:
    parts = urlsplit(url)
    _credentials, _, host_and_port = parts.netloc.rpartition("@")
    headers = {
        "Host": host_and_port,
        "User-Agent": f"drkit/{__version__}",
        "Accept": "*/*",
        **extra_headers,
    }

    target = parts.path or "/"
    if parts.query:
        target += f"?{parts.query}"
    escaped_target = quote(target, safe=_URL_SAFE_CHARACTERS)

    try:
        return h11.Request(method="GET", target=escaped_target, headers=list(headers.items()))
    except (h11.LocalProtocolError, UnicodeError) as error:
        raise ValueError(f"{url}: cannot build the request: {error}") from None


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
        self._http = h11.Connection(h11.CLIENT, max_incomplete_event_size=_MAX_HEADER_BYTES)

    @property
    def ended(self) -> bool:
        """Whether the web server closed the connection or sent ``Connection: close``."""
        return super().ended or self._http.our_state is h11.MUST_CLOSE

    async def request(self, row: int | None) -> ProbeReply:  # noqa: ARG002 - required by the protocol
        try:
            self._send_request()
            status, location = await self._read_response()
        except h11.RemoteProtocolError as error:
            # h11 has many messages for a truncated response, so check the stream instead.
            if self._stream.ended:
                raise EOFError from error
            raise RequestFailed(sanitize_reason(f"invalid HTTP: {error}")) from error

        lowest, highest = self._accept
        if not lowest <= status <= highest:
            raise http_failure(status)

        # A redirect to HTTPS proves nothing: an ingress sends it even if its backend is down.
        if self._https_prefix and location.lower().startswith(self._https_prefix):
            raise RequestFailed(f"{status} to https", FailureKind.REJECTED)

        return EMPTY_REPLY

    def _send_request(self) -> None:
        is_reused = self._http.our_state is h11.DONE
        if is_reused:
            self._http.start_next_cycle()

        head = self._http.send(self._request) or b""
        end = self._http.send(h11.EndOfMessage()) or b""
        self._stream.write(head + end)

    async def _read_response(self) -> tuple[int, bytes]:
        """Read a complete response and return its status and ``Location`` header."""
        status = 0
        location = b""

        while True:
            event = self._http.next_event()
            if event is h11.NEED_DATA:
                await self._feed_parser()
            elif isinstance(event, h11.Response):
                status = event.status_code
                location = dict(event.headers).get(b"location", b"")
            elif isinstance(event, h11.EndOfMessage):
                return status, location
            elif isinstance(event, h11.ConnectionClosed):
                raise EOFError

    async def _feed_parser(self) -> None:
        """Pass received data to the parser. Empty data signals EOF, which terminates some responses."""
        if not self._stream.buffer and not self._stream.ended:
            with suppress(EOFError):
                await self._stream.receive()

        self._http.receive_data(self._stream.take())


def create_kube_api_client(request: KubeApiRequest, tunnels: TunnelAddresses) -> HttpProbeClient:
    """Return a client that checks whether an API server is ready.

    See https://kubernetes.io/docs/reference/using-api/health-checks/.

    Raises:
        ConfigurationError: the kubeconfig's credentials are unavailable or invalid.
    """
    connection = HttpTransport(request.access, SystemClock()).connection()
    readyz = HttpRequest(url=request.access.server + _READYZ_PATH, connect=request.connect, accept=_READYZ_STATUSES)

    return HttpProbeClient(
        readyz,
        tunnels,
        context=connection.context,
        server_name=connection.server_name,
        headers=connection.headers,
    )


def http_failure(status: int) -> RequestFailed:
    """Return the failure for a status that the probe does not accept.

    Its kind limits the causes that the judge considers. ``APPLICATION`` rules out the load balancer, and ``REJECTED``
    rules out any failover. A failure without a kind, such as 503, fits every cause.
    """
    if status == HTTPStatus.INTERNAL_SERVER_ERROR:
        return RequestFailed(str(status), FailureKind.APPLICATION)

    # An ingress may send 404 for a Service without endpoints.
    may_be_outage = status in {HTTPStatus.NOT_FOUND, HTTPStatus.REQUEST_TIMEOUT}
    if HTTPStatus.OK <= status < HTTPStatus.INTERNAL_SERVER_ERROR and not may_be_outage:
        return RequestFailed(str(status), FailureKind.REJECTED)

    return RequestFailed(str(status))


class TcpProbeClient:
    """Client of ``tcp`` probes: connects, optionally sends a text, and waits for the expected text.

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
        self._context = create_tls_context() if request.server_name else None

    async def open(self) -> TcpProbeConnection:
        stream = await self._dialer.connect(self._context, self._request.server_name or None)

        if self._request.proxy_protocol:
            source = stream.transport.get_extra_info("sockname")
            destination = stream.transport.get_extra_info("peername")
            stream.write(proxy_header(source, destination))

        _enable_keepalive(stream.transport.get_extra_info("socket"), self._timeout)
        return TcpProbeConnection(stream, self._payload, self._expect)


class TcpProbeConnection(StreamConnection):
    """A TCP connection. With nothing to send, requests after the greeting only check that it is still open."""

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

        self._stream.take()  # this response must not satisfy the next request
        if not self._payload:
            self._expect = b""  # the peer sends its greeting only once, and b"" is in every buffer

        if self.ended:
            raise EOFError
        return EMPTY_REPLY


def create_control_client(address: Address, tunnels: TunnelAddresses, timeout: float) -> TcpProbeClient:
    """Return a client for the echo server in the prober's parent."""
    host, port = address
    echo = TcpRequest(ProbeAddress(host, port), send=_ECHO_PAYLOAD, expect=_ECHO_PAYLOAD)
    return TcpProbeClient(echo, tunnels, timeout)


def _enable_keepalive(connection: socket.socket, timeout: float) -> None:
    """Send a keepalive every second, so that an idle session detects a dead peer (tcp(7))."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)

    timeout_milliseconds = math.ceil(timeout * 1000)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_milliseconds)


class DnsProbeClient:
    """Client of ``dns`` probes: looks up one name on one DNS server and expects at least one record.

    It uses TCP, because an SSH tunnel cannot carry UDP. A DNS server may close an idle connection at any time
    (RFC 7766, 6.2.3).
    """

    writes = False
    reconnects = True

    def __init__(self, request: DnsRequest, tunnels: TunnelAddresses) -> None:
        self._name = request.name
        self._dialer = Dialer(request.server, tunnels)

    async def open(self) -> DnsProbeConnection:
        stream = await self._dialer.connect()
        return DnsProbeConnection(stream, self._name)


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

        _check_dns_response(query, self._stream.take(size))
        return EMPTY_REPLY


def _check_dns_response(query: dns.message.Message, wire: bytes) -> None:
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
