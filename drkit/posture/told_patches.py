"""What became of the declared patches, for people. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from drkit.manifests.diff import ADDED
from drkit.observe.text import printable
from drkit.posture.drift import APPLIED, CONFLICT, DRIFTED, FORBIDDEN, KEPT, REFUSED

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.manifests.diff import FieldChange
    from drkit.posture.drift import Found

_SAID: Final = {
    KEPT: "as declared",
    DRIFTED: "to be applied",
    APPLIED: "applied",
    CONFLICT: "skipped: another field manager owns the fields; set take_over: true to override",
    REFUSED: "refused",
    FORBIDDEN: "permission denied",
}


def lines(found: Sequence[Found]) -> Iterator[str]:
    """Yield a line for each patch, followed by its details."""
    if not found:
        yield "no patches are declared in drkit.yaml"
    for result in found:
        yield printable(f"{result.what}: {_SAID[result.state]}")
        yield from (f"    {printable(detail)}" for detail in _more(result))


def _more(found: Found) -> Iterator[str]:
    if found.why:
        yield found.why
    if found.owners:
        yield f"set by {found.owners}"
    if found.change is not None and found.change.change == ADDED:
        yield "object not found" if found.state != APPLIED else "object created"
    yield from (_field(change) for change in (found.change.fields if found.change else ()))
    if found.note:
        yield f"note: {found.note}"


def _field(change: FieldChange) -> str:
    return f"{change.path}: {change.before or '(unset)'} -> {change.after or '(unset)'}"
