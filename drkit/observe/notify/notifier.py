"""The notifier behind the scheduler and ``drkit notify``, and its queue of undelivered alerts."""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from drkit import state
from drkit.clock import to_text
from drkit.cluster import fields
from drkit.config import secrets
from drkit.errors import ConfigurationError, DrkitError, NotDelivered
from drkit.observe.notify import troubles, untold
from drkit.observe.notify.news import Message, Told, message, news, remembered, short
from drkit.observe.notify.send import AppriseServices, Pings, secret_parts
from drkit.observe.notify.untold import Untold
from drkit.points.names import slug
from drkit.schedule.events import Change

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from drkit.clock import Clock
    from drkit.config.model import Config
    from drkit.observe.notify.news import Memory, Trouble
    from drkit.observe.notify.send import Signal
    from drkit.observe.progress import Reporter
    from drkit.observe.standing.judge import Standing
    from drkit.schedule.events import Event

_WAIT = 60.0
_LARGEST_BYTES = 4 * 1024 * 1024
_PINGS: dict[Change, Signal] = {
    Change.SUCCESS: "success",
    Change.RECOVERY: "success",
    Change.FAILURE: "fail",
    Change.STILL_FAILING: "fail",
}


class Notifier:
    """Sender of notifications and dead man's switch pings. Safe to use from several threads and processes.

    Reported and undelivered alerts are stored in the state directory. Undelivered alerts are sent with the next job
    event. Delivery errors go to ``reporter`` and do not fail the job.

    Raises:
        ConfigurationError: a URL is missing or invalid, or Apprise is required but not installed.
    """

    def __init__(self, config: Config, clock: Clock, reporter: Reporter) -> None:
        self._cluster, self._notify = config.cluster.name, config.notify
        self._clock, self._reporter = clock, reporter
        self._services: AppriseServices | None = None
        self._switches: dict[str, str] = {}
        self._pings = Pings()
        self._fetch()

    def _fetch(self) -> None:
        """Read the URLs again. A scheduler runs for months, and the tokens in the URLs may be rotated.

        Raises:
            ConfigurationError: a URL is missing or invalid.
        """
        urls = [
            secret_parts(secrets.fetch(secret, f"notify.urls.{number}")) for number, secret in enumerate(self._notify.urls)
        ]
        ping_urls = {
            name: secret_parts(secrets.fetch(secret, f"notify.ping.{name}")) for name, secret in self._notify.ping.items()
        }
        for name, url in ping_urls.items():
            if not url.startswith(("http://", "https://")):
                raise ConfigurationError(f"notify.ping.{name}: expected a URL that starts with https://")
        self._services, self._switches = AppriseServices(urls) if urls else None, ping_urls

    def __call__(self, event: Event) -> None:
        """Handle a job event: ping first, then notify. Configuration and delivery errors become warnings."""
        try:
            self._fetch()
        except DrkitError as error:
            self._reporter.warn(f"{error.message}; continuing with the previous notification URLs")
        if event.change in _PINGS:
            self._ping(event.job, event.kind, _PINGS[event.change], short(event.summary))
        try:
            self._tell(lambda sent: troubles.of_event(event, sent), keeps=True)
        except DrkitError as error:
            self._reporter.warn(error.message)

    def started(self, job: str, kind: str) -> None:
        """Ping the start of a run, so that the dead man's switch can measure its duration and detect a hang."""
        self._ping(job, kind, "start", "")

    def _ping(self, job: str, kind: str, signal: Signal, body: str) -> None:
        name = job if job in self._switches else kind
        if name not in self._switches:
            return
        error = self._pings.ping(self._switches[name], signal, body)
        if error:
            self._reporter.warn(f"notify.ping.{name}: {error}")

    def standing(self, stands: Standing) -> Message | None:
        """Send the changes in the cluster's status. Return the notification, or None if nothing changed.

        Raises:
            ConfigurationError: ``notify.urls`` is empty.
            NotDelivered: no service accepted the notification; the next call retries.
        """
        self._needed()
        return self._tell(lambda sent: troubles.of_standing(stands, sent))

    def test(self) -> Message:
        """Send a test notification.

        Raises:
            ConfigurationError: ``notify.urls`` is empty.
            NotDelivered: a service did not accept the notification.
        """
        notification = Message("recovery", f"{self._cluster}: test notification", "This is a test notification from drkit. No action is needed.")
        errors = self._needed().send(notification)
        if errors:
            raise NotDelivered("\n".join(errors), "check that the URL is correct and reachable from this machine")
        return notification

    def _needed(self) -> AppriseServices:
        if self._services is None:
            raise ConfigurationError(
                "notify.urls: expected at least one URL to send notifications to",
                "add notify: {urls: [{env: NOTIFY_URL}]}",
            )
        return self._services

    def _tell(
        self, found: Callable[[Memory], tuple[Iterable[Trouble], Iterable[str]]], *, keeps: bool = False
    ) -> Message | None:
        """Send new, repeated and resolved alerts, and record them once a service has accepted them.

        Args:
            find_alerts: returns the active alerts and the resolved keys, given the reported alerts.
            queue_on_failure: store undelivered alerts. Job events need this because they occur only once.
        """
        if self._services is None:
            return None
        now = self._clock.now()

        def busy(_: str) -> NotDelivered:
            if keeps:
                untold.keep(self._kept, found({})[0], {}, to_text(now))
            return NotDelivered("timed out waiting for another drkit process to send notifications", "the next run retries")

        with state.exclusive(f"notify-{slug(self._cluster)}", "drkit notify", _WAIT, busy, lambda _: None):
            sent = self._memory()
            queued = untold.read(self._kept) if keeps else Untold()
            reported, active, resolved_keys = queued.added(sent, *found(sent), tells_ends="recovery" in self._notify.on)
            changes = news(reported, active, resolved_keys, now, self._notify.on, self._notify.remind)
            notification = message(self._cluster, changes, reported, now) if changes else None
            if notification is not None:
                errors = self._services.send(notification)
                for error in errors:
                    self._reporter.warn(error)
                if len(errors) == len(self._services):
                    if keeps:
                        untold.keep(self._kept, (*changes.new, *changes.still), changes.over, to_text(now))
                        untold.forget(queued)
                    raise NotDelivered("no service accepted the notification; the next run retries", "drkit notify --test")
            if changes or changes.quietly:
                updated = remembered(sent, changes, now)
                state.write_durably(self._file, json.dumps({key: asdict(alert) for key, alert in updated.items()}))
            untold.forget(queued)
        return notification

    @property
    def _kept(self) -> Path:
        return self._file.with_suffix(".untold")

    @property
    def _file(self) -> Path:
        return state.state_dir() / "notify" / f"{slug(self._cluster)}.json"

    def _memory(self) -> Memory:
        """Treat a missing or invalid file as empty: a duplicate notification is better than none."""
        return {
            key: Told(fields.text(entry, "text"), fields.text(entry, "since"), fields.text(entry, "at"))
            for key, entry in self._document().items()
        }

    def _document(self) -> dict[str, Any]:
        try:
            if self._file.stat().st_size > _LARGEST_BYTES:
                return {}
            document = json.loads(self._file.read_text(encoding="utf-8"))
        except (OSError, ValueError, RecursionError):
            return {}
        return fields.mapping({"document": document}, "document")
