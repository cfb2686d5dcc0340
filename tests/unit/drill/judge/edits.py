"""Helpers that edit drill records and inspect verdicts."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, TypeVar

from drkit.drill.judge.judge import judge
from drkit.drill.record import FAILED, OK, Asked, Entry
from drkit.drill.values import CONTROL, HTTP
from tests.unit.drill.records import Story

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from drkit.drill.verdict import Verdict

E = TypeVar("E", bound=Entry)
PAGE = "page"


def story(out: float = 5.0, *, window: float | None = 15.0, every: float = 0.5) -> Story:
    """Return a drill in which a page is down for ``outage_seconds``, starting at the fault."""
    return Story(lasts=20, after=10).probe(PAGE, HTTP, every=every, window=window, out=[(0.0, out)] if out else [])


def changed(entries: Iterable[Entry], kind: type[E], change: Callable[[E], Entry | None]) -> list[Entry]:
    """Apply ``change`` to entries of one type, dropping those for which it returns None."""
    edited = [change(entry) if isinstance(entry, kind) else entry for entry in entries]
    return [entry for entry in edited if entry is not None]


def asked(entries: Iterable[Entry], change: Callable[[Asked], Entry | None], probe: str = PAGE) -> list[Entry]:
    """Apply ``change`` to the requests of one probe, dropping those for which it returns None."""
    return changed(entries, Asked, lambda entry: change(entry) if entry.probe == probe else entry)


def failing(entries: Iterable[Entry], *numbers: int, probe: str = PAGE, said: str = "refused") -> list[Entry]:
    """Mark the requests with these numbers as failed."""
    return asked(
        entries,
        lambda request: replace(request, outcome=FAILED, said=said) if request.number in numbers else request,
        probe,
    )


def late(entries: Iterable[Entry], seconds: float, *numbers: int, probe: str = PAGE) -> list[Entry]:
    """Delay the requests with these numbers (default: all) and their responses."""
    return asked(
        entries,
        lambda request: (
            replace(request, sent=request.due + seconds, at=request.at + seconds)
            if not numbers or request.number in numbers
            else request
        ),
        probe,
    )


def told(verdict: Verdict, text: str) -> bool:
    return any(text in reason for reason in verdict.reasons)


def noted(verdict: Verdict, text: str) -> bool:
    return any(text in note for note in verdict.notes)


__all__ = ["CONTROL", "OK", "PAGE", "asked", "changed", "failing", "judge", "late", "noted", "story", "told"]
