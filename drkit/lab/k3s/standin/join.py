"""How a joining node talks to a server's supervisor: over HTTPS, its token pinning the CA and being the password."""

from __future__ import annotations

import base64
import http.client
import json
import ssl
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from . import token as tokens
from .components import SUPERVISOR_PORT
from .problem import Fatal

_SECONDS = 15.0
_CONNECT_SECONDS = 4.0
"""Short, because a powered-off server never responds and another one may be available."""
_OK = 200
_FORBIDDEN = {401, 403}


class Unreachable(Exception):
    """The supervisor is unreachable or not ready. The request can be retried."""


class Rejected(Exception):
    """The supervisor rejected the credentials."""


def supervisor_of(server: str) -> tuple[str, int]:
    """Return the supervisor's host and port for a ``server:`` URL, whose own port is the API server's.

    Raises:
        FatalError: the URL is invalid.
    """
    parts = urlsplit(server)
    if parts.scheme != "https" or not parts.hostname:
        raise Fatal(f"invalid server URL {server}: it must begin with https://")
    return parts.hostname, SUPERVISOR_PORT


@dataclass(frozen=True)
class Client:
    """A client that trusts only the cluster's CA.

    Failed requests raise ``SupervisorUnavailable`` or ``SupervisorRejected``.
    """

    host: str
    port: int
    user: str
    password: str
    authority: bytes
    timeout: float = _SECONDS

    def get(self, path: str) -> Any:
        """Send a GET request and parse the JSON response."""
        return json.loads(self.ask("GET", path))

    def ask(self, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> bytes:
        """Send a request and return the response body."""
        context = ssl.create_default_context(cadata=self.authority.decode())
        # The host may be a load balancer, so verify only the CA.
        context.check_hostname = False
        credentials = base64.b64encode(f"{self.user}:{self.password}".encode()).decode()
        return _exchange(
            http.client.HTTPSConnection(self.host, self.port, timeout=_CONNECT_SECONDS, context=context),
            method,
            path,
            body,
            {"Authorization": f"Basic {credentials}", **(headers or {})},
            timeout=self.timeout,
        )


def connect(server: str, token: str, user: str) -> Client:
    """Fetch the cluster's CA, verify it against the token, and return a client.

    Args:
        user: ``server`` or ``node``. Used if the token contains no user.

    Raises:
        SupervisorUnavailable: the server is unreachable.
        FatalError: the CA does not match the token, or the token or URL is malformed.
    """
    host, port = supervisor_of(server)
    parsed = tokens.parse(token)
    unverified = ssl.create_default_context()
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE  # the fetched CA is checked against the token below
    authority = _exchange(
        http.client.HTTPSConnection(host, port, timeout=_CONNECT_SECONDS, context=unverified), "GET", "/cacerts", None, {}
    )
    tokens.check_pin(parsed, authority)
    return Client(host, port, parsed.user or user, parsed.password, authority)


def _exchange(
    connection: http.client.HTTPSConnection,
    method: str,
    path: str,
    body: bytes | None,
    headers: dict[str, str],
    *,
    timeout: float = _SECONDS,
) -> bytes:
    try:
        connection.connect()
        connection.sock.settimeout(timeout)
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        content = response.read()
    except (OSError, http.client.HTTPException) as error:
        raise Unreachable(f"https://{connection.host}:{connection.port}{path}: {error}") from error
    finally:
        connection.close()
    if response.status == _OK:
        return content
    text = content.decode(errors="replace").strip()
    if response.status in _FORBIDDEN:
        raise Rejected(text)
    raise Unreachable(f"https://{connection.host}:{connection.port}{path}: {response.status} {text}")
