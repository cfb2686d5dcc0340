"""A restore goes on after a step that the user has done by hand."""

from __future__ import annotations

from collections import Counter
from typing import ClassVar

import pytest

from drkit.common.errors import RestoreFailed, UsageError
from drkit.restore.cutover.fencing import Fence
from drkit.steps.base import RestoreContext, RestorePlan, StepCall
from drkit.steps.by_hand import check_done
from drkit.steps.restore_summaries import RunStatus
from tests.support.restore.step_runner import ETCD, FakeStep, make_plan, run_plan


class MisjudgedStep(FakeStep):
    """Fails in every attempt. After the first, so does its preflight."""

    always_run: ClassVar[bool] = True
    other_way: ClassVar[str] = "take the stairs"

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        assert not context.started

    def run(self, call: StepCall) -> None:  # noqa: ARG002 - it never gets that far
        raise RestoreFailed("unexpected answer")


def with_done(plan: RestorePlan, *steps: str) -> RestorePlan:
    return plan.replace(request=plan.request.replace(done=steps))


def test_step_that_was_done_by_hand_stays_done_and_makes_the_restore_partial(monkeypatch: pytest.MonkeyPatch) -> None:
    runs: Counter[str] = Counter()

    def fail_once(call: StepCall) -> None:
        runs[call.step.id] += 1
        if runs[call.step.id] == 1:
            raise RestoreFailed("not yet")

    monkeypatch.setattr(FakeStep, "work", {"next": fail_once})
    plan = make_plan(MisjudgedStep(name="reset s1"), FakeStep(name="next", needs=("reset s1",)))

    with pytest.raises(RestoreFailed, match="unexpected answer") as failure:
        run_plan(plan)
    assert failure.value.hint.splitlines()[:3] == [
        "the step has to do reset s1",
        "if you do that by hand: drkit restore --to new --resume --done 'reset s1'",
        "another way: take the stairs",
    ]

    with pytest.raises(RestoreFailed, match="not yet"):
        run_plan(with_done(plan, "reset s1"))
    report = run_plan(plan)

    assert [item.what for item in report.partial] == ["reset s1"]
    assert not report.verified


def test_only_an_unfinished_step_can_be_named() -> None:
    plan = make_plan(FakeStep(name="done"), FakeStep(name="failed"), FakeStep(name="later"))
    statuses = {"done": RunStatus.DONE, "failed": RunStatus.FAILED}

    check_done(with_done(plan, "failed"), statuses)

    for step in ("done", "later", "unknown"):
        with pytest.raises(UsageError, match=r"has failed or was interrupted: failed$"):
            check_done(with_done(plan, step), statuses)


def test_fence_needs_its_own_option() -> None:
    with pytest.raises(UsageError, match="cannot skip") as refusal:
        check_done(with_done(make_plan(Fence(), mode=ETCD), "fence"), {"fence": RunStatus.FAILED})

    assert "--old-is-dead" in refusal.value.hint


def test_rehearsal_skips_nothing() -> None:
    plan = make_plan(FakeStep(name="isolate"), mode=ETCD, expires="2026-03-02T00:00:00Z")

    with pytest.raises(UsageError, match="a rehearsal proves only"):
        check_done(with_done(plan, "isolate"), {"isolate": RunStatus.FAILED})
