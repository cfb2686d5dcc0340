"""Requests to the health URLs of ``drkit.yaml``, and to the cluster's public names.

Each request goes to an address that the caller chooses, with the URL's host name for HTTP and TLS. So a new cluster can
be checked before DNS points to it.

- ``check_health_url`` tells whether the site works at one address, as after a restore or an upgrade.
- ``describe_outage`` tells a restore whether to wait before it moves the load balancer to the new nodes.
- ``request_site`` gets the answer that a backup records, and ``compare_answer`` tells whether a site gives it again.
- ``probe_health_urls`` takes its addresses from DNS instead. It tells whether any cluster still serves users, as when a
  restore must be sure that the old cluster is off.

A ``tcp://`` or ``tls://`` URL is healthy if the service sends a configured text, its *banner*.
"""

from __future__ import annotations

import http.client
import socket
import ssl
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import cache, partial
from typing import NamedTuple
from urllib.parse import urlsplit

from drkit.cluster.tcp_banner import WrongBanner, proxy_header, require_banner
from drkit.common.values import Value
from drkit.config.health_section import HealthUrl

MAX_SITES = 50
"""Of those that drkit finds itself. A sample is enough in a cluster with one host name for each customer."""

_HTTP_SECONDS = 10.0
_HEALTHY_STATUSES = range(200, 400)
_HTTP_ERRORS = (OSError, http.client.HTTPException, ValueError)
_PARALLEL_REQUESTS = 16


class HealthEndpoint(NamedTuple):
    """A URL and one of the addresses of its host."""

    url: str
    address: str

    def __str__(self) -> str:
        # User information and query are left out, because they may hold credentials.
        parts = urlsplit(self.url)
        _user, _, host = parts.netloc.rpartition("@")
        return f"{parts.scheme}://{host}{parts.path} at {self.address}"


class _Answer(NamedTuple):
    status: int
    """The HTTP status. For a TCP service, the expected banner counts as 200, and another one as 500."""
    description: str


class SiteAnswer(Value):
    """How a site has answered a request, without following redirects."""

    url: str
    status: int
    has_valid_certificate: bool = False

    @property
    def is_healthy(self) -> bool:
        """Whether ``check_health_url`` would accept this answer."""
        is_trusted = self.has_valid_certificate or not self.url.startswith("https:")
        return is_trusted and self.status in _HEALTHY_STATUSES


def request_site(
    url: str, address: str, *, seconds: float = _HTTP_SECONDS, port: int = 0, proxy_protocol: bool = False
) -> SiteAnswer:
    """Request a URL from ``address``, or raise ``OSError``. An invalid certificate is a part of the answer.

    Args:
        port: replaces that of the URL for the connection.
        proxy_protocol: start with a PROXY header, as a load balancer may.
    """
    fetch_status = partial(_fetch_status, url, address, seconds=seconds, port=port, proxy_protocol=proxy_protocol)

    try:
        with suppress(ssl.SSLCertVerificationError):
            status = fetch_status()
            return SiteAnswer(url=url, status=status, has_valid_certificate=url.startswith("https:"))

        return SiteAnswer(url=url, status=fetch_status(verify=False))
    except (http.client.HTTPException, ValueError) as error:
        raise ConnectionError(f"no valid HTTP response ({type(error).__name__})") from error


def compare_answer(expected: SiteAnswer, addresses: Sequence[str], *, may_be_filtered: bool = False) -> str:
    """Return how a site differs from an earlier answer, or an empty string if it gives that at any address.

    Args:
        may_be_filtered: a firewall may drop this machine's packets, so a timeout is no difference.
    """
    problems = []
    for address in addresses:
        try:
            actual = request_site(expected.url, address)
        except OSError as error:
            if may_be_filtered and isinstance(error, TimeoutError):
                return ""

            problems.append(f"{expected.url} at {address}: {error}")
            continue

        if actual.status != expected.status:
            problems.append(f"{expected.url} at {address} answers {actual.status} instead of {expected.status}")
        elif expected.has_valid_certificate and not actual.has_valid_certificate:
            problems.append(f"{expected.url} at {address} no longer has a valid certificate")
        else:
            return ""

    return "; ".join(problems) or f"{expected.url}: no address to connect to"


def check_health_url(check: HealthUrl, address: str) -> str:
    """Request a URL from ``address`` and return the error; empty for a 2xx or 3xx status, or the expected banner."""
    try:
        answer = _request(check, address)
    except _HTTP_ERRORS as error:
        return f"{check.url} at {address}: {error!r}"

    if answer.status in _HEALTHY_STATUSES:
        return ""
    return f"{check.url} at {address} {answer.description}"


def check_any_address(check: HealthUrl, addresses: Sequence[str]) -> str:
    """Return the errors from all addresses, or an empty string if the URL is healthy at any of them."""
    problems = []
    for address in addresses:
        problem = check_health_url(check, address)
        if not problem:
            return ""
        problems.append(problem)

    return "; ".join(problems) or f"{check.url}: no address to connect to"


def probe_health_urls(checks: Iterable[HealthUrl]) -> tuple[HealthEndpoint, ...]:
    """Return the endpoints at which a cluster answers users now, healthy or not.

    Statuses from 502 up do not count: load balancers and CDNs send them when the cluster behind them is down. Nor does
    a TCP connection on which nothing arrives.
    """
    checks = list(checks)
    urls = [check.url for check in checks]

    probes = []
    with ThreadPoolExecutor(_PARALLEL_REQUESTS, "health") as pool:
        for check, addresses in zip(checks, pool.map(resolve_url, urls), strict=True):
            for address in addresses:
                responds = pool.submit(_cluster_responds, check, address)
                probes.append((HealthEndpoint(check.url, address), responds))

    return tuple(endpoint for endpoint, responds in probes if responds.result())


def working_urls(urls: Sequence[str]) -> list[str]:
    """Return those of the URLs that are healthy now, at an address that DNS has for them."""

    def find_problem(url: str) -> str:
        return check_any_address(HealthUrl(url=url), resolve_url(url))

    sample = urls[:MAX_SITES]
    with ThreadPoolExecutor(_PARALLEL_REQUESTS, "health") as pool:
        return [url for url, problem in zip(sample, pool.map(find_problem, sample), strict=True) if not problem]


def resolve_url(url: str) -> list[str]:
    """Return the addresses of the URL's host; none if its name cannot be resolved."""
    try:
        records = socket.getaddrinfo(urlsplit(url).hostname, None, type=socket.SOCK_STREAM)
    except _HTTP_ERRORS:
        return []

    return sorted({str(socket_address[0]) for *_, socket_address in records})


def _cluster_responds(check: HealthUrl, address: str) -> bool:
    try:
        return _request(check, address).status < http.client.BAD_GATEWAY
    except ssl.SSLCertVerificationError:
        return True  # a cluster with an expired certificate or a private CA is still running
    except _HTTP_ERRORS:
        return False


def _request(check: HealthUrl, address: str) -> _Answer:
    if not check.is_tcp:
        status = _fetch_status(check.url, address)
        return _Answer(status, f"answers {status}")

    try:
        require_banner(check, address, _HTTP_SECONDS)
    except WrongBanner as error:
        return _Answer(http.client.INTERNAL_SERVER_ERROR, str(error))
    return _Answer(http.client.OK, "")


def _fetch_status(
    url: str,
    address: str,
    *,
    seconds: float = _HTTP_SECONDS,
    verify: bool = True,
    port: int = 0,
    proxy_protocol: bool = False,
) -> int:
    parts = urlsplit(url)
    host = parts.hostname or ""
    _user, _, host_header = parts.netloc.rpartition("@")
    uses_tls = parts.scheme == "https"
    port = port or parts.port or (http.client.HTTPS_PORT if uses_tls else http.client.HTTP_PORT)

    path = parts.path or "/"
    if parts.query:
        path += f"?{parts.query}"

    with closing(http.client.HTTPConnection(host, port, timeout=seconds)) as connection:
        connection.sock = socket.create_connection((address, port), timeout=seconds)
        if proxy_protocol:
            connection.sock.sendall(proxy_header(connection.sock.getsockname(), connection.sock.getpeername()))
        if uses_tls:
            connection.sock = _tls_context(verify=verify).wrap_socket(connection.sock, server_hostname=host)

        connection.request("GET", path, headers={"Host": host_header, "Connection": "close"})
        return connection.getresponse().status


@cache
def _verifying_context(_authorities: ssl.DefaultVerifyPaths) -> ssl.SSLContext:
    """Read the authorities only once, because that takes longer than a request."""
    return ssl.create_default_context()


def _tls_context(*, verify: bool) -> ssl.SSLContext:
    if verify:
        return _verifying_context(ssl.get_default_verify_paths())

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
