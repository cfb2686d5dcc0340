"""Whether the patches that were there before a drill are there after it. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.drill.judge.finding import exceeded, invalid, note
from drkit.drill.record import PATCHES_SEEN
from drkit.drill.values import PATCHES_KEPT
from drkit.drill.verdict import PatchesSeen

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from drkit.drill.judge.finding import Finding
    from drkit.drill.record import Event
    from drkit.drill.values import Drill


def patches(events: Iterable[Event]) -> PatchesSeen | None:
    """Return the last recorded state of the declared patches, if any."""
    reports = [event for event in events if event.what == PATCHES_SEEN]
    if not reports:
        return None
    details = reports[-1].more
    return PatchesSeen(
        _number(details.get("declared")),
        _number(details.get("before")),
        str(details.get("lost", "")),
        str(details.get("said", "")),
    )


def _number(text: object) -> int:
    return int(text) if isinstance(text, str) and text.isdecimal() else 0


def kept(drill: Drill, seen: PatchesSeen | None) -> Iterator[Finding]:
    """Yield findings about lost patches, if the scenario requires the patches to survive."""
    if PATCHES_KEPT not in drill.hold:
        return
    if seen is None or seen.said:
        reason = f": {seen.said}" if seen else ""
        yield invalid(f"cannot determine whether the patches were kept{reason}")
    elif seen.lost:
        yield exceeded(f"patches were lost: {seen.lost}; run drkit harden to apply them again")
    elif not seen.declared:
        yield note("no patches are declared, so none were checked")
    if seen is not None and seen.before < seen.declared:
        missing = seen.declared - seen.before
        yield note(f"{missing} of {seen.declared} declared patches were missing before the drill: drkit harden --plan")
