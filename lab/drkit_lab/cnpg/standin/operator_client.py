"""The operator's Kubernetes API client and its leader election."""

from __future__ import annotations

import http.client
import json
import os
import ssl
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

_SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_TIMEOUT_SECONDS = 10.0
_MERGE = "application/merge-patch+json"
_APPLY = "application/apply-patch+yaml"
_JSON = "application/json"
FIELD_MANAGER = "cnpg-stand-in"

Object = dict[str, Any]

LEASE_SECONDS = 15
"""How long the operator's Lease must stay unchanged before another pod takes it."""
RENEW_SECONDS = 10.0
"""How long after its last renewal a leader keeps working while its requests fail."""
RETRY_SECONDS = 2.0
"""The shortest interval between two renewals."""
LEASE_NAME = "cnpg-stand-in"


class OperatorApiError(Exception):
    """A failed API request. ``status`` is 0 if the API server was unreachable."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


class OperatorClient:
    """An API client that uses the pod's service account. Failed requests raise ``OperatorApiError``."""

    def __init__(self) -> None:
        self._host = os.environ["KUBERNETES_SERVICE_HOST"]
        self._port = int(os.environ["KUBERNETES_SERVICE_PORT"])
        self._context = ssl.create_default_context(cafile=str(_SERVICE_ACCOUNT / "ca.crt"))
        self._connection: http.client.HTTPSConnection | None = None

    def get(self, path: str) -> Object | None:
        """Return the object at ``path``, or None if it does not exist."""
        try:
            return self._send("GET", path)
        except OperatorApiError as error:
            if error.status == http.client.NOT_FOUND:
                return None
            raise

    def list(self, path: str) -> list[Object]:
        return self._send("GET", path).get("items") or []

    def create(self, path: str, body: Object) -> bool:
        """Create an object. Return False if it already exists."""
        try:
            self._send("POST", path, body)
        except OperatorApiError as error:
            if error.status == http.client.CONFLICT:
                return False
            raise
        return True

    def replace(self, path: str, body: Object) -> bool:
        """Replace an object. Return False if its resource version is out of date."""
        try:
            self._send("PUT", path, body)
        except OperatorApiError as error:
            if error.status == http.client.CONFLICT:
                return False
            raise
        return True

    def apply(self, path: str, body: Object) -> None:
        """Apply an object server-side, forcing conflicts."""
        self._send("PATCH", f"{path}?fieldManager={FIELD_MANAGER}&force=true", body, _APPLY)

    def patch(self, path: str, body: Object) -> None:
        """Merge ``body`` into an object."""
        self._send("PATCH", path, body, _MERGE)

    def delete(self, path: str) -> None:
        """Delete an object if it exists."""
        try:
            self._send("DELETE", path)
        except OperatorApiError as error:
            if error.status != http.client.NOT_FOUND:
                raise

    def _send(self, method: str, path: str, body: Object | None = None, content_type: str = _JSON) -> Object:
        """Send a request on the shared connection. If that breaks, the next request opens a new one."""
        token = (_SERVICE_ACCOUNT / "token").read_text().strip()
        headers = {"Authorization": f"Bearer {token}", "Content-Type": content_type, "Accept": _JSON}
        data = None if body is None else json.dumps(body)

        try:
            if self._connection is None:
                self._connection = http.client.HTTPSConnection(
                    self._host, self._port, timeout=_TIMEOUT_SECONDS, context=self._context
                )

            self._connection.request(method, path, data, headers)
            response = self._connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            if self._connection is not None:
                self._connection.close()
            self._connection = None
            raise OperatorApiError(f"the API server at {self._host}:{self._port} is unreachable: {error!r}") from error

        if response.status >= http.client.BAD_REQUEST:
            reason = content.decode(errors="replace")[:400]
            raise OperatorApiError(f"{method} {path}: {response.status} {reason}", response.status)

        document: Object = json.loads(content)
        return document


class LeaderElection:
    """Lease-based leader election with the real operator's timing and flags.

    A leader that cannot renew its lease within the deadline stops before another pod may take over. See
    https://pkg.go.dev/k8s.io/client-go/tools/leaderelection.
    """

    def __init__(self, kube: OperatorClient, namespace: str, identity: str, arguments: Sequence[str] = ()) -> None:
        flags: dict[str, str] = {}
        for argument in arguments:
            name, _, value = argument.partition("=")
            flags[name] = value

        self._lease_seconds = int(flags.get("--leader-lease-duration", LEASE_SECONDS))
        self._renew_seconds = float(flags.get("--leader-renew-deadline", RENEW_SECONDS))
        self._kube = kube
        self._leases = f"/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases"
        self._identity = identity

        self._renewed_at: float | None = None
        """When this pod last renewed the lease (monotonic), or None if it is not the leader."""
        self._last_renew_time = ""
        """The lease's ``renewTime`` as this pod last read it."""
        self._last_change_at = 0.0
        """When this pod first read that value (monotonic)."""

    def acquire_or_renew(self) -> bool:
        """Acquire or renew the lease if that is due, and return whether this pod is the leader."""
        now = time.monotonic()
        if self._renewed_at is not None and now - self._renewed_at < RETRY_SECONDS:
            return True

        try:
            acquired = self._try_acquire(now)
        except OperatorApiError:
            return self._renewed_at is not None and now - self._renewed_at < self._renew_seconds

        self._renewed_at = now if acquired else None
        return acquired

    def _try_acquire(self, now: float) -> bool:
        lease = self._kube.get(f"{self._leases}/{LEASE_NAME}")
        if lease is None:
            return self._kube.create(self._leases, self._lease({}))

        spec = lease.get("spec", {})
        holder = spec.get("holderIdentity") or ""
        renewed = spec.get("renewTime") or ""

        # Measure expiry on this pod's clock, because the holder's clock may differ.
        if renewed != self._last_renew_time:
            self._last_renew_time = renewed
            self._last_change_at = now

        is_held_by_another = holder not in {"", self._identity}
        has_expired = now - self._last_change_at >= self._lease_seconds
        if is_held_by_another and not has_expired:
            return False

        return self._kube.replace(f"{self._leases}/{LEASE_NAME}", self._lease(lease["metadata"]))

    def _lease(self, metadata: dict[str, Any]) -> dict[str, Any]:
        return {
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": LEASE_NAME, "resourceVersion": metadata.get("resourceVersion")},
            "spec": {
                "holderIdentity": self._identity,
                "leaseDurationSeconds": self._lease_seconds,
                "renewTime": datetime.now(tz=UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
            },
        }
