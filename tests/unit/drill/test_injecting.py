"""Scheduling, confirming and reverting the faults of a drill."""

from __future__ import annotations

import errno
import threading
import time
from contextlib import nullcontext
from typing import TYPE_CHECKING

import pytest

from drkit.drill.injecting import Injecting
from drkit.drill.record import NOTHING_LEFT, Phase, Recorder, read
from drkit.drill.values import Injection
from drkit.errors import NodeUnreachable, PreflightFailed, ProberFailed
from tests.unit.drill.switch import Switch

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.drill.record import Entry


@pytest.fixture(autouse=True)
def hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the retry delay, because fake nodes answer at once or never."""
    monkeypatch.setattr("drkit.drill.injecting._AGAIN_SECONDS", 0.2)


def well() -> list[str]:
    return []


INJECTION = Injection("power-off", "w1", after=0.0, lasts=0.1)


def phases(path: Path) -> list[tuple[int, str]]:
    """Return the recorded (fault index, phase) pairs."""
    return [(entry.injection, entry.phase) for entry in read(path) if isinstance(entry, Phase)]


WHOLE = ["armed", "sent", "acknowledged", "confirmed", "undoing", "undone"]


def test_a_fault_is_armed_sent_confirmed_held_and_undone(tmp_path: Path) -> None:
    fault = Switch()
    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([fault], [INJECTION], recorder, well)
        injector.begin()
        wait_until_done(injector)
    assert [phase for _, phase in phases(tmp_path / "record")] == WHOLE
    times = {entry.phase: entry.at for entry in read(tmp_path / "record") if isinstance(entry, Phase)}
    assert times["undoing"] - times["sent"] >= INJECTION.lasts
    assert not fault.on
    assert not injector.errors


def wait_until_done(injecting: Injecting) -> None:
    while not injecting.done:
        threading.Event().wait(0.01)


def test_the_second_fault_counts_from_the_first_one(tmp_path: Path) -> None:
    second = Injection("drain", "w2", after=0.15, lasts=0.05)
    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([Switch(), Switch()], [Injection("power-off", "w1", 0, 0.3), second], recorder, well)
        injector.begin()
        wait_until_done(injector)
    sent = [entry.at for entry in read(tmp_path / "record") if isinstance(entry, Phase) and entry.phase == "sent"]
    assert sent[1] - sent[0] >= second.after
    assert [phase for number, phase in phases(tmp_path / "record") if number == 1] == WHOLE


def test_no_fault_comes_while_one_before_it_is_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The safety checks did not approve two servers being down at once."""
    monkeypatch.setattr("drkit.drill.injecting._ROOM_SECONDS", 0.2)
    second = Injection("power-off", "w2", after=0.3, lasts=0.1)
    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([Switch(fails="undo"), Switch()], [INJECTION, second], recorder, well)
        injector.begin()
        wait_until_done(injector)
    assert (1, "sent") not in phases(tmp_path / "record")
    assert any("power-off of w2 was not injected" in str(error) for error in injector.errors)


def test_no_fault_comes_while_the_node_of_one_before_is_not_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Losing a second server could cost etcd its quorum."""
    monkeypatch.setattr("drkit.drill.injecting._ROOM_SECONDS", 0.5)
    problems = ["node w1 is not a voting member of etcd"]
    second = Injection("power-off", "w2", 0.3, 0.1)
    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([Switch(), Switch()], [INJECTION, second], recorder, lambda: problems)
        injector.begin()
        wait_until_done(injector)
    assert (1, "sent") not in phases(tmp_path / "record")
    assert "power-off of w2 was not injected: node w1 is not a voting member of etcd" in str(injector.errors[0])


def test_a_node_that_is_not_back_is_seen_beside_a_fault_that_lasts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drkit.drill.injecting._ROOM_SECONDS", 0.5)
    problems = ["node w0 is not ready", "node w1 is not a voting member of etcd"]
    injections = [Injection("k3s-stop", "w0", 0, 3), Injection("power-off", "w1", 0.1, 0.2)]
    injections.append(Injection("power-off", "w2", 0.5, 0.1))
    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([Switch(), Switch(), Switch()], injections, recorder, lambda: problems)
        injector.begin()
        wait_until_done(injector)
    assert (1, "confirmed") in phases(tmp_path / "record")
    assert (2, "sent") not in phases(tmp_path / "record")
    assert "power-off of w2 was not injected: node w1 is not a voting member of etcd" in str(injector.errors[0])


def test_a_node_that_a_fault_still_holds_is_not_asked_for(tmp_path: Path) -> None:
    injections = [Injection("cordon", "w1", 0, 2), Injection("k3s-restart", "w1", 0.1, 0.1)]
    injections.append(Injection("slow-network", "w1", 0.5, 0.1))
    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([Switch(), Switch(), Switch()], injections, recorder, lambda: ["node w1 is cordoned"])
        injector.begin()
        wait_until_done(injector)
    assert not injector.errors
    assert (2, "confirmed") in phases(tmp_path / "record")


def test_a_fault_waits_until_the_node_of_one_before_is_back(tmp_path: Path) -> None:
    polls = [["node w1 is not ready"], ["node w1 is not ready"], []]
    second = Injection("power-off", "w2", 0.3, 0.1)
    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([Switch(), Switch()], [INJECTION, second], recorder, lambda: polls.pop(0) if polls else [])
        injector.begin()
        wait_until_done(injector)
    assert not injector.errors
    assert not polls
    assert (1, "confirmed") in phases(tmp_path / "record")


def test_after_a_fault_that_nobody_saw_no_other_comes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The run is already invalid, so further faults would only do harm."""
    monkeypatch.setattr("drkit.drill.injecting.CONFIRM_SECONDS", 0.3)
    second = Injection("power-off", "w2", 0.5, 0.1)
    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([Switch(fails="no-op"), Switch()], [INJECTION, second], recorder, well)
        injector.begin()
        wait_until_done(injector)
    assert (1, "sent") not in phases(tmp_path / "record")


def test_a_stop_undoes_at_once_and_injects_nothing_more(tmp_path: Path) -> None:
    faults = [Switch(), Switch()]
    with Recorder(tmp_path / "record", 0.0) as recorder:
        injections = [Injection("power-off", "w1", 0, 600), Injection("power-off", "w2", 600, 600)]
        injector = Injecting(faults, injections, recorder, well)
        injector.begin()
        assert faults[0].seen.wait(10)
        injector.stop()
    assert not any(fault.on or fault.armed for fault in faults)
    assert (1, "sent") not in phases(tmp_path / "record")
    assert {(0, "undone"), (1, "undone")} <= set(phases(tmp_path / "record"))


def test_a_fault_whose_word_was_lost_is_undone_all_the_same(tmp_path: Path) -> None:
    """The fault may have taken effect before the error."""
    fault, next_one = Switch(fails="inject"), Switch()
    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([fault, next_one], [INJECTION, INJECTION], recorder, well)
        injector.begin()
        wait_until_done(injector)
    assert not fault.on
    assert [str(error) for error in injector.errors] == ["gone"]
    assert (1, "sent") not in phases(tmp_path / "record")


def test_a_fault_without_effect_is_unconfirmed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("drkit.drill.injecting.CONFIRM_SECONDS", 0.3)
    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([Switch(fails="no-op")], [INJECTION], recorder, well)
        injector.begin()
        wait_until_done(injector)
    assert (0, "unconfirmed") in phases(tmp_path / "record")
    assert (0, "confirmed") not in phases(tmp_path / "record")


@pytest.mark.parametrize(("looks", "last"), [(2, "confirmed"), (1000, "unconfirmed")])
def test_a_machine_that_cannot_be_asked_is_asked_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, looks: int, last: str
) -> None:
    """A node under memory pressure may refuse logins briefly."""
    monkeypatch.setattr("drkit.drill.injecting.CONFIRM_SECONDS", 1.0)

    class Busy(Switch):
        asked = 0

        def confirm(self) -> str:
            self.asked += 1
            if self.asked <= looks:
                raise NodeUnreachable("no way in")
            return super().confirm()

    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([Busy()], [INJECTION], recorder, well)
        injector.begin()
        wait_until_done(injector)
    assert not injector.errors
    (confirmation,) = (entry for entry in read(tmp_path / "record") if isinstance(entry, Phase) and entry.phase.endswith("firmed"))
    assert (confirmation.phase, "no way in" in confirmation.said) == (last, last == "unconfirmed")


def test_a_fault_that_takes_long_is_looked_for_when_it_is_done(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Disruption budgets can delay a drain for a minute."""
    monkeypatch.setattr("drkit.drill.injecting.CONFIRM_SECONDS", 0.1)

    class Slow(Switch):
        def inject(self) -> str:
            threading.Event().wait(0.2)
            return super().inject()

    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([Slow()], [INJECTION], recorder, well)
        injector.begin()
        wait_until_done(injector)
    assert [phase for _, phase in phases(tmp_path / "record")] == WHOLE


def test_an_undo_waits_for_a_machine_that_does_not_answer_at_once(tmp_path: Path) -> None:
    """A node whose memory or disk was just full may refuse logins briefly."""

    class Busy(Switch):
        since = 0.0

        def undo(self) -> str:
            self.since = self.since or time.monotonic()
            if time.monotonic() - self.since < 0.3:
                raise NodeUnreachable("busy")
            return super().undo()

    fault = Busy()
    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([fault], [INJECTION], recorder, well)
        injector.begin()
        wait_until_done(injector)
    assert not injector.errors
    assert not fault.on


def test_an_undo_whose_word_was_lost_has_ended_nothing_early(tmp_path: Path) -> None:

    class Disconnecting(Switch):
        def undo(self) -> str:
            if self.on:
                super().undo()
                raise NodeUnreachable("the connection broke")
            return NOTHING_LEFT

    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([Disconnecting()], [INJECTION], recorder, well)
        injector.begin()
        wait_until_done(injector)
    messages = [entry.said for entry in read(tmp_path / "record") if isinstance(entry, Phase) and entry.phase == "undone"]
    assert messages == ["reverted by an earlier attempt whose response was lost"]


def test_an_undo_that_fails_is_told(tmp_path: Path) -> None:
    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([Switch(fails="undo")], [INJECTION], recorder, well)
        injector.begin()
        wait_until_done(injector)
    assert [str(error) for error in injector.errors] == ["gone"]
    assert (0, "undone") not in phases(tmp_path / "record")


def test_a_signal_while_it_is_undone_does_not_cut_that_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    undoing, interrupted = threading.Event(), threading.Event()

    class Slow(Switch):
        def undo(self) -> str:
            undoing.set()
            assert interrupted.wait(10)
            return super().undo()

    join = threading.Thread.join

    def join_interrupted(thread: threading.Thread, timeout: float | None = None) -> None:
        if not interrupted.is_set() and thread.name.startswith("fault"):
            assert undoing.wait(10)
            interrupted.set()
            raise KeyboardInterrupt
        join(thread, timeout)

    monkeypatch.setattr(threading.Thread, "join", join_interrupted)
    faults = [Slow(), Switch()]
    with Recorder(tmp_path / "record", 0.0) as recorder:
        injections = [Injection("power-off", "w1", 0, 600), Injection("power-off", "w2", 600, 600)]
        injector = Injecting(faults, injections, recorder, well)
        injector.begin()
        assert faults[0].seen.wait(10)
        with pytest.raises(KeyboardInterrupt):
            injector.stop()
    assert not any(fault.on or fault.armed for fault in faults)


@pytest.mark.parametrize("lost", ["armed", "sent", "acknowledged", "undoing"])
def test_a_fault_is_undone_where_nothing_can_be_written(tmp_path: Path, lost: str) -> None:
    faults = [Switch(), Switch()]

    class Full(Recorder):
        full = False

        def write(self, entry: Entry, *, durably: bool = False) -> None:
            self.full = self.full or (isinstance(entry, Phase) and entry.phase == lost)
            if self.full:
                raise OSError(errno.ENOSPC, "No space left on device")
            super().write(entry, durably=durably)

    with Full(tmp_path / "record", 0.0) as recorder:
        injector = Injecting(faults, [INJECTION, INJECTION], recorder, well)
        with nullcontext() if lost != "armed" else pytest.raises(ProberFailed, match="No space left"):
            injector.begin()
            wait_until_done(injector)
        injector.stop()
    assert not any(fault.on or fault.armed for fault in faults)
    assert lost in {"armed", "undoing"} or "No space left" in str(injector.errors[0])


@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
def test_an_injection_that_a_signal_ends_is_undone(tmp_path: Path) -> None:

    class Drained(Switch):
        def inject(self) -> str:
            super().inject()
            raise KeyboardInterrupt

    fault = Drained()
    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([fault], [INJECTION], recorder, well)
        injector.begin()
        wait_until_done(injector)
    assert not fault.on


def test_nothing_is_injected_where_one_cannot_be_armed(tmp_path: Path) -> None:
    first = Switch()
    with Recorder(tmp_path / "record", 0.0) as recorder:
        injector = Injecting([first, Switch(fails="arm")], [INJECTION, INJECTION], recorder, well)
        with pytest.raises(PreflightFailed):
            injector.begin()
        injector.stop()
    assert not first.armed
    assert (0, "sent") not in phases(tmp_path / "record")
