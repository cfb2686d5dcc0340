"""Delivery of notifications through Apprise and of pings over HTTP, with a queue for undelivered alerts.

URLs contain tokens, so they never appear in error messages.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Literal
from urllib.parse import urlsplit, urlunsplit

import urllib3

from drkit.common import process, state
from drkit.common.certificate_authorities import certificate_hint
from drkit.common.clock import Clock
from drkit.common.errors import ConfigurationError, DeliveryFailed, DrkitError
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.common.redaction import mask, register_secret
from drkit.common.retries import (
    Backoff,
    if_transient,
    is_transient_status,
    retry,
)
from drkit.common.state_files import StateFile
from drkit.config import secrets
from drkit.config.model import Config
from drkit.service.monitor import alerts
from drkit.service.monitor.alert_queue import UndeliveredAlerts, delete_undelivered, queue_undelivered, read_undelivered
from drkit.service.monitor.alerts import (
    Notification,
    SentAlert,
    SentAlerts,
    compose_notification,
    record_sent,
    sanitize_line,
    select_changes,
)
from drkit.service.monitor.deliveries import (
    NOTIFICATION,
    RETEST_SECONDS,
    backup_switches,
    last_delivery,
    record_delivery,
)
from drkit.service.monitor.job_events import BACKUP, JobChange, JobEvent
from drkit.service.monitor.shared_switch import find_hidden_problems
from drkit.service.status.model import ClusterStatus
from drkit.vault.points.archive_names import slug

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


_LOCK_WAIT_SECONDS = 60.0
_PING_SIGNALS: dict[JobChange, PingSignal] = {
    JobChange.SUCCESS: "success",
    JobChange.RECOVERY: "success",
    JobChange.FAILURE: "fail",
    JobChange.STILL_FAILING: "fail",
}


class _CertificateProblems(logging.Handler):
    """Drops Apprise's log. Apprise returns no reason for a failure, but logs while it handles the exception."""

    hints = ContextVar[set[str]]("certificate_hints")
    """Those of the current delivery. Apprise works in a copy of the context, so the value must be mutable."""

    def emit(self, _record: logging.LogRecord) -> None:
        if (error := sys.exception()) and (hint := certificate_hint(error)):
            self.hints.get(set()).add(hint)


_APPRISE_LOG = _CertificateProblems()


def _delivery_backoff() -> Backoff:
    return Backoff(attempts=_ATTEMPTS, first_pause=_PAUSE_SECONDS)


class AppriseServices:
    """Notification services, configured by Apprise URLs.

    Args:
        variable: where the user gave the URL, if not in ``notify.urls``.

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
        self._services: list[apprise.Apprise] = []
        asset = apprise.AppriseAsset(app_id="drkit", app_desc="drkit", app_url="", async_mode=False)
        self._kinds: dict[str, apprise.NotifyType] = {
            "failure": apprise.NotifyType.FAILURE,
            "missed": apprise.NotifyType.WARNING,
            "recovery": apprise.NotifyType.SUCCESS,
        }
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
    for part in (parts.password, parts.username, parts.path.strip("/"), *parts.path.split("/"), parts.query):
        if part and len(part) >= _MIN_TOKEN_LENGTH:
            register_secret(part)
    return url


class Notifier:
    """Sender of notifications and dead man's switch pings. Safe to use from several threads and processes.

    Reported and undelivered alerts are stored in the state directory. Undelivered alerts are sent with the next job
    event. Delivery errors go to ``reporter`` and do not fail the job.

    Raises:
        ConfigurationError: a URL is missing or invalid, or Apprise is required but not installed.
    """

    def __init__(self, config: Config, clock: Clock, reporter: Reporter) -> None:
        self._cluster = config.cluster.name
        self._notify = config.notify
        self._clock = clock
        self._reporter = reporter
        self._services: AppriseServices | None = None
        self._ping_urls: dict[str, str] = {}
        self._config = config
        self._switches = backup_switches(config)
        self._ping_client = PingClient()
        self._load_urls()

    def _load_urls(self) -> None:
        """Read the URLs again. A scheduler runs for months, and the tokens in the URLs may be rotated.

        Raises:
            ConfigurationError: a URL is missing or invalid.
        """
        urls = [
            register_url_secrets(secrets.fetch(secret, f"notify.urls.{number}"))
            for number, secret in enumerate(self._notify.urls)
        ]
        ping_urls = {
            name: register_url_secrets(secrets.fetch(secret, f"notify.ping.{name}"))
            for name, secret in self._notify.ping.items()
        }
        for name, url in ping_urls.items():
            if not url.startswith(("http://", "https://")):
                raise ConfigurationError(f"notify.ping.{name}: expected a URL that starts with https://")
        self._services = AppriseServices(urls) if urls else None
        self._ping_urls = ping_urls

    def __call__(self, event: JobEvent) -> None:
        """Handle a job event: ping first, then notify. Configuration and delivery errors become warnings."""
        try:
            self._load_urls()
        except DrkitError as error:
            self._reporter.warn(f"{error.message}; continuing with the previous notification URLs")
        if event.change in _PING_SIGNALS:
            self._ping(event.job, event.kind, _PING_SIGNALS[event.change], sanitize_line(event.summary))
        try:
            self._send_changes(lambda sent: alerts.alerts_from_event(event, sent), queue_on_failure=True)
            self._retest()
        except DrkitError as error:
            self._reporter.warn(error.message)

    def started(self, job: str, kind: str) -> None:
        """Ping the start of a run, so that the dead man's switch can measure its duration and detect a hang."""
        self._ping(job, kind, "start", "")

    def _ping(self, job: str, kind: str, signal: PingSignal, body: str) -> None:
        name = job if job in self._ping_urls else kind
        if name not in self._ping_urls:
            return

        # The success of one backup must not clear the alarm for another that has the same switch.
        is_shared = name == BACKUP and job != BACKUP
        if is_shared and signal == "success":
            problems = find_hidden_problems(self._config, job, self._clock.now())
            if problems:
                signal = "fail"
                body = "; ".join(problems)

        if error := self._send_ping(name, signal, body):
            self._reporter.warn(error)

    def _send_ping(self, name: str, signal: PingSignal, body: str) -> str:
        setting = f"notify.ping.{name}"
        url = self._ping_urls[name]
        error = self._ping_client.ping(url, signal, body)
        if signal == "success":  # some switches know no other signal
            record_delivery(self._cluster, setting, url, self._clock.now(), accepted=not error)
        return error and f"{setting}: {error}"

    def notify_status(self, status: ClusterStatus) -> Notification | None:
        """Send the changes in the cluster's status. Return the notification, or None if nothing changed.

        Raises:
            ConfigurationError: ``notify.urls`` is empty.
            DeliveryFailed: no service accepted the notification; the next call retries.
        """
        self._require_services()
        # A message cannot report that messages do not arrive.
        status = status.replace(findings=tuple(item for item in status.findings if item.subject != NOTIFICATION))
        return self._send_changes(lambda sent: alerts.alerts_from_status(status, sent)) or self._retest()

    def _retest(self) -> Notification | None:
        """Send a test message after a quiet week, so that a revoked token is noticed before it matters."""
        last = last_delivery(self._cluster, "notify.urls.0").read() if self._services else None
        if last is None or (self._clock.now() - last.at).total_seconds() < RETEST_SECONDS:
            return None
        return self._test_message if self._deliver(self._test_message) else None

    @property
    def _test_message(self) -> Notification:
        body = "This is a test notification from drkit. No action is needed."
        return Notification("recovery", f"{self._cluster}: test notification", body)

    def send_test(self) -> Notification:
        """Send a test notification, and ping the dead man's switches of the backups.

        Raises:
            ConfigurationError: ``notify.urls`` is empty.
            DeliveryFailed: a service did not accept the notification.
        """
        notification = self._test_message
        errors = [error for name in self._switches if (error := self._send_ping(name, "success", notification.body))]
        errors += self._send(notification)
        if errors:
            raise DeliveryFailed("\n".join(errors), "check that the URL is correct and reachable from this machine")
        return notification

    def _require_services(self) -> AppriseServices:
        if self._services is None:
            raise ConfigurationError(
                "notify.urls: expected at least one URL to send notifications to",
                "NOTIFY_URL=ntfys://… drkit init",
            )
        return self._services

    def _send_changes(
        self,
        find_alerts: Callable[[SentAlerts], tuple[Iterable[Finding], Iterable[str]]],
        *,
        queue_on_failure: bool = False,
    ) -> Notification | None:
        """Send new, repeated and resolved alerts, and record them once a service has accepted them.

        Args:
            find_alerts: returns the active alerts and the resolved keys, given the reported alerts.
            queue_on_failure: store undelivered alerts. Job events need this because they occur only once.
        """
        if self._services is None:
            return None
        now = self._clock.now()

        def enqueue(active: Iterable[Finding], first_seen: Mapping[str, SentAlert]) -> None:
            if queue_on_failure:
                queue_undelivered(self._queue_directory, active, first_seen, now)

        def busy_error(_: str) -> DeliveryFailed:
            enqueue(find_alerts({})[0], {})
            message = "timed out waiting for another drkit process to send notifications"
            return DeliveryFailed(message, "the next run retries")

        lock_name = f"notify-{slug(self._cluster)}"
        with state.exclusive_lock(lock_name, "drkit notify", _LOCK_WAIT_SECONDS, busy_error, lambda _: None):
            sent = self._state_file.read()
            queued = read_undelivered(self._queue_directory) if queue_on_failure else UndeliveredAlerts()
            reported, active, resolved_keys = queued.merge(
                sent, *find_alerts(sent), notify_recovery="recovery" in self._notify.events
            )
            changes = select_changes(reported, active, resolved_keys, now, self._notify.events, self._notify.remind)
            notification = compose_notification(self._cluster, changes, reported, now) if changes else None
            earlier = {
                new.subject: queued.first_seen[new.subject] for new in changes.new if new.subject in queued.first_seen
            }
            if notification is not None and not self._deliver(notification):
                enqueue((*changes.new, *changes.reminders), {**earlier, **changes.resolved})
                delete_undelivered(queued)
                raise DeliveryFailed(
                    "no service accepted the notification; the next run retries", "drkit notify --test"
                )
            if changes or changes.resolved_silently:
                self._state_file.write(record_sent(earlier | sent, changes, now))
            delete_undelivered(queued)
        return notification

    def _deliver(self, notification: Notification) -> bool:
        """Return whether at least one service accepted the notification."""
        services = self._require_services()
        errors = self._send(notification)
        for error in errors:
            self._reporter.warn(error)
        return len(errors) < len(services)

    def _send(self, notification: Notification) -> list[str]:
        services = self._require_services()
        failed = services.send(notification)
        now = self._clock.now()
        for number, url in enumerate(services.urls):
            record_delivery(self._cluster, f"notify.urls.{number}", url, now, accepted=number not in failed)
        return [f"notify.urls.{number}: {reason}" for number, reason in failed.items()]

    @property
    def _queue_directory(self) -> Path:
        return self._state_file.path.with_suffix(".undelivered")

    @property
    def _state_file(self) -> StateFile[SentAlerts]:
        return StateFile(state.state_dir() / "notify" / f"{slug(self._cluster)}.json", SentAlerts, default={})
