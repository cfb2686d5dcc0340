"""How the judge checks that declared patches survived a drill."""

from __future__ import annotations

from typing import Any

import pytest

from drkit.availability.drill.judge.run import judge_record
from drkit.availability.drill.record import PatchSurvival, RecordEntry
from drkit.availability.drill.report import verdict_text
from drkit.availability.drill.resolved_scenario import PATCHES_KEPT
from drkit.availability.drill.verdict import EXCEEDED, INVALID, PASSED
from tests.support.drill.record_edits import has_note, has_reason, page_drill

LOST = "Deployment kube-system/coredns (spec.replicas)"


def _record(**result: Any) -> list[RecordEntry]:
    return [*page_drill().requiring(PATCHES_KEPT).entries(), PatchSurvival(40.0, **result)]


@pytest.mark.parametrize(
    ("details", "outcome", "message"),
    [
        ({"declared": 2, "before": 2}, PASSED, ""),
        ({"declared": 2, "before": 2, "lost": LOST}, EXCEEDED, f"patches were lost: {LOST}"),
        ({"declared": 2, "before": 2, "error": "the API is away"}, INVALID, "the API is away"),
    ],
)
def test_lost_patch_fails_drill_and_failed_check_invalidates_it(
    details: dict[str, Any], outcome: str, message: str
) -> None:
    drill = _record(**details)
    verdict = judge_record(drill)
    assert verdict.outcome == outcome
    assert not message or has_reason(verdict, message)
    (requirement,) = (
        requirement for requirement in verdict_text.list_requirements(verdict) if requirement.name == PATCHES_KEPT
    )
    assert requirement.met is (outcome == PASSED)


def test_missing_patch_check_invalidates_run() -> None:
    verdict = judge_record(page_drill().requiring(PATCHES_KEPT).entries())
    assert verdict.outcome == INVALID
    assert has_reason(verdict, "cannot determine whether the patches were kept")
    assert judge_record(page_drill().entries()).patches is None


def test_previously_missing_or_undeclared_patches_are_noted() -> None:
    partial = _record(declared=3, before=1)
    assert has_note(judge_record(partial), "2 of 3 declared patches were missing before the drill")
    none = _record(declared=0, before=0)
    assert has_note(judge_record(none), "no patches are declared")
