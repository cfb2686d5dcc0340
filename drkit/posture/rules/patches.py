"""Rules for declared patches that are not in effect."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from drkit.manifests.diff import ADDED
from drkit.observe.text import few
from drkit.posture.drift import CONFLICT, REFUSED, drifted
from drkit.posture.rules.rule import HIGH, MEDIUM, Finding, Fix, Rule, Seen, page
from drkit.posture.snapshot import PATCHES

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.posture.drift import Found

_RUNBOOK: Final = page("patches")
_SHOWN: Final = 3
_APPLYING: Final = ("drkit harden --plan", "drkit harden")


def _drifted(seen: Seen) -> Iterator[Finding]:
    for result in drifted(seen.snapshot.patches):
        if result.state != REFUSED:
            advice = "apply the patches; the plan shows each field"
            if result.state == CONFLICT:
                advice = f"{result.owners}: check this field manager, then set take_over: true in patches[{result.number}]"
            yield Finding(result.what, _lost(result), Fix(advice, commands=_APPLYING))


def _lost(found: Found) -> str:
    if found.change is not None and found.change.change == ADDED:
        return "declared but not found"
    return f"differs from the declared patch: {few(found.fields, _SHOWN)}"


def _refused(seen: Seen) -> Iterator[Finding]:
    for result in drifted(seen.snapshot.patches):
        if result.state == REFUSED:
            yield Finding(
                result.what,
                f"patches[{result.number}] cannot be applied: {result.why}",
                Fix(f"correct patches[{result.number}] in drkit.yaml, then check the plan", commands=_APPLYING),
            )


RULES: Final = (
    Rule("patches-drifted", HIGH, "A declared patch was lost", _RUNBOOK, _drifted, (PATCHES,)),
    Rule("patches-refused", MEDIUM, "A declared patch cannot be applied", _RUNBOOK, _refused, (PATCHES,)),
)
