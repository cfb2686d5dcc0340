"""Refresh credentials from token files and exec plugins."""

from __future__ import annotations

import json
import os
import ssl
import threading
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from drkit import process
from drkit.clock import from_text
from drkit.errors import ConfigurationError
from drkit.masking import register

if TYPE_CHECKING:
    from datetime import datetime

    from drkit.clock import Clock
    from drkit.cluster.kubeconfig import Access, Plugin

NOT_ACCEPTED = (
    "the credentials in cluster.kubeconfig are not accepted: renew them; "
    "in a pod, apply the CronJobs again to recreate the ServiceAccount"
)
_PLUGIN_SECONDS = 60.0
_TOKEN_FILE_SECONDS = 60.0
"""The interval at which token files are reread, as in client-go."""


@dataclass(frozen=True)
class _Fetched:

    token: str = field(default="", repr=False)
    certificate: bytes = b""
    key: bytes = field(default=b"", repr=False)
    expires: datetime | None = None
    read_again: float | None = None
    """Monotonic time."""


class Identity:
    """A thread-safe cache that refreshes credentials from token files and exec plugins."""

    def __init__(self, access: Access, clock: Clock) -> None:
        self._access = access
        self._clock = clock
        self._lock = threading.Lock()
        self._fetched: _Fetched | None = None

    @property
    def renewable(self) -> bool:
        return self._access.credentials.token_file is not None or self._access.credentials.plugin is not None

    def forget(self) -> None:
        with self._lock:
            self._fetched = None

    def headers(self) -> dict[str, str]:
        """Return the authentication headers.

        Raises:
            ConfigurationError: the token file or the plugin failed.
        """
        token = self._current().token
        return {"Authorization": f"Bearer {token}"} if token else {}

    def context(self) -> ssl.SSLContext:
        """Return a TLS context with the cluster's CA and the client certificate.

        Raises:
            ConfigurationError: a certificate or key is invalid, or the two do not match.
        """
        authority = self._access.authority
        try:
            context = ssl.create_default_context(cadata=authority.decode("ascii") if authority else None)
        except (ssl.SSLError, ValueError) as error:
            raise ConfigurationError(f"certificate-authority of {self._access.server}: expected PEM") from error
        # Many cluster CAs omit the key identifiers that newer Python versions require.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        current = self._current()
        if current.certificate:
            try:
                _load_pair(context, current.certificate, current.key)
            except (ssl.SSLError, ValueError) as error:
                raise ConfigurationError(
                    f"client-certificate and client-key for {self._access.server}: expected a pair, in PEM"
                ) from error
        return context

    def _current(self) -> _Fetched:
        with self._lock:
            if self._fetched is None or self._is_stale(self._fetched):
                self._fetched = self._fetch()
            return self._fetched

    def _is_stale(self, fetched: _Fetched) -> bool:
        if fetched.read_again is not None and self._clock.monotonic() >= fetched.read_again:
            return True
        return fetched.expires is not None and self._clock.now() >= fetched.expires

    def _fetch(self) -> _Fetched:
        configured = self._access.credentials
        if configured.token_file is not None:
            try:
                token = configured.token_file.read_text(encoding="utf-8").strip()
            except (OSError, UnicodeDecodeError) as error:
                raise ConfigurationError(f"tokenFile: {configured.token_file} cannot be read: {error}") from None
            refresh_at = self._clock.monotonic() + _TOKEN_FILE_SECONDS
            return _Fetched(register(token), configured.certificate, configured.key, read_again=refresh_at)
        if configured.plugin is not None and not configured.token and not configured.certificate:
            return _ask(configured.plugin)
        return _Fetched(configured.token, configured.certificate, configured.key)


def _load_pair(context: ssl.SSLContext, certificate: bytes, key: bytes) -> None:
    """Load the pair through an in-memory file, because OpenSSL reads keys only from files."""
    descriptor = os.memfd_create("client-certificate")
    try:
        view = memoryview(certificate.rstrip() + b"\n" + key)
        while view:
            view = view[os.write(descriptor, view) :]
        # The empty password turns a terminal prompt for an encrypted key into an error.
        context.load_cert_chain(f"/proc/self/fd/{descriptor}", password=lambda: b"")
    finally:
        os.close(descriptor)


def _ask(plugin: Plugin) -> _Fetched:
    request = {"apiVersion": plugin.api_version, "kind": "ExecCredential", "spec": {"interactive": False}}
    # The plugin does not inherit drkit's environment. The kubeconfig lists its variables under `env`.
    env = {
        **process.clean_environment(),
        **plugin.environment,
        "KUBERNETES_EXEC_INFO": json.dumps(request, separators=(",", ":")),
    }
    name = plugin.argv[0]
    try:
        result = process.run(plugin.argv, deadline=_PLUGIN_SECONDS, env=env)
    except FileNotFoundError as error:
        raise ConfigurationError(f"the credential plugin {name} was not found", plugin.hint) from error
    except (OSError, process.DeadlineExceeded) as error:
        raise ConfigurationError(f"the credential plugin {name} failed: {error}") from error
    if result.status != 0:
        raise ConfigurationError(
            f"the credential plugin {name} exited with {result.status}: {process.tail(result.stderr)}", plugin.hint
        )
    return _credential(name, result.stdout)


def _credential(name: str, printed: bytes) -> _Fetched:
    try:
        status: dict[str, Any] = json.loads(printed)["status"]
        expires = status.get("expirationTimestamp")
        credentials = _Fetched(
            register(status.get("token") or ""),
            (status.get("clientCertificateData") or "").encode(),
            register(status.get("clientKeyData") or "").encode(),
            from_text(expires) if expires else None,
        )
    except (ValueError, KeyError, TypeError, AttributeError):
        raise ConfigurationError(f"the credential plugin {name} printed no ExecCredential with a status") from None
    if not credentials.token and not (credentials.certificate and credentials.key):
        raise ConfigurationError(f"the credential plugin {name} returned neither a token nor a certificate and key")
    return credentials
