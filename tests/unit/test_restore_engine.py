"""The restore engine: plan validation, concurrent steps, retries and resuming."""

from __future__ import annotations

import errno
import json
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit import masking, process
from drkit.clock import SystemClock
from drkit.errors import (
    ConnectionCut,
    DrkitError,
    HostKeyError,
    Interrupted,
    KubeRefused,
    NodeUnreachable,
    PreflightFailed,
    RestoreFailed,
    TargetNotEmpty,
    VerificationFailed,
)
from drkit.observe.progress import PlainReporter
from drkit.restore.engine import execution, journal
from drkit.restore.engine import plan as plans
from drkit.restore.engine.action import Action, Call, Group
from drkit.restore.engine.critical import path
from drkit.restore.engine.plan import Drawn, Plan, Step
from drkit.restore.engine.run import at_work, execute
from drkit.restore.engine.turns import startable
from drkit.restore.reports import keep

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from drkit.restore.engine.report import Report

    Run = Callable[[Call], Mapping[str, Any] | None]

pytestmark = pytest.mark.usefixtures("own_programs")

_SECONDS = 20.0
"""Seconds to wait for something that should happen at once; only a failing test reaches this limit."""


def _step(name: str, *needs: str, **details: Any) -> Step:
    return Step(name, name.partition(" ")[0], f"do {name}", needs, details)


def _never(call: Call) -> None:
    pytest.fail(f"{call.step.id} was called")


def _plan(*steps: Step) -> Plan:
    return Plan("spare", steps, (Drawn("database/a", "20260301T120000Z-abc123", 60, 1000),))


class _Work:
    """A fake restore that provides the given actions, or fails its preflight with ``refuse``."""

    def __init__(self, actions: Mapping[str, Action | Run], refuse: DrkitError | None = None) -> None:
        self.actions = {name: action if isinstance(action, Action) else Action(action) for name, action in actions.items()}
        self.refuse = refuse

    @contextmanager
    def prepared(self, restore: str, history: journal.History) -> Iterator[Mapping[str, Action]]:
        assert history.plan["target"] == "spare"
        assert restore == restore.lower()
        if self.refuse is not None:
            raise self.refuse
        yield self.actions


def _run(plan: Plan, actions: Mapping[str, Action | Run], *, resume: bool = False) -> Report:
    resumed = journal.newest("spare") if resume else None
    return execute(plan, _Work(actions), resumed, SystemClock(), PlainReporter(), keep)


def _history() -> journal.History:
    newest = journal.newest("spare")
    assert newest is not None
    history = journal.read(newest)
    assert history is not None
    return history


@pytest.mark.parametrize(
    ("steps", "says"),
    [
        ([_step("a"), _step("a")], "the same id: a"),
        ([_step("a", "b")], "unknown dependencies: b"),
        ([_step("a", "b"), _step("b", "a"), _step("c")], "dependency cycle: a, b"),
        ([_step("a", "a")], "dependency cycle: a"),
    ],
)
def test_a_plan_that_cannot_be_carried_out_is_none(steps: list[Step], says: str) -> None:
    with pytest.raises(ValueError, match=says):
        _plan(*steps)


@st.composite
def _plans(draw: st.DrawFn) -> tuple[Step, ...]:
    count = draw(st.integers(1, 12))
    steps = []
    for number in range(count):
        needs = draw(st.sets(st.integers(0, number - 1), max_size=3)) if number else set()
        steps.append(Step(f"s{number}", "do", "", tuple(f"s{need}" for need in sorted(needs))))
    return tuple(draw(st.permutations(steps)))


@given(_plans())
def test_whatever_the_plan_every_step_runs_once_after_its_needs(steps: tuple[Step, ...]) -> None:
    lock = threading.Lock()
    ended: list[str] = []

    def do(call: Call) -> None:
        with lock:
            assert set(call.step.needs) <= set(ended)
        with lock:
            ended.append(call.step.id)

    report = _run(_plan(*steps), {"do": do})
    assert sorted(ended) == sorted(step.id for step in steps)
    assert {step.id for step in report.steps} == set(ended)
    assert report.finished


@given(_plans())
def test_a_plan_comes_back_out_of_a_journal(steps: tuple[Step, ...]) -> None:
    plan = _plan(*steps)
    assert plans.from_json(json.loads(json.dumps(plan.as_json()))) == plan


@pytest.mark.parametrize("document", [{}, {"target": "x", "steps": [{"id": "a", "database": "b", "needs": []}]}])
def test_a_journal_of_another_version_is_refused(document: dict[str, Any]) -> None:
    with pytest.raises(PreflightFailed, match="another version"):
        plans.from_json(document)


def test_steps_that_do_not_need_each_other_run_side_by_side() -> None:
    barrier = threading.Barrier(2)

    def meet(_: Call) -> None:
        barrier.wait(_SECONDS)

    assert len(_run(_plan(_step("meet a"), _step("meet b")), {"meet": meet}).steps) == 2


def test_a_group_is_bounded_and_the_first_of_the_plan_comes_first() -> None:
    groups = {"load": Group("databases", 2)}
    steps = [_step("load a"), _step("load b"), _step("load c"), _step("boot d"), _step("boot e", "boot d")]

    def next_steps(done: set[str], begun: set[str]) -> list[str]:
        return [step.id for step in startable(steps, done, begun, groups)]

    assert next_steps(set(), set()) == ["load a", "load b", "boot d"]
    assert next_steps({"load a"}, {"load b"}) == ["load c", "boot d"]
    assert next_steps({"boot d"}, {"load a", "load b"}) == ["boot e"]


def test_results_are_handed_on() -> None:
    seen: list[Mapping[str, Any]] = []
    broken = [True]

    def second(call: Call) -> None:
        seen.append(call.results["first"])
        if broken.pop() if broken else False:
            raise RestoreFailed("not yet")

    plan = _plan(_step("first"), _step("second", "first"))
    with pytest.raises(RestoreFailed):
        _run(plan, {"first": lambda _: {"address": "192.0.2.1"}, "second": second})
    _run(plan, {"first": _never, "second": second}, resume=True)
    assert seen == [{"address": "192.0.2.1"}] * 2


class _Listener(PlainReporter):
    """A reporter that lets a test wait for a warning."""

    def __init__(self) -> None:
        super().__init__()
        self.warned = threading.Event()

    def warn(self, text: str) -> None:
        super().warn(text)
        self.warned.set()


def test_when_a_step_fails_the_others_end_and_none_is_started(capsys: pytest.CaptureFixture[str]) -> None:
    listener = _Listener()
    ended: list[str] = []

    def fail(_: Call) -> None:
        raise VerificationFailed("not the same", "look at it")

    def work(call: Call) -> None:
        assert listener.warned.wait(_SECONDS)
        ended.append(call.step.id)

    plan = _plan(_step("fail"), _step("work a"), _step("work b", "work a"), _step("work c", "fail"))
    actions = _Work({"fail": fail, "work": work})
    with pytest.raises(VerificationFailed, match="fail: not the same") as raised:
        execute(plan, actions, None, SystemClock(), listener, keep)
    assert ended == ["work a"]
    assert "fail: not the same; waiting for the running steps to finish: work a" in capsys.readouterr().err
    assert "look at it" in raised.value.hint
    assert "drkit restore --to spare --resume" in raised.value.hint
    assert _history().steps == {"fail": "failed", "work a": "done"}


def test_all_that_failed_is_told_together() -> None:
    barrier = threading.Barrier(2)

    def refused(_: Call) -> None:
        barrier.wait(_SECONDS)
        raise KubeRefused(409, "a conflict", "change it")

    with pytest.raises(KubeRefused) as raised:
        _run(_plan(_step("refused a"), _step("refused b")), {"refused": refused})
    assert "refused a: a conflict" in raised.value.message
    assert "refused b: a conflict" in raised.value.message


def test_what_nobody_foresaw_ends_the_restore_too() -> None:
    with pytest.raises(ZeroDivisionError):
        _run(_plan(_step("divide")), {"divide": lambda _: {"never": 1 // 0}})
    assert _history().steps == {"divide": "failed"}
    assert _run(_plan(_step("divide")), {"divide": lambda _: None}, resume=True).finished


def test_a_resumed_restore_skips_what_is_done_and_tells_what_was_begun() -> None:
    calls: list[tuple[str, bool]] = []

    def work(call: Call) -> None:
        calls.append((call.step.id, call.begun_before))
        if call.step.id == "work b" and not call.begun_before:
            raise RestoreFailed("cut")

    plan = _plan(_step("work a"), _step("work b", "work a"), _step("work c", "work b"))
    with pytest.raises(RestoreFailed):
        _run(plan, {"work": work})
    report = _run(plan, {"work": work}, resume=True)
    assert calls == [("work a", False), ("work b", False), ("work b", True), ("work c", False)]
    assert [attempt.status for attempt in report.attempts] == ["failed", "finished"]
    assert [(run.id, run.attempt, run.error) for run in report.cut_short] == [("work b", 1, "cut")]
    assert [(run.id, run.attempt) for run in report.steps] == [("work a", 1), ("work b", 2), ("work c", 2)]


def test_a_restore_can_be_killed_after_any_line_of_its_journal() -> None:
    plan = _plan(_step("do a"), _step("do b"), _step("do c", "do a", "do b"), _step("do d", "do c"))
    _run(plan, {"do": lambda _: {"left": 1}})
    newest = journal.newest("spare")
    assert newest is not None
    lines = newest.path.read_bytes().splitlines(keepends=True)[:-1]
    for count in range(1, len(lines) + 1):
        for torn in (b"", b'{"step": "do a", "sta'):
            newest.path.write_bytes(b"".join(lines[:count]) + torn)
            before = {step for step, status in _history().steps.items() if status == "done"}
            called: list[str] = []

            def do(call: Call, called: list[str] = called) -> dict[str, int]:
                assert all(call.results[need] == {"left": 1} for need in call.step.needs)
                called.append(call.step.id)
                return {"left": 1}

            report = _run(plan, {"do": do}, resume=True)
            assert set(called) == {step.id for step in plan.steps} - before
            assert {run.id for run in report.steps} == {step.id for step in plan.steps}


def test_a_finished_restore_is_not_resumed() -> None:
    _run(_plan(_step("a")), {"a": lambda _: None})
    with pytest.raises(PreflightFailed, match="already finished"):
        _run(_plan(_step("a")), {"a": _never}, resume=True)


def test_two_restores_to_one_target_do_not_meet() -> None:
    refused: list[str] = []

    def work(_: Call) -> None:
        (holder,) = at_work(["elsewhere", "spare"])
        assert holder.startswith("target spare, by process")
        with pytest.raises(TargetNotEmpty, match="is being restored by process") as raised:
            _run(_plan(_step("fail")), {"fail": _never})
        refused.append(raised.value.hint)

    _run(_plan(_step("work")), {"work": work})
    assert refused == ["wait for it to finish"]


def test_an_action_that_nobody_wrote_is_said_before_anything_is_touched() -> None:
    with pytest.raises(PreflightFailed, match="cannot execute these planned steps: fly"):
        _run(_plan(_step("walk"), _step("fly")), {"walk": _never})
    assert journal.newest("spare") is None


def test_a_preflight_that_fails_leaves_no_journal() -> None:
    work = _Work({}, TargetNotEmpty("alive"))
    with pytest.raises(TargetNotEmpty):
        execute(_plan(_step("a")), work, None, SystemClock(), PlainReporter(), keep)
    assert journal.newest("spare") is None


def test_a_signal_ends_what_runs_and_can_be_resumed() -> None:
    started = threading.Event()

    def sleep(call: Call) -> None:
        if not call.begun_before:
            started.set()
            process.run(["sleep", "60"], deadline=120)
            process.pause(0)

    def interrupt(_: Call) -> None:
        assert started.wait(_SECONDS)
        process.note_interrupt()

    plan = _plan(_step("sleep"), _step("interrupt"), _step("after", "sleep"))
    with pytest.raises(Interrupted) as raised:
        _run(plan, {"sleep": sleep, "interrupt": interrupt, "after": _never})
    assert "drkit restore --to spare --resume" in raised.value.hint
    assert _history().steps == {"sleep": "interrupted", "interrupt": "done"}
    process.start_again()
    report = _run(plan, {"sleep": sleep, "interrupt": _never, "after": lambda _: None}, resume=True)
    assert [attempt.status for attempt in report.attempts] == ["interrupted", "finished"]


def test_what_steps_tell_outlives_them() -> None:
    values = ["192.0.2.1"]

    def work(call: Call) -> None:
        call.warn("not as it was")
        call.note("worth knowing")
        call.reissue("the kubeconfig of the CI")
        call.old_record("docfast.dev", "A", list(values))
        if not call.begun_before:
            values[:] = ["203.0.113.9"]
            raise RestoreFailed("cut after the record was changed")

    with pytest.raises(RestoreFailed):
        _run(_plan(_step("work")), {"work": work})
    report = _run(_plan(_step("work")), {"work": work}, resume=True)
    assert report.warnings == ("not as it was",)
    assert report.notes == ("worth knowing",)
    assert report.reissue == ("the kubeconfig of the CI",)
    assert [(record.name, record.type, record.values) for record in report.old_records] == [
        ("docfast.dev", "A", ("192.0.2.1",))
    ]


def test_machines_keep_their_names_in_the_journal() -> None:
    """A name may contain a password, and a resumed restore finds the server by name."""
    masking.register("docfast")
    _run(_plan(_step("make")), {"make": lambda _: {"provider_name": "docfast-w1-r617454", "address": "docfast"}})
    newest = journal.newest("spare")
    assert newest is not None
    history = journal.read(newest)
    assert history is not None
    assert history.results["make"] == {"provider_name": "docfast-w1-r617454", "address": "***"}


@pytest.mark.parametrize("full_at", ["plan", "attempt", "step"])
def test_a_full_disk_is_said(monkeypatch: pytest.MonkeyPatch, full_at: str) -> None:
    write = journal.Journal.write

    def full(self: journal.Journal, **record: Any) -> None:
        if full_at in record:
            raise OSError(errno.ENOSPC, "No space left on device")
        write(self, **record)

    monkeypatch.setattr(journal.Journal, "write", full)
    with pytest.raises(RestoreFailed, match="No space left") as failed:
        _run(_plan(_step("a"), _step("b", "a")), {"a": lambda _: None, "b": lambda _: None})
    assert "--resume" in failed.value.hint


def test_no_secret_reaches_the_journal() -> None:
    masking.register("correct horse")

    def leak(call: Call) -> dict[str, str]:
        call.warn("it is correct horse")
        return {"password": "correct horse"}

    _run(_plan(_step("leak")), {"leak": leak})
    newest = journal.newest("spare")
    assert newest is not None
    assert "correct horse" not in newest.path.read_text()


def test_the_last_restore_is_the_last_where_the_clock_went_back_too() -> None:
    journal.begin("spare", "20991231t235959z-abc123", _plan().as_json())
    _run(_plan(_step("do")), {"do": lambda _: None})
    newest = journal.newest("spare")
    assert newest is not None
    assert newest.restore.startswith("21000101t000000z-")


def test_a_database_may_be_called_as_its_password_is() -> None:
    masking.register("billing")
    plan = _plan(_step("load billing", database="billing"))

    def refuse(_: Call) -> None:
        raise RestoreFailed("not now")

    with pytest.raises(RestoreFailed, match="not now"):
        _run(plan, {"load": refuse})
    assert plans.from_json(_history().plan) == plan
    assert _history().steps == {"load billing": journal.FAILED}


def test_the_critical_path_is_the_longest_chain() -> None:
    steps = [_step("a"), _step("b", "a"), _step("c", "a"), _step("d", "b", "c")]
    assert path(steps, {"a": 1, "b": 5, "c": 2, "d": 1}).steps == ("a", "b", "d")
    assert path(steps, {"a": 1, "b": 5, "c": 7, "d": 1}).steps == ("a", "c", "d")
    assert path(steps, {"a": 1, "b": 5, "c": 7, "d": 1}).seconds == 9
    assert path([], {}).steps == ()


@given(_plans(), st.lists(st.floats(0, 100), min_size=12, max_size=12))
def test_no_restore_is_over_before_its_critical_path(steps: tuple[Step, ...], times: list[float]) -> None:
    seconds = {f"s{number}": time for number, time in enumerate(times)}
    found = path(steps, seconds)
    by_id = {step.id: step for step in steps}
    assert all(before in by_id[after].needs for before, after in zip(found.steps, found.steps[1:], strict=False))
    ends: dict[str, float] = {}
    for step in plans.ordered(steps):
        ends[step.id] = max((ends[need] for need in step.needs), default=0.0) + seconds[step.id]
    assert found.seconds == pytest.approx(max(ends.values()), abs=0.001)


@pytest.fixture
def hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    """Retry steps without delay."""
    monkeypatch.setattr(execution, "WAITS", (0.0, 0.0, 0.0))


@pytest.mark.usefixtures("hasty")
@pytest.mark.parametrize("error", [ConnectionCut("cut"), NodeUnreachable("gone")])
def test_what_passes_is_tried_again(error: DrkitError) -> None:
    begun: list[bool] = []

    def do(call: Call) -> None:
        begun.append(call.begun_before)
        if len(begun) < 3:
            raise error

    report = _run(_plan(_step("a")), {"a": do})
    assert begun == [False, True, True]
    (step,) = report.as_json()["steps"]
    assert step["status"] == "done"
    assert any(error.message in note for note in report.as_json()["notes"])


@pytest.mark.usefixtures("hasty")
@pytest.mark.parametrize(("error", "times"), [(ConnectionCut("cut"), 4), (HostKeyError("other"), 1)])
def test_trying_again_has_an_end(error: DrkitError, times: int) -> None:
    called = []

    def do(call: Call) -> None:
        called.append(call.step.id)
        raise error

    with pytest.raises(type(error)):
        _run(_plan(_step("a")), {"a": do})
    assert len(called) == times


@pytest.mark.usefixtures("hasty")
def test_nothing_is_tried_again_where_another_step_failed() -> None:
    called = []
    failed = threading.Event()

    def fail(_: Call) -> None:
        failed.set()
        raise RestoreFailed("broken")

    def cut(_: Call) -> None:
        called.append(failed.wait(_SECONDS))
        raise ConnectionCut("cut")

    with pytest.raises(RestoreFailed):
        _run(_plan(_step("a"), _step("b")), {"a": fail, "b": cut})
    assert len(called) <= len(execution.WAITS)
