"""The one way to repeat work that has failed: with growing pauses, for a limited time, and never during a shutdown.

For example, ``retry(upload, if_transient(INTERRUPTION))`` calls ``upload`` up to six times. The second argument is a
*policy*: it looks at each error, and chooses a ``Backoff`` or gives up. An error that is marked ``transient`` may end
by itself. One that is marked ``final``, such as a rejected login, must not be retried even then.

To wait for a condition that is expected to take time, use ``drkit.common.waiting``.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from http import HTTPStatus
from typing import TypeVar

from drkit.common import process, stall_timer
from drkit.common.errors import ConfigurationError, DrkitError, KubeRefused, VaultConnectionLost

T = TypeVar("T")
OUTAGE_VARIABLE = "DRKIT_RETRY_SECONDS"
RESTART_SECONDS = 45.0
"""How long a pod, a database server or a store may take to come back."""

_MAX_DOUBLINGS = 64
"""Keeps the pause from overflowing a float after very many failures."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Backoff:
    """When work is repeated. Each pause is twice as long as the one before. All times are in seconds."""

    attempts: float = math.inf
    """Including the first one."""
    seconds: float = math.inf
    """A failure this long after the first one is final. So slow work is repeated less often than fast work."""
    min_attempts: int = 1
    """These are made even if ``seconds`` have passed."""
    first_pause: float = 1.0
    longest_pause: float = 15.0

    def is_exhausted(self, attempts: int, seconds: float) -> bool:
        """Return whether to give up after this many attempts, and this long after the first failure."""
        is_late = seconds >= self.seconds and attempts >= self.min_attempts
        return is_late or attempts >= self.attempts

    def pause_after(self, failures: int) -> float:
        """Return the pause after this many failures in a row."""
        doublings = min(failures - 1, _MAX_DOUBLINGS)
        return min(self.first_pause * 2.0**doublings, self.longest_pause)


INTERRUPTION = Backoff(attempts=6)
"""For work that was running and broke off. The pauses add up to 30 s, enough for a failover or a crash recovery."""


def outage(seconds: float, *, attempts: float = math.inf) -> Backoff:
    """Return the backoff for a source or store that may be down for a moment, or for good.

    ``DRKIT_RETRY_SECONDS`` replaces ``seconds``. With 0, the first failure is final.

    Raises:
        ConfigurationError: the variable is not a whole number.
    """
    backoff = Backoff(seconds=seconds, attempts=attempts)
    configured = os.environ.get(OUTAGE_VARIABLE)
    if not configured:
        return backoff

    if not configured.isdecimal():
        raise ConfigurationError(f"{OUTAGE_VARIABLE} is not a number of seconds: {configured}", "correct or unset it")
    return replace(backoff, seconds=int(configured))


Policy = Callable[[DrkitError], Backoff | None]
"""Chooses the backoff for an error, or None if the error is final."""


def if_transient(backoff: Backoff) -> Policy:
    """Return the policy that repeats work only after errors that are transient and not final."""

    def choose(error: DrkitError) -> Backoff | None:
        if error.transient and not error.final:
            return backoff
        return None

    return choose


def is_outage(error: DrkitError) -> bool:
    """Return whether an error says that a server is down or busy."""
    is_busy_api = isinstance(error, KubeRefused) and is_transient_status(error.status)
    return (error.transient or is_busy_api) and not error.final


def while_unreachable(seconds: float) -> Policy:
    """Return the policy for a server that may be away for ``seconds``.

    A lost connection to a vault gets a second attempt even with ``DRKIT_RETRY_SECONDS=0``.
    """

    def choose(error: DrkitError) -> Backoff | None:
        if not is_outage(error):
            return None
        if isinstance(error, VaultConnectionLost):
            return replace(outage(seconds), min_attempts=2)
        return outage(seconds)

    return choose


def retry(
    work: Callable[[], T],
    policy: Policy,
    *,
    report: Callable[[str], None] = _log.info,
    progress: Callable[[], object] = lambda: None,
    pause: Callable[[float], None] | None = None,
) -> T:
    """Return the result of ``work``, which must be safe to repeat after it has raised a ``DrkitError``.

    Args:
        policy: chooses the backoff for each error. Each backoff counts its own attempts, because one fault often
            follows another. The time since the first failure and the growth of the pauses are common to all.
        report: receives the reason before each pause.
        progress: measures work that continues where it stopped. The backoff starts again when the value has changed.
        pause: replaces ``process.pause``.

    Raises:
        DrkitError: the error of the last attempt.
    """
    failures = Counter[Backoff]()
    failing_since = 0.0

    while True:
        progress_before = progress()
        try:
            return work()
        except DrkitError as error:
            if process.is_stopping():
                raise

            backoff = policy(error)
            if backoff is None:
                raise

            starts_new_series = not failures or progress() != progress_before
            if starts_new_series:
                failures.clear()
                failing_since = time.monotonic()

            failures[backoff] += 1
            if backoff.is_exhausted(attempts=failures[backoff], seconds=time.monotonic() - failing_since):
                raise

            seconds = backoff.pause_after(failures.total())
            if error.retry_after is not None:
                seconds = min(error.retry_after, backoff.longest_pause)
            report(f"{error.message}; retrying in {seconds:g} s")

        sleep = pause or process.pause
        with stall_timer.own_deadline():  # the pause must not count as work that has stalled
            sleep(seconds)


def parse_retry_after(header: str) -> float | None:
    """Return the seconds in an HTTP ``Retry-After`` header (RFC 9110, 10.2.3). A date is ignored."""
    return float(header) if header.isdecimal() else None


def is_transient_status(status: int) -> bool:
    """Return whether an HTTP status says that the server is busy or broken, and not that the request is wrong."""
    is_busy = status in {HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS}
    is_broken = status >= HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.NOT_IMPLEMENTED
    return is_busy or is_broken
