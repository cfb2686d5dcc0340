"""Delivery of notifications through Apprise and of pings over HTTP, with a queue for undelivered alerts.

URLs contain tokens, so they never appear in error messages.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Literal
from urllib.parse import urlsplit, urlunsplit

import urllib3

from drkit import process
from drkit.errors import ConfigurationError
from drkit.masking import mask, register

if TYPE_CHECKING:
    from collections.abc import Sequence

    import apprise

    from drkit.observe.notify.news import Message

Signal = Literal["start", "success", "fail"]
_DEADLINE = 10.0
_TRIES = 3
_PAUSE_SECONDS = 1.0
_TOKEN = 16
"""Shorter URL components are ordinary words, such as ``services``."""
_SUFFIXES: dict[Signal, str] = {"start": "/start", "success": "", "fail": "/fail"}
_REFUSED = 300
"""Redirects are not followed: they indicate a wrong URL."""


class AppriseServices:
    """Notification services, configured by Apprise URLs.

    Raises:
        ConfigurationError: Apprise is not installed or does not support a URL.
    """

    def __init__(self, urls: Sequence[str]) -> None:
        try:
            import apprise  # noqa: PLC0415 - optional and slow to import
        except ImportError as error:
            raise ConfigurationError(
                "notify.urls: messages are sent through Apprise, which is not installed",
                "pip install 'drkit[notify]', or use only notify.ping",
            ) from error
        # Apprise logs messages and URLs, even if logging is not configured.
        logger = logging.getLogger("apprise")
        logger.handlers = [logging.NullHandler()]
        logger.propagate = False
        self._services: list[apprise.Apprise] = []
        asset = apprise.AppriseAsset(app_id="drkit", app_desc="drkit", app_url="")
        self._kinds: dict[str, apprise.NotifyType] = {
            "failure": apprise.NotifyType.FAILURE,
            "missed": apprise.NotifyType.WARNING,
            "recovery": apprise.NotifyType.SUCCESS,
        }
        for number, url in enumerate(urls):
            service = apprise.Apprise(asset=asset)
            if not service.add(url):
                raise ConfigurationError(
                    f"notify.urls.{number}: not a valid Apprise URL",
                    "see the Apprise documentation for the URL format of your service",
                )
            self._services.append(service)

    def send(self, message: Message) -> list[str]:
        """Send to all services, with retries. Return an error message for each service that failed."""
        failed = [number for number, service in enumerate(self._services) if not self._takes(service, message)]
        for attempt in range(1, _TRIES):
            if failed:
                process.pause(_PAUSE_SECONDS * attempt)
                failed = [number for number in failed if not self._takes(self._services[number], message)]
        return [f"notify.urls.{number}: delivery failed" for number in failed]

    def _takes(self, service: apprise.Apprise, message: Message) -> bool:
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


class Pings:
    """A client for dead man's switches, which raise an alarm when success pings stop arriving."""

    def __init__(self) -> None:
        retries = urllib3.Retry(
            total=_TRIES - 1,
            backoff_factor=0.5,
            status_forcelist={429, 500, 502, 503, 504},
            allowed_methods=None,
            raise_on_status=False,
            respect_retry_after_header=False,
        )
        self._pool = urllib3.PoolManager(timeout=_DEADLINE, retries=retries)

    def ping(self, url: str, signal: Signal, body: str = "") -> str:
        """Signal the start, success or failure of a job. Return an error message, or an empty string.

        Args:
            url: a healthchecks.io-style URL; ``/start`` or ``/fail`` is appended to its path.
        """
        parts = urlsplit(url)
        address = urlunsplit(parts._replace(path=parts.path.rstrip("/") + _SUFFIXES[signal]))
        try:
            response = self._pool.request("POST", address, body=mask(body).encode(), redirect=False)
        except (urllib3.exceptions.HTTPError, ValueError) as error:
            return f"no response ({type(error).__name__})"
        return f"ping failed with HTTP {response.status}" if response.status >= _REFUSED else ""


def secret_parts(url: str) -> str:
    """Register the URL components that may be tokens for masking, and return the URL."""
    parts = urlsplit(url)
    for part in (parts.password, parts.username, parts.path.strip("/"), *parts.path.split("/"), parts.query):
        if part and len(part) >= _TOKEN:
            register(part)
    return url
