"""Option parsing and confirmation prompts of ``drkit restore``."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from drkit.clock import from_text
from drkit.config.times import seconds
from drkit.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

_SHORTEST_SECONDS = 60.0


def contradictions(found: Mapping[str, bool]) -> None:
    """Raise ``UsageError`` with the first message whose condition is true."""
    for message, applies in found.items():
        if applies:
            raise UsageError(message)


def moment(text: str) -> datetime | None:
    """Parse ``--at``. A time without a zone is UTC."""
    try:
        return from_text(text) if text else None
    except ValueError as error:
        raise UsageError(f"--at {text}: expected a time such as 2026-03-01T04:00:00Z") from error


def lifetime(text: str) -> float:
    """Parse ``--rehearsal`` into seconds. Return 0 if the option is empty."""
    try:
        duration = seconds(text) if text else 0.0
    except ValueError as error:
        raise UsageError(f"--rehearsal {text}: {error}") from error
    if text and duration < _SHORTEST_SECONDS:
        raise UsageError(f"--rehearsal {text}: expected at least one minute")
    return duration


def renamed(wishes: list[str]) -> tuple[tuple[str, str], ...]:
    """Parse ``--namespace OLD=NEW`` options into pairs of RFC 1123 labels."""
    label = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
    matches = [re.fullmatch(rf"({label})=({label})", option) for option in wishes]
    for option, match in zip(wishes, matches, strict=True):
        if match is None or match[1] == match[2]:
            raise UsageError(f"--namespace {option}: expected OLD=NEW with two different namespace names")
    pairs = [(match[1], match[2]) for match in matches if match is not None]
    for names in zip(*pairs, strict=True):
        if len(set(names)) < len(names):
            raise UsageError("--namespace: each old and each new name may appear only once")
    return tuple(pairs)
