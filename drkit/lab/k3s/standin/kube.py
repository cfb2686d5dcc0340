"""HTTPS clients for the Kubernetes API and for a server's supervisor, and the join token format."""

from __future__ import annotations

import http.client
import json
import ssl
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from pathlib import Path

MERGE = "application/merge-patch+json"
_JSON = "application/json"
_SECONDS = 15.0
_NOT_FOUND = 404
_CONFLICT = 409
_FAILED = 400


class ApiError(Exception):
    """A failed API request. ``status`` is 0 if the API server was unreachable."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


class Kube:
    """An API client that uses a client certificate. Failed requests raise ``NodeApiError``."""

    def __init__(self, server: str, authority: Path, stem: Path) -> None:
        parts = urlsplit(server)
        self._host = parts.hostname or ""
        self._port = parts.port or 443
        self._context = ssl.create_default_context(cafile=str(authority))
        self._context.load_cert_chain(f"{stem}.crt", f"{stem}.key")

    def ready(self) -> bool:
        try:
            self._send("GET", "/readyz", None, _JSON)
        except ApiError:
            return False
        return True

    def get(self, path: str) -> dict[str, Any] | None:
        """Return the object at ``path``, or None if it does not exist."""
        try:
            return self._json("GET", path)
        except ApiError as error:
            if error.status == _NOT_FOUND:
                return None
            raise

    def list(self, path: str) -> list[dict[str, Any]]:
        """List a collection from the API server's cache, which may be slightly stale."""
        items = self._json("GET", f"{path}?resourceVersion=0").get("items")
        return items or []

    def create(self, path: str, body: dict[str, Any]) -> bool:
        """Create an object. Return False if it already exists."""
        try:
            self._json("POST", path, body)
        except ApiError as error:
            if error.status == _CONFLICT:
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

    def _json(self, method: str, path: str, body: dict[str, Any] | None = None, kind: str = _JSON) -> dict[str, Any]:
        document: dict[str, Any] = json.loads(self._send(method, path, body, kind))
        return document

    def _send(self, method: str, path: str, body: dict[str, Any] | None, kind: str) -> bytes:
        connection = http.client.HTTPSConnection(self._host, self._port, timeout=_SECONDS, context=self._context)
        try:
            connection.request(
                method,
                path,
                None if body is None else json.dumps(body),
                {"Content-Type": kind, "Accept": _JSON},
            )
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise ApiError(f"the API server at {self._host}:{self._port} is unreachable: {error}") from error
        finally:
            connection.close()
        if response.status >= _FAILED:
            raise ApiError(f"{method} {path}: {response.status} {content.decode(errors='replace')[:300]}", response.status)
        return content
