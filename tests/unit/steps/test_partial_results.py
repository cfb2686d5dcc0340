"""Steps that complete without restoring everything."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable

import pytest

from drkit.common.errors import RestoreFailed
from drkit.common.values import to_document
from drkit.restore.engine.report import RestoreReport
from drkit.steps.base import ConcurrencyLimit, StepCall
from drkit.steps.results import StepResult
from tests.support.restore.step_runner import FakeStep, make_backups, make_plan, run_plan


def _attempt(
    first: Callable[[StepCall], StepResult | None], second: Callable[[StepCall], StepResult | None]
) -> RestoreReport:
    FakeStep.work = {"a": first, "b": second}
    return run_plan(make_plan(FakeStep(name="a"), FakeStep(name="b", needs=("a",)), target="spare"))


def _partial(call: StepCall) -> None:
    call.partial("table orders", reason="disk quota", retry="load it again")


def _fail(call: StepCall) -> None:
    _partial(call)
    raise RestoreFailed("connection lost")


def test_unrestored_items_survive_a_resume_and_reach_every_report() -> None:
    with pytest.raises(RestoreFailed, match="b: connection lost"):
        _attempt(_partial, _fail)
    report = _attempt(_fail, lambda _: None)
    assert {step.id: step.status for step in report.steps} == {"a": "partial", "b": "done"}
    document = json.loads(report.report.with_suffix(".json").read_text())
    item = {"step": "a", "what": "table orders", "reason": "disk quota", "retry": "load it again"}
    assert (document["verified"], document["partial"]) == (False, [item])
    for suffix in (".txt", ".html"):
        text = re.sub("</?span[^>]*>", "", report.report.with_suffix(suffix).read_text().lower())
        assert all(part in text for part in ("partially restored", *item.values()))
        assert "match the backup" not in text


def test_items_of_a_failed_run_are_dropped_when_the_step_succeeds() -> None:
    with pytest.raises(RestoreFailed):
        _attempt(_fail, _fail)
    assert _attempt(lambda _: None, lambda _: None).verified


def test_differing_objects_reach_the_verdict_after_a_resume() -> None:
    with pytest.raises(RestoreFailed):
        _attempt(lambda _: StepResult(differing_objects=2), _fail)
    report = _attempt(_fail, lambda _: None)
    assert to_document(report)["differing_objects"] == 2
    for suffix in (".txt", ".html"):
        text = report.report.with_suffix(suffix).read_text()
        assert "differ from the backup: 2" in text
        assert "match the backup" not in text


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        (StepResult(), "row counts and table checksums"),
        (StepResult(compared=("row counts",), not_compared=("table checksums",)), "row counts"),
        (StepResult(compared=("Kubernetes objects",)), "Kubernetes objects, row counts and table checksums"),
    ],
)
def test_verdict_names_what_was_compared(second: StepResult, expected: str) -> None:
    report = _attempt(lambda _: StepResult(compared=("row counts", "table checksums")), lambda _: second)
    assert report.report.with_suffix(".txt").read_text().endswith(f"; {expected} match the backup\n")


@pytest.mark.parametrize(("hint", "resumable"), [("continue with --resume", True), ("start without --resume", False)])
def test_hint_has_the_complete_command_to_resume(hint: str, *, resumable: bool) -> None:
    def fail(_: StepCall) -> None:
        raise RestoreFailed("connection lost", hint, explains_resume=not resumable)

    with pytest.raises(RestoreFailed) as raised:
        _attempt(fail, fail)
    assert ("drkit restore --to spare --resume" in raised.value.hint) == resumable


def test_failure_can_block_only_the_dependent_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    ran: list[str] = []
    monkeypatch.setattr(FakeStep, "limit", ConcurrencyLimit("serial", 1))
    monkeypatch.setattr(FakeStep, "can_be_given_up", True)
    FakeStep.work = {"db": _fail, "run": lambda call: ran.append(call.step.id)}
    steps = FakeStep(name="db"), FakeStep(name="run files"), FakeStep(name="run dns", needs=("db", "run files"))
    with pytest.raises(RestoreFailed, match="db: connection lost"):
        run_plan(make_plan(*steps))
    assert ran == ["run files"]


def test_skipped_source_is_not_called_verified() -> None:
    report = run_plan(make_plan().replace(skipped=("command/shop/db",)))
    assert not report.verified
    assert report.report.with_suffix(".txt").read_text().endswith("parts not verified: 1, see the warnings\n")


def test_rto_begins_with_the_command() -> None:
    assert run_plan(make_plan(), make_backups(started=time.monotonic() - 100)).rto_seconds >= 100
