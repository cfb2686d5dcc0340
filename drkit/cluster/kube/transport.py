"""Requests and watches through the official Kubernetes client, with rate limiting and retries.

Responses stay raw, because the client's models drop unknown fields. The client itself retries only GET and HEAD.
"""

from __future__ import annotations

import logging
import re
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from urllib3 import HTTPResponse
from urllib3.exceptions import HTTPError, NewConnectionError, SSLError

from drkit import __version__
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.kubeconfig import ApiAccess, CredentialProvider, official_client
from drkit.common import process, retries, stall_timer
from drkit.common.certificate_authorities import find_certificate_error
from drkit.common.clock import Clock
from drkit.common.errors import DrkitError, KubeUnreachable
from drkit.common.text_format import join_host_port

ATTEMPTS: Final = 6
MAX_RETRY_SECONDS: Final = 30.0
"""The longest pause between two attempts, even if ``Retry-After`` asks for more."""
_FIRST_RETRY_SECONDS: Final = 0.2
_TRANSIENT_STATUSES: Final = frozenset({429, 502, 503, 504})
"""Retried for every method. Any other 5xx is retried only for GET, because webhooks also reject writes with 500."""

MAX_RESPONSE_BYTES: Final = 256 * 1024 * 1024
_MAX_ERROR_BYTES: Final = 1024 * 1024
_BLOCK_BYTES: Final = 256 * 1024

_DOT_SEGMENT: Final = re.compile(r"/\.(?=\.?(?:[/?]|$))")
"""The slash and the first dot of a path segment that is ``.`` or ``..``."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class RequestLimits:
    """Concurrency, rate, timeouts and retries of a client."""

    connections: int
    rate: float
    """Requests per second. Bursts may be twice as large."""
    connect_seconds: float = 10.0
    read_seconds: float = 60.0
    attempts: int = ATTEMPTS


DEFAULT_LIMITS: Final = RequestLimits(connections=4, rate=50.0)
"""For an API server in production use. kubectl allows 50 requests per second, with bursts of 300."""
BULK_LIMITS: Final = RequestLimits(connections=8, rate=5000.0)
"""For an idle API server, such as a new cluster's, which throttles with 429 if necessary."""
FAIL_FAST_LIMITS: Final = RequestLimits(connections=8, rate=100.0, connect_seconds=1.0, read_seconds=3.0, attempts=1)
"""For callers that must detect an outage quickly and do their own retries."""


@dataclass(frozen=True)
class KubeResponse:
    """An HTTP response from the API server."""

    status: int
    body: bytes


@dataclass(frozen=True)
class ApiEndpoint:
    """The address and credentials for opening a WebSocket or a probe connection."""

    host: str
    port: int
    prefix: str
    """The prefix of all paths: empty or ``/…``."""
    context: ssl.SSLContext | None
    """``None`` for plain HTTP on loopback."""
    server_name: str
    """The name for SNI and certificate verification."""
    headers: Mapping[str, str]
    """Secret: contains the current credentials."""


class ResponseTooLarge(Exception):
    """The response body exceeded the size limit."""


class StreamRefused(Exception):
    """An error response to a streaming request."""

    def __init__(self, response: KubeResponse) -> None:
        super().__init__(response.status)
        self.response = response


class TokenBucket:
    """A thread-safe rate limiter.

    The bucket gains ``rate`` tokens per second, and each request takes one. The balance may become negative: the
    request then waits until its token has been earned, so that waiting threads take turns.
    """

    def __init__(self, rate: float, clock: Clock, pause: Callable[[float], None]) -> None:
        self._rate = rate
        self._capacity = 2 * rate
        self._clock = clock
        self._pause = pause

        self._lock = threading.Lock()
        self._tokens = self._capacity
        self._updated_at = clock.monotonic()

    def wait(self) -> None:
        """Block until the next request may be sent."""
        with self._lock:
            now = self._clock.monotonic()
            earned = (now - self._updated_at) * self._rate
            self._tokens = min(self._capacity, self._tokens + earned)
            self._updated_at = now

            self._tokens -= 1
            delay = -self._tokens / self._rate

        if delay > 0:
            self._pause(delay)


def keepalive_options() -> list[tuple[int, int, int]]:
    """Return the socket options that drop an idle connection after 45 s without a keepalive reply.

    Unacknowledged data is still retransmitted for about 15 minutes (tcp_retries2 in tcp(7)), so a database load
    survives a network outage of several minutes.
    """
    return list(official_client().utils.keepalive.tcp_keepalive_socket_options(idle=15, interval=5, count=6))


def request_backoff(attempts: int) -> retries.Backoff:
    """Return the backoff for one request to an API server."""
    return retries.Backoff(attempts=attempts, first_pause=_FIRST_RETRY_SECONDS, longest_pause=MAX_RETRY_SECONDS)


class _Reply(NamedTuple):
    response: KubeResponse
    retry_after: str
    """The ``Retry-After`` header, or an empty string."""


class _TransientResponse(DrkitError):
    """Carries a response through ``retry``, which repeats only calls that raise."""

    def __init__(self, response: KubeResponse, retry_after: str) -> None:
        super().__init__(f"the API has answered with status {response.status}", transient=True)
        self.response = response
        self.retry_after = retries.parse_retry_after(retry_after)


class HttpTransport:
    """Sends requests to one API server. Thread-safe.

    Args:
        pause: sleeps for the given seconds, and raises ``KeyboardInterrupt`` if drkit is shutting down.
        name: replaces the URL in messages.
    """

    def __init__(
        self,
        access: ApiAccess,
        clock: Clock,
        pause: Callable[[float], None] = process.pause,
        limits: RequestLimits = DEFAULT_LIMITS,
        *,
        name: str = "",
    ) -> None:
        self.server = name or access.server
        self._access = access
        self._limits = limits
        self._url = urlsplit(access.server)
        self._credentials = CredentialProvider(access, clock)
        self._rate_limiter = TokenBucket(limits.rate, clock, pause)
        self._pause = pause

        self._lock = threading.Lock()
        self._client: Any = None  # the official ApiClient, created on first use

    def connection(self) -> ApiEndpoint:
        """Return the address and credentials for opening a streaming connection."""
        host = self._url.hostname or ""
        uses_tls = self._url.scheme == "https"
        default_port = 443 if uses_tls else 80

        return ApiEndpoint(
            host=host,
            port=self._url.port or default_port,
            prefix=self._url.path,
            context=self._credentials.ssl_context() if uses_tls else None,
            server_name=self._access.server_name or host,
            headers=self._credentials.headers(),
        )

    def close(self) -> None:
        """Close idle connections."""
        with self._lock:
            if self._client is not None:
                self._client.close()
                self._client = None

    def request(
        self,
        method: str,
        path: str,
        *,
        headers: Mapping[str, str],
        body: Object | bytes | None = None,
        max_bytes: int = MAX_RESPONSE_BYTES,
        retry: bool = True,
    ) -> KubeResponse:
        """Send a request, retrying transient errors unless ``retry`` is false.

        The request must be safe to repeat: GET, DELETE, an idempotent PATCH, or a POST that fails the second time.
        An error status is returned, not raised. After a 401, the credentials are renewed once if that is possible.

        Raises:
            KubeUnreachable: no complete response arrived.
            ResponseTooLarge: the body exceeds ``max_bytes``.
        """
        renewed = False

        def attempt() -> KubeResponse:
            nonlocal renewed
            try:
                response, retry_after = self._send(method, path, headers, body, max_bytes)
            except (HTTPError, OSError) as error:
                raise self._unreachable_error(error) from error

            if response.status == HTTPStatus.UNAUTHORIZED and self._credentials.renewable and not renewed:
                _log.info("renewing the credentials: the API server has rejected them")
                renewed = True
                self._credentials.invalidate()
                self.close()  # the pooled connections still use the old client certificate
                return attempt()

            failed_read = method == "GET" and response.status >= HTTPStatus.INTERNAL_SERVER_ERROR
            if failed_read or response.status in _TRANSIENT_STATUSES:
                raise _TransientResponse(response, retry_after)
            return response

        # This repeats the attempt after a _TransientResponse, and after a KubeUnreachable that is not final.
        backoff = request_backoff(self._limits.attempts if retry else 1)
        try:
            return retries.retry(attempt, retries.if_transient(backoff), pause=self._pause)
        except _TransientResponse as last:
            return last.response

    @contextmanager
    def stream(self, path: str) -> Iterator[HTTPResponse]:
        """Yield the response to a GET on a connection of its own. Timeouts apply only until the headers arrive.

        Raises:
            KubeUnreachable: the connection failed.
            StreamRefused: the API server returned an error.
        """
        with self._create_client() as client, ExitStack() as stack:
            try:
                response = stack.enter_context(self._call(client, "GET", path, {"Accept": "application/json"}, None))
                if response.status != HTTPStatus.OK:
                    raise StreamRefused(KubeResponse(response.status, response.read(_MAX_ERROR_BYTES)))
            except (HTTPError, OSError) as error:
                raise self._unreachable_error(error) from error

            if response.connection is not None and response.connection.sock is not None:
                response.connection.sock.settimeout(None)
            yield response

    def _send(
        self, method: str, path: str, headers: Mapping[str, str], body: Object | bytes | None, max_bytes: int
    ) -> _Reply:
        """Send a request once, and read the complete response.

        A response counts as progress for this thread's stall timer, which cancels work that has stalled.
        """
        self._rate_limiter.wait()
        stall_timer.raise_if_canceled()
        if process.is_stopping():
            raise KeyboardInterrupt

        with self._call(self._shared_client(), method, path, headers, body) as response:
            content = _read_body(response, max_bytes)

        stall_timer.note_progress()
        return _Reply(KubeResponse(response.status, content), response.headers.get("Retry-After", ""))

    @contextmanager
    def _call(
        self, client: Any, method: str, path: str, headers: Mapping[str, str], body: Object | bytes | None
    ) -> Iterator[HTTPResponse]:
        """Yield a response whose body is still unread. Afterwards, release its connection and log the request."""
        # Escape the dot, or the client would shorten /namespaces/shop/pods/.. to the path of the namespace itself.
        url = self._access.server + _DOT_SEGMENT.sub("/%2E", path)
        timeouts = (self._limits.connect_seconds, self._limits.read_seconds)

        started = time.monotonic()
        response = None
        try:
            all_headers = {"User-Agent": f"drkit/{__version__}", **self._credentials.headers(), **headers}
            response = client.call_api(method, url, all_headers, body, _request_timeout=timeouts).response
            yield response
        except official_client().client.ApiException as error:  # the client wraps TLS errors in this class
            raise SSLError(error.__context__) from error
        finally:
            if response is not None:
                response.close()  # drops the connection only if the body was not read to its end
                response.release_conn()

            outcome = "no response" if response is None else response.status
            _log.info("%s %s%s: %s in %.3f s", method, self._access.server, path, outcome, time.monotonic() - started)

    def _shared_client(self) -> Any:
        with self._lock:
            if self._client is None:
                self._client = self._create_client()
            return self._client

    def _create_client(self) -> Any:
        kubernetes = official_client()
        configuration = kubernetes.client.Configuration(
            host=self._access.server,
            tls_server_name=self._access.server_name,
            connection_pool_maxsize=self._limits.connections,
            socket_options=keepalive_options(),
            retries=False,  # also turns redirects off
            proxy="",  # ignore HTTPS_PROXY, as exec streams and tunnels do
        )
        client = kubernetes.client.ApiClient(configuration)

        # The configuration accepts a private key only as a file, and has no hard limit on connections.
        # So both are set on urllib3's pool directly.
        context = self._credentials.ssl_context() if self._url.scheme == "https" else None
        client.rest_client.pool_manager.connection_pool_kw.update(ssl_context=context, block=True)
        return client

    def _unreachable_error(self, error: Exception) -> KubeUnreachable:
        reason = _failure_reason(error)

        if isinstance(error, SSLError):
            hint = "check certificate-authority in cluster.kubeconfig and the names in the API server's certificate"
        elif isinstance(error, NewConnectionError):
            hint = "check that k3s is running and that the address in cluster.kubeconfig is reachable from here"
            hint += "; in a copy of k3s.yaml, replace 127.0.0.1 with the server's address"
        else:
            hint = "try again, and check the API server's log: journalctl -u k3s"

        # A retry cannot help if drkit rejects the certificate, or if the API server rejects drkit with a TLS alert.
        is_final = find_certificate_error(error) is not None or "_ALERT_" in reason
        return KubeUnreachable(f"the API at {self.server} is unreachable: {reason}", hint, final=is_final)


def _failure_reason(error: Exception) -> str:
    """Return one line about an error of urllib3 or of a socket."""
    if isinstance(error, NewConnectionError) and error.__cause__:  # its own text repeats the address
        message = str(error.__cause__)
    elif error.args and not isinstance(error, OSError):  # the first argument of an OSError is only its number
        message = str(error.args[0])
    else:
        message = str(error)

    first_line, _, _ = message.partition("\n")
    return first_line or type(error).__name__


def _read_body(response: HTTPResponse, max_bytes: int) -> bytes:
    """Read the body. The limit applies after decompression, to stop compression bombs."""
    blocks: list[bytes] = []
    size = 0
    for block in response.stream(_BLOCK_BYTES, decode_content=True):
        size += len(block)
        if size > max_bytes:
            raise ResponseTooLarge
        blocks.append(block)

    return b"".join(blocks)


def open_socket(endpoint: ApiEndpoint, timeout: float) -> socket.socket:
    """Open a TCP connection with keepalive, and with TLS if the endpoint uses it. The open socket has no timeout.

    Raises:
        OSError: the connection failed or took more than ``timeout`` seconds.
    """
    sock = socket.create_connection((endpoint.host, endpoint.port), timeout=timeout)

    try:
        for option in keepalive_options():
            sock.setsockopt(*option)
        if endpoint.context is not None:
            sock = endpoint.context.wrap_socket(sock, server_hostname=endpoint.server_name)
    except BaseException:
        sock.close()
        raise

    sock.settimeout(None)
    return sock


def shutdown_socket(sock: socket.socket) -> None:
    """Shut a connection down, so that readers get EOF. Thread-safe."""
    with suppress(OSError):
        socket.socket.shutdown(sock, socket.SHUT_RDWR)  # below TLS, whose state the reader may be using


def host_and_port(endpoint: ApiEndpoint) -> str:
    """Return ``host:port`` for use in a URL."""
    return join_host_port(endpoint.host, endpoint.port)
