"""HTTP requests to the API server, with rate limiting and retries."""

from __future__ import annotations

import itertools
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

import urllib3
from urllib3.exceptions import HTTPError, NewConnectionError, SSLError

from drkit import __version__, process
from drkit.cluster.credentials import Identity
from drkit.errors import KubeUnreachable

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Mapping

    from urllib3 import BaseHTTPResponse

    from drkit.clock import Clock
    from drkit.cluster.kubeconfig import Access

ATTEMPTS: Final = 6
LONGEST_WAIT: Final = 30.0
"""Also caps ``Retry-After``."""
_FIRST_WAIT: Final = 0.2
LARGEST_BYTES: Final = 256 * 1024 * 1024
_BLOCK: Final = 256 * 1024
_UNAUTHORIZED: Final = 401
_TOO_MANY: Final = 429
_PASSING: Final = frozenset({_TOO_MANY, 502, 503, 504})
"""Status 500 is retried only for GET, because webhooks also reject writes with it."""


@dataclass(frozen=True)
class Limits:
    """Concurrency, rate, timeouts and retries of a client."""

    connections: int
    rate: float
    """Requests per second. Bursts may be twice as large."""
    connect_seconds: float = 10.0
    read_seconds: float = 60.0
    attempts: int = ATTEMPTS


POLITE: Final = Limits(connections=4, rate=50.0)
"""For a server in production use. kubectl allows 50 requests per second, with bursts of 300."""
ALONE: Final = Limits(connections=8, rate=5000.0)
"""For an idle server, such as a new cluster's, which throttles with 429 if necessary."""
PROMPT: Final = Limits(connections=8, rate=100.0, connect_seconds=1.0, read_seconds=3.0, attempts=1)
"""For callers that must detect an outage quickly and do their own retries."""


@dataclass(frozen=True)
class Answer:
    """An HTTP response from the API server."""

    status: int
    kind: str
    body: bytes


@dataclass(frozen=True)
class Connection:
    """The address and credentials for opening a WebSocket or a watch."""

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


class TooLarge(Exception):
    """The response body exceeded the size limit."""


class Pace:
    """A thread-safe rate limiter."""

    def __init__(self, rate: float, clock: Clock, pause: Callable[[float], None]) -> None:
        self._rate, self._clock, self._pause = rate, clock, pause
        self._lock = threading.Lock()
        self._free = 2 * rate
        self._at = clock.monotonic()

    def wait(self) -> None:
        """Block until the next request may be sent."""
        with self._lock:
            now = self._clock.monotonic()
            self._free = min(2 * self._rate, self._free + (now - self._at) * self._rate) - 1
            self._at = now
            delay = -self._free / self._rate
        if delay > 0:
            self._pause(delay)


def wait_before(attempt: int, retry_after: str) -> float:
    """Return the seconds to wait after ``attempt`` failed attempts."""
    seconds = float(retry_after) if retry_after.isdecimal() else _FIRST_WAIT * 2 ** (attempt - 1)
    return min(seconds, LONGEST_WAIT)


class Transport:
    """Sends requests to one API server. Thread-safe.

    Args:
        pause: sleeps for the given seconds, and raises ``KeyboardInterrupt`` if drkit is shutting down.
    """

    def __init__(
        self, access: Access, clock: Clock, pause: Callable[[float], None] = process.pause, limits: Limits = POLITE
    ) -> None:
        self._access, self._limits = access, limits
        self._parts = urlsplit(access.server)
        self._identity = Identity(access, clock)
        self._pace = Pace(limits.rate, clock, pause)
        self._pause = pause
        self._lock = threading.Lock()
        self._pool: urllib3.HTTPConnectionPool | None = None

    @property
    def server(self) -> str:
        return self._access.server

    @property
    def limits(self) -> Limits:
        return self._limits

    def connection(self) -> Connection:
        """Return the address and credentials for opening a streaming connection."""
        url = self._parts
        secure = url.scheme == "https"
        return Connection(
            url.hostname or "",
            url.port or (443 if secure else 80),
            url.path,
            self._identity.context() if secure else None,
            self._access.server_name or url.hostname or "",
            self._identity.headers(),
        )

    def close(self) -> None:
        """Close idle connections."""
        with self._lock:
            if self._pool is not None:
                self._pool.close()
                self._pool = None

    def request(
        self,
        method: str,
        path: str,
        *,
        headers: Mapping[str, str],
        body: bytes = b"",
        largest: int = LARGEST_BYTES,
        patient: bool = True,
    ) -> Answer:
        """Send a request, retrying transient errors unless ``retry`` is false.

        The request must be safe to repeat: GET, DELETE, an idempotent PATCH, or a POST that fails the second time.

        Raises:
            KubeUnreachable: no complete response arrived.
            ResponseTooLarge: the body exceeds ``max_bytes``.
        """
        renewed = False
        attempts = self._limits.attempts if patient else 1
        for attempt in itertools.count(1):
            is_last = attempt >= attempts
            try:
                response, retry_after = self._once(method, path, headers, body, largest)
            except (HTTPError, OSError) as error:
                if is_last or isinstance(error, SSLError):
                    raise self._unreachable(error) from error
                retry_after = ""
            else:
                if response.status == _UNAUTHORIZED and self._identity.renewable and not renewed:
                    renewed = True
                    self._identity.forget()
                    self.close()
                    continue
                transient = response.status in _PASSING or (response.status >= 500 and method == "GET")  # noqa: PLR2004 - HTTP
                if is_last or not transient:
                    return response
            self._pause(wait_before(attempt, retry_after))
        raise AssertionError  # the last attempt returns or raises

    def _once(
        self, method: str, path: str, headers: Mapping[str, str], body: bytes, largest: int
    ) -> tuple[Answer, str]:
        self._pace.wait()
        if process.ending():
            raise KeyboardInterrupt
        response = self._open_pool().urlopen(
            method,
            self._parts.path + path,
            body=body or None,
            headers={"User-Agent": f"drkit/{__version__}", **self._identity.headers(), **headers},
            retries=False,
            redirect=False,
            preload_content=False,
        )
        try:
            content = _read(response, largest)
        except BaseException:
            response.close()  # unread bytes would corrupt the next response
            raise
        finally:
            response.release_conn()
        content_type = response.headers.get("Content-Type", "")
        return Answer(response.status, content_type, content), response.headers.get("Retry-After", "")

    def _open_pool(self) -> urllib3.HTTPConnectionPool:
        with self._lock:
            if self._pool is None:
                self._pool = self._make_pool()
            return self._pool

    def _make_pool(self) -> urllib3.HTTPConnectionPool:
        host, port = self._parts.hostname or "", self._parts.port
        timeout = urllib3.Timeout(connect=self._limits.connect_seconds, read=self._limits.read_seconds)
        if self._parts.scheme == "http":
            return urllib3.HTTPConnectionPool(host, port, maxsize=self._limits.connections, block=True, timeout=timeout)
        return urllib3.HTTPSConnectionPool(
            host,
            port,
            maxsize=self._limits.connections,
            block=True,
            timeout=timeout,
            ssl_context=self._identity.context(),
            server_hostname=self._access.server_name or None,
        )

    def _unreachable(self, error: Exception) -> KubeUnreachable:
        message = str(error.args[0]) if error.args and not isinstance(error, OSError) else str(error)
        reason = message.partition("\n")[0] or type(error).__name__
        if isinstance(error, SSLError):
            hint = "check certificate-authority in cluster.kubeconfig and the names in the server's certificate"
        elif isinstance(error, NewConnectionError):
            hint = "check that k3s is running and that the address in cluster.kubeconfig is reachable from here"
        else:
            hint = "try again, and check the API server's log: journalctl -u k3s"
        return KubeUnreachable(f"the API at {self.server} is unreachable: {reason}", hint)


def _read(response: BaseHTTPResponse, largest: int) -> bytes:
    """Read the body. The limit applies after decompression, to stop compression bombs."""
    blocks: list[bytes] = []
    size = 0
    for block in response.stream(_BLOCK, decode_content=True):
        size += len(block)
        if size > largest:
            raise TooLarge
        blocks.append(block)
    return b"".join(blocks)
