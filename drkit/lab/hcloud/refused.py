"""The API's error responses, and the injection of errors, delays and limits."""

from __future__ import annotations

from typing import Any


class Refused(Exception):
    """An API error with its HTTP status and Hetzner's error code."""

    def __init__(self, status: int, code: str, message: str, details: Any = None) -> None:
        super().__init__(message)
        self.status, self.code, self.message, self.details = status, code, message, details

    def document(self) -> dict[str, Any]:
        """Return the response body."""
        return {"error": {"code": self.code, "message": self.message, "details": self.details or {}}}


def not_found(what: str) -> Refused:
    """Return the error for a missing resource."""
    return Refused(404, "not_found", f"{what} not found")


def invalid(field: str, why: str) -> Refused:
    """Return the error for an invalid request field."""
    fields = {"fields": [{"name": field, "messages": [why]}]}
    return Refused(422, "invalid_input", f"invalid input in field '{field}': {why}", fields)


def not_unique(field: str, what: str) -> Refused:
    """Return the error for a value that another resource already uses."""
    return Refused(409, "uniqueness_error", f"{what} is already used", {"fields": [{"name": field}]})


def locked(what: str) -> Refused:
    """Return the error for a resource with a running action."""
    return Refused(423, "locked", f"{what} is locked: an action is running")
