"""The API's error responses, and the injection of errors, delays and limits."""

from __future__ import annotations

import re
import threading
import time
from dataclasses import KW_ONLY, dataclass, field
from typing import Any


class ErrorResponse(Exception):
    """An API error with its HTTP status and Hetzner's error code. With an empty code, the response has no body."""

    def __init__(self, status: int, code: str, message: str, details: Any = None) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.message = message
        self.details = details

    def document(self) -> dict[str, Any]:
        """Return the response body."""
        return {"error": {"code": self.code, "message": self.message, "details": self.details or {}}}


def not_found(resource: str) -> ErrorResponse:
    """Return the error for a missing resource."""
    return ErrorResponse(404, "not_found", f"{resource} not found")


def invalid_input(field: str, reason: str) -> ErrorResponse:
    """Return the error for an invalid request field."""
    details = {"fields": [{"name": field, "messages": [reason]}]}
    return ErrorResponse(422, "invalid_input", f"invalid input in field '{field}': {reason}", details)


def not_unique(field: str, description: str) -> ErrorResponse:
    """Return the error for a value that another resource already uses."""
    return ErrorResponse(409, "uniqueness_error", f"{description} is already used", {"fields": [{"name": field}]})


def locked(resource: str) -> ErrorResponse:
    """Return the error for a resource with a running action."""
    return ErrorResponse(423, "locked", f"{resource} is locked: an action is running")


class DropConnection(Exception):
    """Raised to close the connection without a response."""


@dataclass
class RequestFault:
    """An error to inject into matching requests.

    Attributes:
        path: a regular expression for the full path below ``/v1``.
        method: the HTTP method, or empty for any.
        times: the remaining number of requests to affect.
        status: the HTTP status to respond with, or 0 for no error response.
        code: Hetzner's error code, or empty to imitate a proxy's response.
        after: whether to execute the request before failing.
        disconnect: whether to close the connection without a response.
        delay: seconds to wait first.
        skip: the number of matching requests to let through first.
        message: the text of the error, or empty for a generic one.
    """

    path: str
    method: str = ""
    times: int = 1
    status: int = 0
    code: str = ""
    _: KW_ONLY
    after: bool = False
    disconnect: bool = False
    delay: float = 0.0
    skip: int = 0
    message: str = ""

    def consume(self, method: str, path: str) -> bool:
        """Count a request, and return whether the fault applies to it."""
        if self.times <= 0:
            return False

        method_matches = not self.method or self.method == method
        if not method_matches or not re.fullmatch(self.path, path):
            return False

        if self.skip > 0:
            self.skip -= 1
            return False

        self.times -= 1
        return True

    def trigger(self) -> None:
        """Raise the configured ``DropConnection`` or ``ErrorResponse``, if any."""
        if self.disconnect:
            raise DropConnection

        if self.status:
            default_message = f"injected error: {self.code or self.status}"
            raise ErrorResponse(self.status, self.code, self.message or default_message)


@dataclass
class FailedAction:
    """An error to inject into the next ``times`` actions of a command, such as ``create_server``."""

    command: str
    code: str
    times: int = 1


@dataclass(frozen=True, kw_only=True)
class FailedHost:
    """How the API treats a Hetzner server whose host has failed. Each power action fails. Hetzner documents no answer.

    Attributes:
        is_locked: whether requests are refused with ``locked``. Otherwise their actions start, and end with an error.
        blocks_changes: whether the server's other actions and its renaming fail too.
    """

    is_locked: bool = False
    blocks_changes: bool = False


@dataclass
class RateLimit:
    """A project's budget of requests. The defaults are Hetzner's (docs.hetzner.cloud, "Rate Limiting"). Thread-safe.

    The budget is kept as the time at which it will be full again. Each request postpones that time by
    ``refill_seconds``. A request is refused if the refill would then take longer than that of an empty budget.
    """

    size: int = 3600
    """The number of requests in a full budget."""
    refill_seconds: float = 1.0
    """The time in which the budget grows by one request."""
    refused: int = 0
    """The number of requests that were refused so far."""
    _full_at: float = 0.0
    """In monotonic seconds."""
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def spend(self) -> None:
        """Count a request, or raise ``ErrorResponse`` if the budget is empty."""
        with self._lock:
            now = time.monotonic()
            full_at = max(self._full_at, now) + self.refill_seconds
            full_at_if_empty = now + self.size * self.refill_seconds

            if full_at > full_at_if_empty:
                self.refused += 1
                raise ErrorResponse(429, "rate_limit_exceeded", f"limit of {self.size} requests per hour reached")

            self._full_at = full_at


@dataclass
class InjectedErrors:
    """The errors, delays and limits that are currently injected.

    Attributes:
        seconds: the minimum duration of each action.
        sold_out: unavailable pairs of server type and location, such as ``("cax11", "nbg1")``.
        limits: the maximum number of resources in each collection, such as ``{"servers": 5}``.
        faults: errors of requests.
        failing: errors of the asynchronous actions that requests start.
        failed_hosts: by the ID of the Hetzner server; see ``SimulatedProject.fail_host``.
        removals: when a type or image becomes unavailable (RFC 3339), by name.
        date: the simulated day, as ``YYYY-MM-DD``. The API changes that Hetzner has announced for this day or an
            earlier one are in force.
        rate_limit: None for any number of requests.
    """

    seconds: float = 0.0
    sold_out: set[tuple[str, str]] = field(default_factory=set)
    limits: dict[str, int] = field(default_factory=dict)
    faults: list[RequestFault] = field(default_factory=list)
    failing: list[FailedAction] = field(default_factory=list)
    failed_hosts: dict[int, FailedHost] = field(default_factory=dict)
    removals: dict[str, str] = field(default_factory=dict)
    date: str = "2026-12-01"
    rate_limit: RateLimit | None = None

    def before_request(self, method: str, path: str) -> RequestFault | None:
        """Apply the rate limit and the faults to a request.

        Returns:
            A fault that the caller must trigger after it has executed the request, or None.

        Raises:
            ErrorResponse: the request must fail without being executed.
            DropConnection: the same, but without a response.
        """
        if self.rate_limit is not None:
            self.rate_limit.spend()

        for fault in self.faults:
            if not fault.consume(method, path):
                continue

            time.sleep(fault.delay)
            if fault.after:
                return fault
            fault.trigger()

        return None

    def action_error(self, command: str) -> str:
        """Count a new action, and return the error code that it must fail with, or an empty string."""
        for failure in self.failing:
            if failure.command == command and failure.times > 0:
                failure.times -= 1
                return failure.code

        return ""
