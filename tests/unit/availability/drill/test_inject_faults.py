"""Scheduling, confirming and reverting the faults of a drill."""

from __future__ import annotations

import errno
import threading
import time
from contextlib import nullcontext
from pathlib import Path

import pytest

from drkit.availability.drill.cluster_health import health_problem
from drkit.availability.drill.inject_faults import FaultInjector
from drkit.availability.drill.record import FaultPhase, RecordEntry, Recorder, read_record
from drkit.availability.drill.resolved_scenario import Injection
from drkit.common.errors import NodeUnreachable, PreflightFailed, ProberFailed
from drkit.common.findings import Finding
from tests.support.drill.fake_fault import FakeFault
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def fast_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the retry delay, because fake nodes answer at once or never."""
    monkeypatch.setattr("drkit.availability.drill.inject_faults._RETRY_SECONDS", 0.2)


def no_node_problems() -> list[Finding]:
    return []


INJECTION = Injection(fault="power-off", target="w1", after=0.0, duration=0.1)


def phases(path: Path) -> list[tuple[int, str]]:
    """Return the recorded (fault index, phase) pairs."""
    return [(entry.injection, entry.phase) for entry in read_record(path) if isinstance(entry, FaultPhase)]


ALL_PHASES = ["armed", "sent", "acknowledged", "confirmed", "reverting", "reverted"]


def test_fault_passes_through_all_phases_in_order(tmp_path: Path) -> None:
    fault = FakeFault()
    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector([fault], [INJECTION], recorder, no_node_problems)
    injector.start()
    wait_until_done(injector)
    assert [phase for _, phase in phases(tmp_path / "record")] == ALL_PHASES
    times = {entry.phase: entry.at for entry in read_record(tmp_path / "record") if isinstance(entry, FaultPhase)}
    assert times["reverting"] - times["sent"] >= INJECTION.duration
    assert not fault.on
    assert not injector.errors


def wait_until_done(injector: FaultInjector) -> None:
    until(lambda: injector.done)


def test_second_fault_is_timed_from_the_first(tmp_path: Path) -> None:
    second = Injection(fault="drain", target="w2", after=0.15, duration=0.05)
    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector(
        [FakeFault(), FakeFault()],
        [Injection(fault="power-off", target="w1", after=0, duration=0.3), second],
        recorder,
        no_node_problems,
    )

    injector.start()
    wait_until_done(injector)

    sent = [
        entry.at
        for entry in read_record(tmp_path / "record")
        if isinstance(entry, FaultPhase) and entry.phase == "sent"
    ]
    assert sent[1] - sent[0] >= second.after
    assert [phase for number, phase in phases(tmp_path / "record") if number == 1] == ALL_PHASES


def test_failed_revert_blocks_next_fault(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The safety checks did not approve two servers being down at once."""
    monkeypatch.setattr("drkit.availability.drill.inject_faults._HEALING_SECONDS", 0.2)
    second = Injection(fault="power-off", target="w2", after=0.3, duration=0.1)
    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector(
        [FakeFault(failing_step="revert"), FakeFault()], [INJECTION, second], recorder, no_node_problems
    )
    injector.start()
    wait_until_done(injector)
    assert (1, "sent") not in phases(tmp_path / "record")
    assert any("power-off of w2 was not injected" in str(error) for error in injector.errors)


def test_unrecovered_node_blocks_next_fault(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Losing a second server could cost etcd its quorum."""
    monkeypatch.setattr("drkit.availability.drill.inject_faults._HEALING_SECONDS", 2.0)
    problems = [health_problem("node w1", "is not a voting member of etcd")]
    second = Injection(fault="power-off", target="w2", after=0.3, duration=0.1)
    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector([FakeFault(), FakeFault()], [INJECTION, second], recorder, lambda: problems)
    injector.start()
    wait_until_done(injector)
    assert (1, "sent") not in phases(tmp_path / "record")
    assert "power-off of w2 was not injected: node w1 is not a voting member of etcd" in str(injector.errors[0])


def test_unrecovered_node_is_detected_during_another_long_fault(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drkit.availability.drill.inject_faults._HEALING_SECONDS", 2.0)
    problems = [health_problem("node w0", "is not ready"), health_problem("node w1", "is not a voting member of etcd")]
    injections = [
        Injection(fault="k3s-stop", target="w0", after=0, duration=600),
        Injection(fault="power-off", target="w1", after=0.1, duration=0.2),
    ]
    injections.append(Injection(fault="power-off", target="w2", after=0.5, duration=0.1))
    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector([FakeFault(), FakeFault(), FakeFault()], injections, recorder, lambda: problems)
    injector.start()
    wait_until_done(injector)
    assert (1, "confirmed") in phases(tmp_path / "record")
    assert (2, "sent") not in phases(tmp_path / "record")
    assert "power-off of w2 was not injected: node w1 is not a voting member of etcd" in str(injector.errors[0])


def test_node_under_active_fault_need_not_be_healthy(tmp_path: Path) -> None:
    injections = [
        Injection(fault="cordon", target="w1", after=0, duration=600),
        Injection(fault="k3s-restart", target="w1", after=0.1, duration=0.1),
    ]
    injections.append(Injection(fault="isolate", target="w1", after=0.5, duration=0.1))
    recorder = Recorder(tmp_path / "record", 0.0)
    problems = [health_problem("node w1", "is cordoned")]
    injector = FaultInjector([FakeFault(), FakeFault(), FakeFault()], injections, recorder, lambda: problems)

    injector.start()
    try:
        until(lambda: injector.errors or (2, ALL_PHASES[-1]) in phases(tmp_path / "record"))
    finally:
        injector.stop()

    assert not injector.errors
    assert (2, "confirmed") in phases(tmp_path / "record")


def test_next_fault_waits_for_previous_node_to_recover(tmp_path: Path) -> None:
    not_ready = health_problem("node w1", "is not ready")
    polls = [[not_ready], [not_ready], []]
    second = Injection(fault="power-off", target="w2", after=0.3, duration=0.1)
    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector(
        [FakeFault(), FakeFault()], [INJECTION, second], recorder, lambda: polls.pop(0) if polls else []
    )
    injector.start()
    wait_until_done(injector)
    assert not injector.errors
    assert not polls
    assert (1, "confirmed") in phases(tmp_path / "record")


def test_unconfirmed_fault_blocks_next_fault(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The run is already invalid, so further faults would only do harm."""
    monkeypatch.setattr("drkit.availability.drill.inject_faults.CONFIRM_SECONDS", 0.3)
    second = Injection(fault="power-off", target="w2", after=0.5, duration=0.1)
    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector(
        [FakeFault(failing_step="no-op"), FakeFault()], [INJECTION, second], recorder, no_node_problems
    )
    injector.start()
    wait_until_done(injector)
    assert (1, "sent") not in phases(tmp_path / "record")


def test_stop_reverts_all_faults_and_injects_no_more(tmp_path: Path) -> None:
    faults = [FakeFault(), FakeFault()]
    recorder = Recorder(tmp_path / "record", 0.0)
    injections = [
        Injection(fault="power-off", target="w1", after=0, duration=600),
        Injection(fault="power-off", target="w2", after=600, duration=600),
    ]
    injector = FaultInjector(faults, injections, recorder, no_node_problems)
    injector.start()
    assert faults[0].checked.wait(60)
    injector.stop()
    assert not any(fault.on or fault.armed for fault in faults)
    assert (1, "sent") not in phases(tmp_path / "record")
    assert {(0, "reverted"), (1, "reverted")} <= set(phases(tmp_path / "record"))


def test_failed_injection_is_still_reverted(tmp_path: Path) -> None:
    """The fault may have taken effect before the error."""
    fault = FakeFault(failing_step="inject")
    next_fault = FakeFault()
    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector([fault, next_fault], [INJECTION, INJECTION], recorder, no_node_problems)
    injector.start()
    wait_until_done(injector)
    assert not fault.on
    assert [str(error) for error in injector.errors] == ["gone"]
    assert (1, "sent") not in phases(tmp_path / "record")


def test_fault_without_effect_is_unconfirmed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("drkit.availability.drill.inject_faults.CONFIRM_SECONDS", 0.3)
    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector([FakeFault(failing_step="no-op")], [INJECTION], recorder, no_node_problems)
    injector.start()
    wait_until_done(injector)
    assert (0, "unconfirmed") in phases(tmp_path / "record")
    assert (0, "confirmed") not in phases(tmp_path / "record")


@pytest.mark.parametrize(("failed_attempts", "last"), [(2, "confirmed"), (1000, "unconfirmed")])
def test_confirmation_is_retried_on_unreachable_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failed_attempts: int, last: str
) -> None:
    """A node under memory pressure may refuse logins briefly."""
    monkeypatch.setattr("drkit.availability.drill.inject_faults.CONFIRM_SECONDS", 60.0 if last == "confirmed" else 0.5)

    class Busy(FakeFault):
        attempts = 0

        def confirm(self) -> str:
            self.attempts += 1
            if self.attempts <= failed_attempts:
                raise NodeUnreachable("connection refused")
            return super().confirm()

    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector([Busy()], [INJECTION], recorder, no_node_problems)
    injector.start()
    wait_until_done(injector)
    assert not injector.errors
    (confirmation,) = (
        entry
        for entry in read_record(tmp_path / "record")
        if isinstance(entry, FaultPhase) and entry.phase.endswith("firmed")
    )
    assert (confirmation.phase, "connection refused" in confirmation.message) == (last, last == "unconfirmed")


def test_confirmation_timeout_starts_after_injection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Disruption budgets can delay a drain for a minute."""
    monkeypatch.setattr("drkit.availability.drill.inject_faults.CONFIRM_SECONDS", 0.1)

    class Slow(FakeFault):
        def inject(self) -> str:
            threading.Event().wait(0.2)
            return super().inject()

    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector([Slow()], [INJECTION], recorder, no_node_problems)
    injector.start()
    wait_until_done(injector)
    assert [phase for _, phase in phases(tmp_path / "record")] == ALL_PHASES


def test_revert_is_retried_on_unreachable_node(tmp_path: Path) -> None:
    """A node whose memory or disk was just full may refuse logins briefly."""

    class Busy(FakeFault):
        since = 0.0

        def revert(self) -> str | None:
            self.since = self.since or time.monotonic()
            if time.monotonic() - self.since < 0.3:
                raise NodeUnreachable("busy")
            return super().revert()

    fault = Busy()
    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector([fault], [INJECTION], recorder, no_node_problems)
    injector.start()
    wait_until_done(injector)
    assert not injector.errors
    assert not fault.on


def test_lost_revert_response_is_not_mistaken_for_early_end(tmp_path: Path) -> None:

    class Disconnecting(FakeFault):
        def revert(self) -> str | None:
            if self.on:
                super().revert()
                raise NodeUnreachable("the connection broke")
            return None

    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector([Disconnecting()], [INJECTION], recorder, no_node_problems)
    injector.start()
    wait_until_done(injector)
    reverts = [
        (entry.message, entry.found_nothing)
        for entry in read_record(tmp_path / "record")
        if isinstance(entry, FaultPhase) and entry.phase == "reverted"
    ]
    assert reverts == [("reverted by an earlier attempt whose response was lost", False)]


def test_record_says_that_a_fault_had_ended_before_its_revert(tmp_path: Path) -> None:
    class EndedEarly(FakeFault):
        def revert(self) -> None:
            return None

    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector([EndedEarly()], [INJECTION], recorder, no_node_problems)
    injector.start()
    wait_until_done(injector)

    phases = [entry for entry in read_record(tmp_path / "record") if isinstance(entry, FaultPhase)]
    assert [entry.found_nothing for entry in phases if entry.phase == "reverted"] == [True]


def test_failed_revert_is_reported(tmp_path: Path) -> None:
    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector([FakeFault(failing_step="revert")], [INJECTION], recorder, no_node_problems)
    injector.start()
    wait_until_done(injector)
    assert [str(error) for error in injector.errors] == ["gone"]
    assert (0, "reverted") not in phases(tmp_path / "record")


def test_interrupt_does_not_abort_revert(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reverting = threading.Event()
    interrupted = threading.Event()

    class Slow(FakeFault):
        def revert(self) -> str | None:
            reverting.set()
            assert interrupted.wait(60)
            return super().revert()

    join = threading.Thread.join

    def join_interrupted(thread: threading.Thread, timeout: float | None = None) -> None:
        if not interrupted.is_set() and thread.name.startswith("fault"):
            assert reverting.wait(60)
            interrupted.set()
            raise KeyboardInterrupt
        join(thread, timeout)

    monkeypatch.setattr(threading.Thread, "join", join_interrupted)
    faults = [Slow(), FakeFault()]
    recorder = Recorder(tmp_path / "record", 0.0)
    injections = [
        Injection(fault="power-off", target="w1", after=0, duration=600),
        Injection(fault="power-off", target="w2", after=600, duration=600),
    ]
    injector = FaultInjector(faults, injections, recorder, no_node_problems)
    injector.start()
    assert faults[0].checked.wait(60)
    with pytest.raises(KeyboardInterrupt):
        injector.stop()
    assert not any(fault.on or fault.armed for fault in faults)


@pytest.mark.parametrize("lost", ["armed", "sent", "acknowledged", "reverting"])
def test_faults_are_reverted_when_record_disk_is_full(tmp_path: Path, lost: str) -> None:
    faults = [FakeFault(), FakeFault()]

    class Full(Recorder):
        full = False

        def write(self, *entries: RecordEntry, durably: bool = False) -> None:
            self.full = self.full or any(isinstance(entry, FaultPhase) and entry.phase == lost for entry in entries)
            if self.full:
                raise OSError(errno.ENOSPC, "No space left on device")
            super().write(*entries, durably=durably)

    recorder = Full(tmp_path / "record", 0.0)
    injector = FaultInjector(faults, [INJECTION, INJECTION], recorder, no_node_problems)
    with nullcontext() if lost != "armed" else pytest.raises(ProberFailed, match="No space left"):
        injector.start()
        wait_until_done(injector)
    injector.stop()
    assert not any(fault.on or fault.armed for fault in faults)
    assert lost in {"armed", "reverting"} or "No space left" in str(injector.errors[0])


@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
def test_interrupted_injection_is_reverted_without_traceback(tmp_path: Path) -> None:

    class Drained(FakeFault):
        def inject(self) -> str:
            super().inject()
            raise KeyboardInterrupt

    fault = Drained()
    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector([fault], [INJECTION], recorder, no_node_problems)
    injector.start()
    wait_until_done(injector)
    assert not fault.on


def test_nothing_is_injected_if_any_fault_cannot_be_armed(tmp_path: Path) -> None:
    first = FakeFault()
    recorder = Recorder(tmp_path / "record", 0.0)
    injector = FaultInjector([first, FakeFault(failing_step="arm")], [INJECTION, INJECTION], recorder, no_node_problems)
    with pytest.raises(PreflightFailed):
        injector.start()
    injector.stop()
    assert not first.armed
    assert (0, "sent") not in phases(tmp_path / "record")
