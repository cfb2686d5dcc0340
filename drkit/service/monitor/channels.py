"""The two ways to reach the user: messages through Apprise, and pings to a dead man's switch over HTTP.

Apprise is a library that sends to e-mail, ntfy, Slack and other services, each configured by one URL.
URLs contain tokens, so they never appear in error messages.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Literal
from urllib.parse import urlsplit, urlunsplit

import urllib3

from drkit.common import process
from drkit.common.certificate_authorities import certificate_hint
from drkit.common.errors import ConfigurationError, DeliveryFailed
from drkit.common.redaction import mask, register_secret
from drkit.common.retries import Backoff, if_transient, is_transient_status, retry
from drkit.service.monitor.alerts import Notification

if TYPE_CHECKING:
    import apprise

PingSignal = Literal["start", "success", "fail"]
_TIMEOUT_SECONDS = 10.0
_ATTEMPTS = 3
_PAUSE_SECONDS = 0.5
_MIN_TOKEN_LENGTH = 16
"""Shorter URL components are ordinary words, such as ``services``."""
_SUFFIXES: dict[PingSignal, str] = {"start": "/start", "success": "", "fail": "/fail"}
_FIRST_ERROR_STATUS = 300
"""Redirects are not followed: they indicate a wrong URL."""


class _CertificateProblems(logging.Handler):
    """Drops Apprise's log, and collects advice about untrusted certificates.

    Apprise returns no reason for a failure. But it logs while it handles the exception, so a log handler can see that.
    """

    hints = ContextVar[set[str]]("certificate_hints")
    """Those of the current delivery. Apprise works in a copy of the context, so the value must be mutable."""

    def emit(self, _record: logging.LogRecord) -> None:
        error = sys.exception()
        if error is None:
            return

        hint = certificate_hint(error)
        if hint:
            self.hints.get(set()).add(hint)


_APPRISE_LOG = _CertificateProblems()


def _delivery_backoff() -> Backoff:
    return Backoff(attempts=_ATTEMPTS, first_pause=_PAUSE_SECONDS)


class AppriseServices:
    """Notification services, configured by Apprise URLs.

    Args:
        variable: the name to use in an error, such as ``NOTIFY_URL``. Empty if the URLs are from ``notify.urls``.

    Raises:
        ConfigurationError: Apprise is not installed or does not support a URL.
    """

    def __init__(self, urls: Sequence[str], *, variable: str = "") -> None:
        try:
            import apprise  # noqa: PLC0415 - optional and slow to import
        except ImportError as error:
            raise ConfigurationError(
                "notify.urls: messages are sent through Apprise, which is not installed",
                "pip install 'drkit[notify]', or use only notify.ping",
            ) from error

        # Apprise logs messages and URLs, even if logging is not configured.
        logger = logging.getLogger("apprise")
        logger.handlers = [_APPRISE_LOG]
        logger.propagate = False

        self.urls = urls
        self._kinds: dict[str, apprise.NotifyType] = {
            "failure": apprise.NotifyType.FAILURE,
            "missed": apprise.NotifyType.WARNING,
            "recovery": apprise.NotifyType.SUCCESS,
            "new": apprise.NotifyType.INFO,
        }

        # Each URL gets its own Apprise object, so that only the failed ones are retried.
        self._services: list[apprise.Apprise] = []
        asset = apprise.AppriseAsset(app_id="drkit", app_desc="drkit", app_url="", async_mode=False)
        for number, url in enumerate(urls):
            service = apprise.Apprise(asset=asset)
            if not service.add(url):
                origin = variable or f"notify.urls.{number}"
                raise ConfigurationError(
                    f"{origin}: not a valid Apprise URL",
                    "for e-mail, use mailtos://USER:PASSWORD@DOMAIN; the Apprise documentation has the other services",
                )
            self._services.append(service)

    def send(self, message: Notification) -> dict[int, str]:
        """Send to all services, with retries. Return the reason of each failure, by the index of its service."""
        pending = dict.fromkeys(range(len(self._services)), "")

        def deliver_pending() -> None:
            for number in list(pending):
                hints: set[str] = set()
                _APPRISE_LOG.hints.set(hints)
                if self._deliver(self._services[number], message):
                    del pending[number]
                else:
                    pending[number] = DeliveryFailed("delivery failed", "; ".join(hints)).message_with_hint

            if pending:
                raise DeliveryFailed("a notification was not delivered", transient=True)

        with suppress(DeliveryFailed):
            retry(deliver_pending, if_transient(_delivery_backoff()))
        return pending

    def _deliver(self, service: apprise.Apprise, message: Notification) -> bool:
        import apprise  # noqa: PLC0415 - see __init__

        return bool(
            service.notify(
                body=message.body,
                title=message.title,
                notify_type=self._kinds[message.kind],
                body_format=apprise.NotifyFormat.TEXT,
            )
        )

    def __len__(self) -> int:
        return len(self._services)


class PingClient:
    """A client for dead man's switches, which raise an alarm when success pings stop arriving."""

    def __init__(self) -> None:
        self._pool = urllib3.PoolManager(timeout=_TIMEOUT_SECONDS, retries=False)

    def ping(self, url: str, signal: PingSignal, body: str = "") -> str:
        """Signal the start, success or failure of a job. Return an error message, or an empty string.

        Args:
            url: a healthchecks.io-style URL; ``/start`` or ``/fail`` is appended to its path.
        """
        parts = urlsplit(url)
        address = urlunsplit(parts._replace(path=parts.path.rstrip("/") + _SUFFIXES[signal]))

        try:
            with process.cleaning_up():  # the failure of an interrupted job is reported during the shutdown
                retry(partial(self._post, address, body), if_transient(_delivery_backoff()))
        except DeliveryFailed as error:
            return error.message_with_hint
        return ""

    def _post(self, address: str, body: str) -> None:
        try:
            response = self._pool.request("POST", address, body=mask(body).encode(), redirect=False)
        except (urllib3.exceptions.HTTPError, ValueError) as error:
            hint = certificate_hint(error)
            raise DeliveryFailed(f"no response ({type(error).__name__})", hint, transient=not hint) from error

        if response.status >= _FIRST_ERROR_STATUS:
            raise DeliveryFailed(
                f"ping failed with HTTP {response.status}", transient=is_transient_status(response.status)
            )


def register_url_secrets(url: str) -> str:
    """Register the URL components that may be tokens for masking, and return the URL."""
    parts = urlsplit(url)
    candidates = (parts.password, parts.username, parts.path.strip("/"), *parts.path.split("/"), parts.query)

    for part in candidates:
        if part and len(part) >= _MIN_TOKEN_LENGTH:
            register_secret(part)
    return url
