"""The restore engine: plan validation, concurrent steps, retries and resuming."""

from __future__ import annotations

import errno
import json
import os
import threading
from collections.abc import Callable, Mapping
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.common import process, redaction
from drkit.common.errors import (
    DrkitError,
    HostKeyError,
    Interrupted,
    KubeRefused,
    NodeUnreachable,
    PreflightFailed,
    RestoreFailed,
    TargetNotEmpty,
    VaultConnectionLost,
    VerificationFailed,
)
from drkit.common.progress import PlainReporter
from drkit.common.retries import Backoff
from drkit.common.state_files import Journal
from drkit.common.values import Ref, from_document, to_document
from drkit.restore.cutover.update_dns import UpdatedDns
from drkit.restore.engine.report import RestoreReport, find_critical_path
from drkit.sources.objects.restore.cnpg_objects import CreatedCluster
from drkit.sources.postgres.restore.database_steps import LoadDatabase, LoadedDatabase
from drkit.steps import executor
from drkit.steps.base import RestoreContext, RestorePlan, Step, StepCall, sort_steps
from drkit.steps.executor import ready_steps
from drkit.steps.restore_journal import RestoreHistory, read_history
from drkit.steps.restore_summaries import RunStatus, journal_paths
from drkit.steps.results import OldDnsRecord, StepResult
from drkit.steps.target_lock import running_restores
from drkit.target.machines import CreatedMachine, NewNode
from drkit.target.providers.base import ProvisionedMachine
from tests.support.restore.step_runner import FakeStep, make_backups, make_plan, run_plan, write_journal

Run = Callable[[StepCall], StepResult | None]


_TIMEOUT = 20.0
"""Seconds to wait for something that should happen at once; only a failing test reaches this limit."""


def _step(name: str, *needs: str) -> Step:
    return FakeStep(name=name, needs=needs)


def _never(call: StepCall) -> None:
    pytest.fail(f"{call.step.id} was called")


def _plan(*steps: Step) -> RestorePlan:
    return make_plan(*steps, target="spare")


class TextResult(StepResult):
    """A result for later steps."""

    text: str


def _run(plan: RestorePlan, work: Mapping[str, Run], *, resume: bool = False) -> RestoreReport:
    FakeStep.work = work
    return run_plan(plan, resume=resume)


def _history() -> RestoreHistory:
    return read_history(journal_paths("spare")[0])


@pytest.mark.parametrize(
    ("steps", "message"),
    [
        ([_step("a"), _step("a")], "the same id: a"),
        ([_step("a", "b")], "unknown dependencies: b"),
        ([_step("a", "b"), _step("b", "a"), _step("c")], "dependency cycle: a, b"),
        ([_step("a", "a")], "dependency cycle: a"),
    ],
)
def test_duplicate_ids_unknown_dependencies_and_cycles_are_rejected(steps: list[Step], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        sort_steps(steps)


@st.composite
def _plans(draw: st.DrawFn) -> tuple[Step, ...]:
    count = draw(st.integers(1, 12))
    steps = []
    for number in range(count):
        needs = draw(st.sets(st.integers(0, number - 1), max_size=3)) if number else set()
        steps.append(_step(f"do {number}", *(f"do {dependency}" for dependency in sorted(needs))))
    return tuple(draw(st.permutations(steps)))


@given(_plans())
def test_every_step_runs_once_after_its_dependencies(steps: tuple[Step, ...]) -> None:
    lock = threading.Lock()
    ended: list[str] = []

    def do(call: StepCall) -> None:
        with lock:
            assert set(call.step.needs) <= set(ended)
        with lock:
            ended.append(call.step.id)

    report = _run(_plan(*steps), {"do": do})
    assert sorted(ended) == sorted(step.id for step in steps)
    assert {step.id for step in report.steps} == set(ended)
    assert report.finished


@given(_plans())
def test_plan_round_trips_through_json(steps: tuple[Step, ...]) -> None:
    plan = _plan(*steps)
    assert from_document(RestorePlan, json.loads(json.dumps(to_document(plan)))) == plan


@pytest.mark.parametrize("renamed", ["entry", "class", "name", "FakeStep"])
def test_journal_of_another_version_is_refused(renamed: str) -> None:
    path = write_journal(_plan(_step("a"))).path
    path.write_text(path.read_text().replace(renamed, "unknown"))
    with pytest.raises(PreflightFailed, match="another version"):
        read_history(path)


def test_independent_steps_run_concurrently() -> None:
    barrier = threading.Barrier(2)

    def meet(_: StepCall) -> None:
        barrier.wait(_TIMEOUT)

    assert len(_run(_plan(_step("meet a"), _step("meet b")), {"meet": meet}).steps) == 2


def test_group_limits_concurrency_and_starts_steps_in_plan_order() -> None:
    steps = [*(LoadDatabase(database=name) for name in "abc"), _step("boot d"), _step("boot e", "boot d")]

    def next_steps(done: set[str], started: set[str]) -> list[str]:
        return [step.id for step in ready_steps(steps, done, [step for step in steps if step.id in started])]

    assert next_steps(set(), set()) == ["load a", "load b", "boot d"]
    assert next_steps({"load a"}, {"load b"}) == ["load c", "boot d"]
    assert next_steps({"boot d"}, {"load a", "load b"}) == ["boot e"]


def test_results_reach_later_steps_even_after_resume() -> None:
    seen: list[StepResult] = []
    broken = [True]

    def second(call: StepCall) -> None:
        seen.append(call.context.results["first"])
        if broken.pop() if broken else False:
            raise RestoreFailed("not yet")

    plan = _plan(_step("first"), _step("second", "first"))
    with pytest.raises(RestoreFailed):
        _run(plan, {"first": lambda _: TextResult(text="192.0.2.1"), "second": second})
    _run(plan, {"first": _never, "second": second}, resume=True)
    assert seen == [TextResult(text="192.0.2.1")] * 2


class _Listener(PlainReporter):
    """A reporter that lets a test wait for a warning."""

    def __init__(self) -> None:
        super().__init__()
        self.warned = threading.Event()

    def warn(self, text: str) -> None:
        super().warn(text)
        self.warned.set()


def test_failure_lets_running_steps_finish_and_starts_no_more(capsys: pytest.CaptureFixture[str]) -> None:
    listener = _Listener()
    ended: list[str] = []

    def fail(_: StepCall) -> None:
        raise VerificationFailed("not the same", "look at it")

    def work(call: StepCall) -> None:
        assert listener.warned.wait(_TIMEOUT)
        ended.append(call.step.id)

    plan = _plan(_step("fail"), _step("work a"), _step("work b", "work a"), _step("work c", "fail"))
    FakeStep.work = {"fail": fail, "work": work}
    with pytest.raises(VerificationFailed, match="fail: not the same") as raised:
        run_plan(plan, make_backups(reporter=listener))
    assert ended == ["work a"]
    assert "fail: not the same; waiting for the running steps to finish: work a" in capsys.readouterr().err
    assert "look at it" in raised.value.hint
    assert "drkit restore --to spare --resume" in raised.value.hint
    assert _history().steps == {"fail": "failed", "work a": "done"}


def test_simultaneous_failures_are_reported_together() -> None:
    barrier = threading.Barrier(2)

    def refused(_: StepCall) -> None:
        barrier.wait(_TIMEOUT)
        raise KubeRefused(409, "a conflict", "change it")

    with pytest.raises(KubeRefused) as raised:
        _run(_plan(_step("refused a"), _step("refused b")), {"refused": refused})
    assert "refused a: a conflict" in raised.value.message
    assert "refused b: a conflict" in raised.value.message


def test_unexpected_exception_propagates_and_can_be_resumed() -> None:
    with pytest.raises(ZeroDivisionError):
        _run(_plan(_step("divide")), {"divide": lambda _: TextResult(text=str(1 // 0))})
    assert _history().steps == {"divide": "failed"}
    assert _run(_plan(_step("divide")), {"divide": lambda _: None}, resume=True).finished


def test_resume_skips_finished_steps_and_flags_started_ones() -> None:
    calls: list[tuple[str, bool]] = []

    def work(call: StepCall) -> None:
        calls.append((call.step.id, call.is_retry))
        if call.step.id == "work b" and not call.is_retry:
            raise RestoreFailed("cut")

    plan = _plan(_step("work a"), _step("work b", "work a"), _step("work c", "work b"))
    with pytest.raises(RestoreFailed):
        _run(plan, {"work": work})
    report = _run(plan, {"work": work}, resume=True)
    assert calls == [("work a", False), ("work b", False), ("work b", True), ("work c", False)]
    assert [attempt.status for attempt in report.attempts] == ["failed", "finished"]
    assert [(run.id, run.attempt, run.error) for run in report.aborted] == [("work b", 1, "cut")]
    assert [(run.id, run.attempt) for run in report.steps] == [("work a", 1), ("work b", 2), ("work c", 2)]


def test_restore_can_be_resumed_after_any_journal_line() -> None:
    plan = _plan(_step("do a"), _step("do b"), _step("do c", "do a", "do b"), _step("do d", "do c"))
    _run(plan, {"do": lambda _: TextResult(text=str(1))})
    newest = journal_paths("spare")[0]
    lines = newest.read_bytes().splitlines(keepends=True)[:-1]
    for count in range(1, len(lines) + 1):
        for torn in (b"", b'{"step": "do a", "sta'):
            newest.write_bytes(b"".join(lines[:count]) + torn)
            before = {step for step, status in _history().steps.items() if status == "done"}
            called: list[str] = []

            def do(call: StepCall, called: list[str] = called) -> TextResult:
                assert all(
                    call.context.results[dependency] == TextResult(text=str(1)) for dependency in call.step.needs
                )
                called.append(call.step.id)
                return TextResult(text=str(1))

            report = _run(plan, {"do": do}, resume=True)
            assert set(called) == {step.id for step in plan.steps} - before
            assert {run.id for run in report.steps} == {step.id for step in plan.steps}


def test_finished_restore_is_not_resumed() -> None:
    _run(_plan(_step("a")), {"a": lambda _: None})
    with pytest.raises(PreflightFailed, match="already finished"):
        _run(_plan(_step("a")), {"a": _never}, resume=True)


def test_concurrent_restore_to_the_same_target_is_refused() -> None:
    refused: list[str] = []

    def work(call: StepCall) -> None:
        (holder,) = running_restores(call.context.config.cluster.name, ["elsewhere", "spare"])
        assert running_restores("another-setup", ["spare"]) == []
        assert holder.startswith("target spare, by process")
        with pytest.raises(TargetNotEmpty, match="is being restored by process") as raised:
            _run(_plan(_step("fail")), {"fail": _never})
        refused.append(raised.value.hint)

    _run(_plan(_step("work")), {"work": work})
    assert refused == ["wait for it to finish; if it is only a rehearsal, you can end that process with kill"]


def test_failed_preflight_leaves_no_journal(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: RestoreContext) -> None:
        raise TargetNotEmpty("alive")

    monkeypatch.setattr(FakeStep, "preflight", refuse)
    with pytest.raises(TargetNotEmpty):
        _run(_plan(_step("a")), {"a": _never})
    assert not journal_paths("spare")


def test_signal_stops_running_steps_and_can_be_resumed() -> None:
    started = threading.Event()

    def sleep(call: StepCall) -> None:
        if not call.is_retry:
            started.set()
            process.run(["sleep", "60"], deadline=120)
            process.pause(0)

    def interrupt(_: StepCall) -> None:
        assert started.wait(_TIMEOUT)
        process.note_interrupt()

    plan = _plan(_step("sleep"), _step("interrupt"), _step("after", "sleep"))
    with pytest.raises(Interrupted) as raised:
        _run(plan, {"sleep": sleep, "interrupt": interrupt, "after": _never})
    assert "drkit restore --to spare --resume" in raised.value.hint
    assert _history().steps == {"sleep": "interrupted", "interrupt": "done"}
    process.allow_spawning()
    report = _run(plan, {"sleep": sleep, "interrupt": _never, "after": lambda _: None}, resume=True)
    assert [attempt.status for attempt in report.attempts] == ["interrupted", "finished"]


def test_step_messages_appear_once_in_the_report_after_resume() -> None:
    values = ["192.0.2.1"]

    def work(call: StepCall) -> None:
        call.warn("not as it was")
        call.note("worth knowing")
        call.reissue("the kubeconfig of the CI")
        call.record_old_dns(OldDnsRecord("docfast.dev", "A", tuple(values)))
        if not call.is_retry:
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


def test_server_names_are_not_redacted_in_the_journal() -> None:
    """A name may contain a password, and a resumed restore finds the server by name."""
    redaction.register_secret("docfast")
    name = "docfast-w1-r617454"
    result = CreatedMachine(server=ProvisionedMachine(name, "w1", ""), node=NewNode(name, "agent", ()))
    _run(_plan(_step("make")), {"make": lambda _: result.replace(compared=("docfast",))})
    assert _history().results["make"] == result.replace(compared=("***",))


@pytest.mark.parametrize("full_at", ["plan", "attempt", "status"])
def test_full_disk_is_reported_with_a_resume_hint(monkeypatch: pytest.MonkeyPatch, full_at: str) -> None:
    write = Journal.append

    def full(self: Journal[Any], record: Any) -> None:
        if record.entry == full_at:
            raise OSError(errno.ENOSPC, "No space left on device")
        write(self, record)

    monkeypatch.setattr(Journal, "append", full)
    with pytest.raises(RestoreFailed, match="No space left") as failed:
        _run(_plan(_step("a"), _step("b", "a")), {"a": lambda _: None, "b": lambda _: None})
    assert "--resume" in failed.value.hint


def test_secrets_are_redacted_in_the_journal() -> None:
    redaction.register_secret("correct horse")

    def leak(call: StepCall) -> TextResult:
        call.warn("it is correct horse")
        return TextResult(text="correct horse")

    _run(_plan(_step("leak")), {"leak": leak})
    newest = journal_paths("spare")[0]
    assert "correct horse" not in newest.read_text()


def test_newest_restore_is_found_even_if_the_clock_went_back() -> None:
    write_journal(_plan(), restore_id="20991231t235959z-abc123")
    _run(_plan(_step("do")), {"do": lambda _: None})
    newest = journal_paths("spare")[0]
    assert newest.stem.startswith("21000101t000000z-")


def test_database_name_equal_to_a_password_does_not_prevent_resume() -> None:
    redaction.register_secret("billing")
    plan = _plan(_step("load billing"))

    def refuse(_: StepCall) -> None:
        raise RestoreFailed("not now")

    with pytest.raises(RestoreFailed, match="not now"):
        _run(plan, {"load": refuse})
    assert _history().plan == plan
    assert _history().steps == {"load billing": RunStatus.FAILED}


def test_critical_path_is_the_longest_chain() -> None:
    steps = [_step("a"), _step("b", "a"), _step("c", "a"), _step("d", "b", "c")]
    assert find_critical_path(steps, {"a": 1, "b": 5, "c": 2, "d": 1}).steps == ("a", "b", "d")
    assert find_critical_path(steps, {"a": 1, "b": 5, "c": 7, "d": 1}).steps == ("a", "c", "d")
    assert find_critical_path(steps, {"a": 1, "b": 5, "c": 7, "d": 1}).seconds == 9
    assert find_critical_path([], {}).steps == ()


@given(_plans(), st.lists(st.floats(0, 100), min_size=12, max_size=12))
def test_critical_path_equals_duration_with_unlimited_concurrency(steps: tuple[Step, ...], times: list[float]) -> None:
    seconds = {f"do {number}": time for number, time in enumerate(times)}
    critical_path = find_critical_path(steps, seconds)
    by_id = {step.id: step for step in steps}
    assert all(
        before in by_id[after].needs
        for before, after in zip(critical_path.steps, critical_path.steps[1:], strict=False)
    )
    ends: dict[str, float] = {}
    for step in sort_steps(steps):
        ends[step.id] = max((ends[dependency] for dependency in step.needs), default=0.0) + seconds[step.id]
    assert critical_path.seconds == pytest.approx(max(ends.values()), abs=0.001)


@pytest.fixture
def no_retry_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Retry steps without delay."""
    monkeypatch.setattr(executor, "STEP_BACKOFF", Backoff(attempts=4, first_pause=0))


@pytest.mark.usefixtures("no_retry_delay")
@pytest.mark.parametrize("error", [VaultConnectionLost("cut"), NodeUnreachable("gone")])
def test_transient_errors_are_retried(error: DrkitError, capsys: pytest.CaptureFixture[str]) -> None:
    resumed_flags: list[bool] = []

    def do(call: StepCall) -> None:
        resumed_flags.append(call.is_retry)
        if len(resumed_flags) < 3:
            raise error

    report = _run(_plan(_step("a")), {"a": do})
    assert resumed_flags == [False, True, True]
    (step,) = to_document(report)["steps"]
    assert step["status"] == "done"
    assert f"{error.message}; retrying" in capsys.readouterr().err
    assert report.notes == ()


@pytest.mark.usefixtures("no_retry_delay")
@pytest.mark.parametrize(("error", "times"), [(VaultConnectionLost("cut"), 4), (HostKeyError("other"), 1)])
def test_retries_are_limited_and_skip_permanent_errors(error: DrkitError, times: int) -> None:
    called = []

    def do(call: StepCall) -> None:
        called.append(call.step.id)
        raise error

    with pytest.raises(type(error)):
        _run(_plan(_step("a")), {"a": do})
    assert len(called) == times


@pytest.mark.usefixtures("no_retry_delay")
def test_load_is_retried_for_as_long_as_it_comes_further(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RestorePlan, "load_sizes", {"a": 1000})
    runs = []

    def load(call: StepCall) -> None:
        runs.append(call.step.id)
        call.task.update(0)
        call.task.update(min(len(runs), 10))
        raise VaultConnectionLost("the laptop has slept")

    with pytest.raises(VaultConnectionLost):
        _run(_plan(_step("a")), {"a": load})
    assert len(runs) == 10 + 3


@pytest.mark.usefixtures("no_retry_delay")
def test_retries_stop_when_another_step_has_failed() -> None:
    called = []
    failed = threading.Event()

    def fail(_: StepCall) -> None:
        failed.set()
        raise RestoreFailed("broken")

    def interrupt(_: StepCall) -> None:
        called.append(failed.wait(_TIMEOUT))
        raise VaultConnectionLost("cut")

    with pytest.raises(RestoreFailed):
        _run(_plan(_step("a"), _step("b")), {"a": fail, "b": interrupt})
    assert len(called) < executor.STEP_BACKOFF.attempts


@pytest.mark.parametrize(
    "result",
    [
        CreatedCluster(cluster=Ref("shop", "db"), refused={"manifests/shop/poolers/a": "denied"}),
        LoadedDatabase(missing=(("public.orders", 2),)),
        UpdatedDns(addresses=("192.0.2.1",), records={"shop.example A": "changed"}),
    ],
)
def test_results_and_undecodable_names_survive_the_journal(result: StepResult) -> None:
    name = os.fsdecode(b"\xff")

    def work(call: StepCall) -> StepResult:
        call.warn(name)
        call.partial(name, reason=name, retry=name)
        return result

    assert _run(_plan(_step(f"work {name}")), {"work": work}).warnings == (name,)
    assert list(_history().results.values()) == [result]
