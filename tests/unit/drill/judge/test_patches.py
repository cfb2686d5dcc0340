"""How the judge checks that declared patches survived a drill."""

from __future__ import annotations

import pytest

from drkit.drill.record import PATCHES_SEEN
from drkit.drill.report import demands
from drkit.drill.values import PATCHES_KEPT
from drkit.drill.verdict import EXCEEDED, INVALID, KEPT
from tests.unit.drill.judge.edits import judge, noted, story, told

LOST = "Deployment kube-system/coredns (spec.replicas)"


@pytest.mark.parametrize(
    ("more", "outcome", "said"),
    [
        ({"declared": "2", "before": "2"}, KEPT, ""),
        ({"declared": "2", "before": "2", "lost": LOST}, EXCEEDED, f"patches were lost: {LOST}"),
        ({"declared": "2", "before": "2", "said": "the API is away"}, INVALID, "the API is away"),
        ({"declared": "two"}, KEPT, ""),
    ],
)
def test_a_patch_that_is_lost_was_not_kept(more: dict[str, str], outcome: str, said: str) -> None:
    drill = story().holding(PATCHES_KEPT).event(30.0, PATCHES_SEEN, "patches", **more)
    verdict = judge(drill.entries())
    assert verdict.outcome == outcome
    assert not said or told(verdict, said)
    (requirement,) = (requirement for requirement in demands.of(verdict) if requirement.name == PATCHES_KEPT)
    assert requirement.met is (outcome == KEPT)


def test_a_record_that_says_nothing_of_patches_proves_nothing() -> None:
    verdict = judge(story().holding(PATCHES_KEPT).entries())
    assert verdict.outcome == INVALID
    assert told(verdict, "cannot determine whether the patches were kept")
    assert judge(story().entries()).patches is None


def test_what_was_lost_before_is_not_the_drills_doing() -> None:
    some = story().holding(PATCHES_KEPT).event(30.0, PATCHES_SEEN, "patches", declared="3", before="1")
    assert noted(judge(some.entries()), "2 of 3 declared patches were missing before the drill")
    none = story().holding(PATCHES_KEPT).event(30.0, PATCHES_SEEN, "patches", declared="0", before="0")
    assert noted(judge(none.entries()), "no patches are declared")
