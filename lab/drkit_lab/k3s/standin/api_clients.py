"""HTTPS clients for the Kubernetes API and for a server's supervisor, and the join token format."""

from __future__ import annotations

import base64
import hashlib
import http.client
import json
import socket
import ssl
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from .components import SUPERVISOR_PORT
from .log import FatalError

MERGE = "application/merge-patch+json"
_JSON = "application/json"
_USER_AGENT = f"k3s-supervisor@{socket.gethostname()}"
"""Becomes the field manager of the stand-in's writes (k3s, pkg/util/client.go: GetUserAgent)."""
_API_TIMEOUT_SECONDS = 15.0
_WATCH_SECONDS = 600

_TOKEN_PREFIX = "K10"  # noqa: S105 - not a secret
_HASH_DIGITS = 64

_SUPERVISOR_TIMEOUT_SECONDS = 15.0
_CONNECT_SECONDS = 4.0
"""Short, because a powered-off server never responds and another one may be available."""


class NodeApiError(Exception):
    """A failed API request. ``status`` is 0 if the API server was unreachable."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


class NodeApiClient:
    """A Kubernetes client that logs in with ``<stem>.crt`` and ``<stem>.key``, and trusts the CA in ``authority``.

    Failed requests raise ``NodeApiError``.
    """

    def __init__(self, server: str, authority: Path, stem: Path) -> None:
        parts = urlsplit(server)
        self._host = parts.hostname or ""
        self._port = parts.port or 443

        self._context = ssl.create_default_context(cafile=str(authority))
        self._context.load_cert_chain(f"{stem}.crt", f"{stem}.key")

    def is_ready(self) -> bool:
        try:
            self._send("GET", "/readyz", None, _JSON)
        except NodeApiError:
            return False
        return True

    def get(self, path: str) -> dict[str, Any] | None:
        """Return the object at ``path``, or None if it does not exist."""
        try:
            return self._json("GET", path)
        except NodeApiError as error:
            if error.status == http.client.NOT_FOUND:
                return None
            raise

    def list(self, path: str) -> list[dict[str, Any]]:
        """List a collection from the API server's cache, which may be slightly stale."""
        items = self._json("GET", f"{path}?resourceVersion=0").get("items")
        return items or []

    def watch(self, path: str) -> Iterator[dict[str, Any]]:
        """Yield the objects of a collection, and then each one that is added or changed, until the watch ends."""
        connection = http.client.HTTPSConnection(
            self._host, self._port, timeout=_WATCH_SECONDS + _API_TIMEOUT_SECONDS, context=self._context
        )
        try:
            connection.request("GET", f"{path}?watch=true&timeoutSeconds={_WATCH_SECONDS}")
            response = connection.getresponse()
            if response.status != http.client.OK:
                raise NodeApiError(f"watching {path}: {response.status}", response.status)

            for event in map(json.loads, response):
                if event["type"] in {"ADDED", "MODIFIED"}:
                    yield event["object"]
        except (OSError, http.client.HTTPException, ValueError) as error:
            raise NodeApiError(f"the watch of {path} was interrupted: {error}") from error
        finally:
            connection.close()

    def create(self, path: str, body: dict[str, Any]) -> bool:
        """Create an object. Return False if it already exists."""
        try:
            self._json("POST", path, body)
        except NodeApiError as error:
            if error.status == http.client.CONFLICT:
                return False
            raise
        return True

    def patch(self, path: str, body: dict[str, Any]) -> None:
        """Merge ``body`` into an object."""
        self._json("PATCH", path, body, MERGE)

    def delete(self, path: str) -> None:
        """Delete an object if it exists."""
        if self.get(path) is not None:
            self._json("DELETE", path)

    def _json(
        self, method: str, path: str, body: dict[str, Any] | None = None, content_type: str = _JSON
    ) -> dict[str, Any]:
        document: dict[str, Any] = json.loads(self._send(method, path, body, content_type))
        return document

    def _send(self, method: str, path: str, body: dict[str, Any] | None, content_type: str) -> bytes:
        payload = None if body is None else json.dumps(body)
        headers = {"Content-Type": content_type, "Accept": _JSON, "User-Agent": _USER_AGENT}

        connection = http.client.HTTPSConnection(
            self._host, self._port, timeout=_API_TIMEOUT_SECONDS, context=self._context
        )
        try:
            connection.request(method, path, payload, headers)
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise NodeApiError(f"the API server at {self._host}:{self._port} is unreachable: {error}") from error
        finally:
            connection.close()

        if response.status >= http.client.BAD_REQUEST:
            reason = content.decode(errors="replace")[:300]
            raise NodeApiError(f"{method} {path}: {response.status} {reason}", response.status)

        return content


@dataclass(frozen=True)
class JoinToken:
    """A parsed token: ``K10<CA hash>::<user>:<password>``, or only a password (docs.k3s.io/cli/token)."""

    password: str
    user: str = ""
    ca_hash: str = ""


def ca_hash(certificate: bytes) -> str:
    """Return the hash of a PEM CA certificate as it appears in a token."""
    return hashlib.sha256(certificate).hexdigest()


def format_token(password: str, user: str, certificate: bytes) -> str:
    """Return a full token for a PEM CA certificate."""
    return f"{_TOKEN_PREFIX}{ca_hash(certificate)}::{user}:{password}"


def parse_token(text: str) -> JoinToken:
    """Parse a full or password-only token.

    Raises:
        FatalError: the token is empty or malformed.
    """
    text = text.strip()
    if not text:
        raise FatalError("failed to normalize token; it is empty")

    is_full_token = text.startswith(_TOKEN_PREFIX) and "::" in text
    if not is_full_token:
        return JoinToken(password=text)

    digest, _, credentials = text.removeprefix(_TOKEN_PREFIX).partition("::")
    user, _, password = credentials.partition(":")
    if not password or len(digest) != _HASH_DIGITS:
        raise FatalError(
            "failed to normalize token; must be in format K10<CA-HASH>::<USERNAME>:<PASSWORD> or <PASSWORD>"
        )

    return JoinToken(password=password, user=user, ca_hash=digest)


def check_ca_hash(token: JoinToken, certificate: bytes) -> None:
    """Raise ``FatalError`` if a CA certificate does not match the token's hash. A bare password accepts any CA."""
    if token.ca_hash and token.ca_hash != ca_hash(certificate):
        raise FatalError(f"token CA hash does not match the Cluster CA certificate hash: {token.ca_hash}")


class SupervisorUnavailable(Exception):
    """The supervisor is unreachable or not ready. The request can be retried."""


class SupervisorRejected(Exception):
    """The supervisor rejected the credentials."""


def supervisor_address(server: str) -> tuple[str, int]:
    """Return the supervisor's host and port for a ``server:`` URL, whose own port is the API server's.

    Raises:
        FatalError: the URL is invalid.
    """
    parts = urlsplit(server)
    if parts.scheme != "https" or not parts.hostname:
        raise FatalError(f"invalid server URL {server}: it must begin with https://")

    return parts.hostname, SUPERVISOR_PORT


@dataclass(frozen=True)
class SupervisorClient:
    """A client that trusts only the cluster's CA.

    Failed requests raise ``SupervisorUnavailable`` or ``SupervisorRejected``.
    """

    host: str
    port: int
    user: str
    password: str
    authority: bytes
    """The CA's certificate, as PEM."""
    timeout: float = _SUPERVISOR_TIMEOUT_SECONDS
    """The seconds to wait for a response once the connection is open."""

    def get(self, path: str) -> Any:
        """Send a GET request and parse the JSON response."""
        return json.loads(self.request("GET", path))

    def request(
        self, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None
    ) -> bytes:
        """Send a request and return the response body."""
        context = ssl.create_default_context(cadata=self.authority.decode())
        # The host may be a load balancer, so verify only the CA.
        context.check_hostname = False
        connection = http.client.HTTPSConnection(self.host, self.port, timeout=_CONNECT_SECONDS, context=context)

        credentials = base64.b64encode(f"{self.user}:{self.password}".encode()).decode()
        all_headers = {"Authorization": f"Basic {credentials}", **(headers or {})}
        return _exchange(connection, method, path, body, all_headers, timeout=self.timeout)


def connect_supervisor(server: str, token: str, user: str) -> SupervisorClient:
    """Fetch the cluster's CA, verify it against the token, and return a client.

    Args:
        user: ``server`` or ``node``. Used if the token contains no user.

    Raises:
        SupervisorUnavailable: the server is unreachable.
        FatalError: the CA does not match the token, or the token or URL is malformed.
    """
    host, port = supervisor_address(server)
    join_token = parse_token(token)

    unverified = ssl.create_default_context()
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE  # the fetched CA is checked against the token below
    connection = http.client.HTTPSConnection(host, port, timeout=_CONNECT_SECONDS, context=unverified)

    authority = _exchange(connection, "GET", "/cacerts", body=None, headers={})
    check_ca_hash(join_token, authority)

    return SupervisorClient(host, port, user=join_token.user or user, password=join_token.password, authority=authority)


def _exchange(
    connection: http.client.HTTPSConnection,
    method: str,
    path: str,
    body: bytes | None,
    headers: dict[str, str],
    *,
    timeout: float = _SUPERVISOR_TIMEOUT_SECONDS,
) -> bytes:
    """Send one request to a supervisor, close the connection, and return the response body."""
    url = f"https://{connection.host}:{connection.port}{path}"

    try:
        connection.connect()
        connection.sock.settimeout(timeout)
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        content = response.read()
    except (OSError, http.client.HTTPException) as error:
        raise SupervisorUnavailable(f"{url}: {error}") from error
    finally:
        connection.close()

    if response.status == http.client.OK:
        return content

    text = content.decode(errors="replace").strip()
    if response.status in {http.client.UNAUTHORIZED, http.client.FORBIDDEN}:
        raise SupervisorRejected(text)
    raise SupervisorUnavailable(f"{url}: {response.status} {text}")
