"""The operator's Kubernetes API client and its leader election."""

from __future__ import annotations

import http.client
import json
import os
import ssl
from pathlib import Path
from typing import Any

_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_SECONDS = 10.0
_MERGE = "application/merge-patch+json"
_APPLY = "application/apply-patch+yaml"
_JSON = "application/json"
_NOT_FOUND = 404
_CONFLICT = 409
_FAILED = 400
MANAGER = "cnpg-stand-in"

Object = dict[str, Any]


class ApiError(Exception):
    """A failed API request. ``status`` is 0 if the API server was unreachable."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


class Kube:
    """An API client that uses the pod's service account. Failed requests raise ``OperatorApiError``."""

    def __init__(self) -> None:
        self._host = os.environ["KUBERNETES_SERVICE_HOST"]
        self._port = int(os.environ["KUBERNETES_SERVICE_PORT"])
        self._context = ssl.create_default_context(cafile=str(_ACCOUNT / "ca.crt"))
        self._connection: http.client.HTTPSConnection | None = None

    def get(self, path: str) -> Object | None:
        """Return the object at ``path``, or None if it does not exist."""
        try:
            return self._send("GET", path)
        except ApiError as error:
            if error.status == _NOT_FOUND:
                return None
            raise

    def list(self, path: str) -> list[Object]:
        return self._send("GET", path).get("items") or []

    def create(self, path: str, body: Object) -> bool:
        """Create an object. Return False if it already exists."""
        try:
            self._send("POST", path, body)
        except ApiError as error:
            if error.status == _CONFLICT:
                return False
            raise
        return True

    def replace(self, path: str, body: Object) -> bool:
        """Replace an object. Return False if its resource version is out of date."""
        try:
            self._send("PUT", path, body)
        except ApiError as error:
            if error.status == _CONFLICT:
                return False
            raise
        return True

    def apply(self, path: str, body: Object) -> None:
        """Apply an object server-side, forcing conflicts."""
        self._send("PATCH", f"{path}?fieldManager={MANAGER}&force=true", body, _APPLY)

    def patch(self, path: str, body: Object) -> None:
        """Merge ``body`` into an object."""
        self._send("PATCH", path, body, _MERGE)

    def delete(self, path: str) -> None:
        """Delete an object if it exists."""
        try:
            self._send("DELETE", path)
        except ApiError as error:
            if error.status != _NOT_FOUND:
                raise

    def _send(self, method: str, path: str, body: Object | None = None, kind: str = _JSON) -> Object:
        headers = {"Authorization": f"Bearer {(_ACCOUNT / 'token').read_text().strip()}", "Content-Type": kind}
        data = None if body is None else json.dumps(body)
        try:
            if self._connection is None:
                self._connection = http.client.HTTPSConnection(
                    self._host, self._port, timeout=_SECONDS, context=self._context
                )
            self._connection.request(method, path, data, {**headers, "Accept": _JSON})
            response = self._connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            if self._connection is not None:
                self._connection.close()
            self._connection = None
            raise ApiError(f"the API server at {self._host}:{self._port} is unreachable: {error!r}") from error
        if response.status >= _FAILED:
            raise ApiError(f"{method} {path}: {response.status} {content.decode(errors='replace')[:400]}", response.status)
        document: Object = json.loads(content)
        return document
