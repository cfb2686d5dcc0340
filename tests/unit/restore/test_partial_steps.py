"""Steps that complete without restoring everything."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from drkit.common.clock import SystemClock
from drkit.common.errors import RestoreFailed
from drkit.common.progress import PlainReporter
from drkit.restore.attempt import execute_plan
from drkit.restore.report_output import report_path, save_report
from drkit.restore.restore_report import COMPARED, DIFFERING_OBJECTS, ROW_COUNTS, TABLE_CHECKSUMS, RestoreReport
from drkit.steps import restore_journal as journal
from drkit.steps.executor import ConcurrencyGroup, StepAction, StepCall
from drkit.steps.step_graph import RestorePlan, Step, parse_plan

StepResult = dict[str, Any] | None


pytestmark = pytest.mark.usefixtures("isolated_child_processes")


def _attempt(first: Callable[[StepCall], StepResult], second: Callable[[StepCall], StepResult]) -> RestoreReport:
    plan = RestorePlan("spare", (Step("a", "a", "", ()), Step("b", "b", "", ("a",))), ())
    work = SimpleNamespace(prepare=lambda *_: nullcontext({"a": StepAction(first), "b": StepAction(second)}))
    return execute_plan(plan, work, journal.latest_journal("spare"), SystemClock(), PlainReporter(), save_report)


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
    document = json.loads(report_path(report).with_suffix(".json").read_text())
    item = {"step": "a", "what": "table orders", "reason": "disk quota", "retry": "load it again"}
    assert (document["verified"], document["partial"]) == (False, [item])
    for suffix in (".txt", ".html"):
        text = report_path(report).with_suffix(suffix).read_text().lower()
        assert all(part in text for part in ("partially restored", *item.values()))
        assert "match the backup" not in text


def test_items_of_a_failed_run_are_dropped_when_the_step_succeeds() -> None:
    with pytest.raises(RestoreFailed):
        _attempt(_fail, _fail)
    assert _attempt(lambda _: None, lambda _: None).verified


def test_differing_objects_reach_the_verdict_after_a_resume() -> None:
    with pytest.raises(RestoreFailed):
        _attempt(lambda _: {DIFFERING_OBJECTS: 2}, _fail)
    report = _attempt(_fail, lambda _: None)
    assert report.as_json()["differing_objects"] == 2
    for suffix in (".txt", ".html"):
        text = report_path(report).with_suffix(suffix).read_text()
        assert "differ from the backup: 2" in text
        assert "match the backup" not in text


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        ({}, "row counts and table checksums"),
        ({COMPARED: [ROW_COUNTS]}, "row counts"),
        ({DIFFERING_OBJECTS: 0}, "Kubernetes objects, row counts and table checksums"),
    ],
)
def test_verdict_names_what_was_compared(second: StepResult, expected: str) -> None:
    report = _attempt(lambda _: {COMPARED: [ROW_COUNTS, TABLE_CHECKSUMS]}, lambda _: second)
    assert report_path(report).with_suffix(".txt").read_text().endswith(f"; {expected} match the backup\n")


@pytest.mark.parametrize(("hint", "resumable"), [("continue with --resume", True), ("start without --resume", False)])
def test_hint_has_the_complete_command_to_resume(hint: str, *, resumable: bool) -> None:
    def fail(_: StepCall) -> None:
        raise RestoreFailed("connection lost", hint)

    with pytest.raises(RestoreFailed) as raised:
        _attempt(fail, fail)
    assert ("drkit restore --to spare --resume" in raised.value.hint) == resumable


def test_failure_can_block_only_the_dependent_steps() -> None:
    ran: list[str] = []
    serial = ConcurrencyGroup("serial", 1)
    actions = {
        "fail": StepAction(_fail, serial, blocks_only_dependents=True),
        "run": StepAction(lambda call: ran.append(call.step.id), serial),
    }
    steps = Step("db", "fail", "", ()), Step("files", "run", "", ()), Step("dns", "run", "", ("db", "files"))
    work = SimpleNamespace(prepare=lambda *_: nullcontext(actions))
    with pytest.raises(RestoreFailed, match="db: connection lost"):
        execute_plan(RestorePlan("spare", steps, ()), work, None, SystemClock(), PlainReporter(), save_report)
    assert ran == ["files"]


def test_skipped_source_is_not_called_verified() -> None:
    plan = parse_plan(RestorePlan("spare", (), (), skipped=("command/shop/db",)).as_json())
    work = SimpleNamespace(prepare=lambda *_: nullcontext({}))
    report = execute_plan(plan, work, None, SystemClock(), PlainReporter(), save_report)
    assert not report.verified
    assert report_path(report).with_suffix(".txt").read_text().endswith("sources not verified: 1, see the warnings\n")
