"""The phases of a drill, tested with a fake fault and a thread as the prober."""

from __future__ import annotations

import threading
import time
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import pytest

from drkit import process
from drkit.drill import rejudge
from drkit.drill.record import AFTER, BEFORE, FAILED, OK, Asked, Begin, End, Phase, Recorder, Rows, Steady, read
from drkit.drill.run import Parts, run
from drkit.drill.values import Drill, Injection, Probe
from drkit.errors import Interrupted, SourceFailed
from drkit.observe.progress import PlainReporter
from tests.unit.drill.switch import Switch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from drkit.drill.record import Entry

EVERY = 0.02
DRILL = Drill(
    "switch",
    "Something is turned off",
    steady_seconds=0.2,
    probes=(Probe("page", "http", "http://127.0.0.1/", EVERY, 0.1, 1.0),),
    injections=(Injection("switch", "w1", 0.0, 0.3),),
    needed=3,
    settle_seconds=0.5,
)


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the steady-state timeout, and tolerate stale results on a busy test host."""
    monkeypatch.setattr("drkit.drill.run._STEADY_MORE_SECONDS", 0.5)
    monkeypatch.setattr("drkit.drill.run._STALE_SECONDS", 20.0)
    monkeypatch.setattr("drkit.drill.injecting._AGAIN_SECONDS", 0.1)


@dataclass
class World:
    """A fake cluster and prober, with a page that responds while the fault is inactive."""

    switch: Switch = field(default_factory=Switch)
    broken: bool = False
    dead: bool = False
    problems: Sequence[str] = ()
    asking: Callable[[], object] = lambda: None

    def see(self) -> None:
        """Raise if the prober has died."""
        if self.dead:
            raise SourceFailed("the prober has died")

    def asked(self) -> Sequence[str]:
        self.asking()
        return self.problems

    @contextmanager
    def measuring(self, recorder: Recorder) -> Iterator[World]:
        """Probe the page from a thread for the duration of the block."""
        stop = threading.Event()

        def probe_loop() -> None:
            start, number = recorder.at(), 0
            while not stop.wait(EVERY):
                due = start + number * EVERY
                outcome = FAILED if self.broken or self.switch.on else OK
                recorder.write(Asked(recorder.at(), "page", number, due, recorder.at(), outcome))
                number += 1

        thread = threading.Thread(target=probe_loop)
        thread.start()
        try:
            yield self
        finally:
            stop.set()
            thread.join()

    def parts(self) -> Parts:
        return Parts(
            [self.switch],
            self.measuring,
            self.asked,
            list,
            lambda recorder: [Rows(recorder.at(), "write", "main-db-1", "primary", ((0, 3),))],
            lambda _: nullcontext(),
        )


def drilled(path: Path, world: World, drill: Drill = DRILL) -> list[Entry]:
    """Run the drill and return the entries of its record."""
    run(path, lambda at: Begin(at, "run", "", drill.as_json(), "0", "test"), drill, world.parts(), PlainReporter())
    return list(read(path))


def of(kind: type, entries: list[Entry]) -> list[str]:
    """Return the identifying field of each entry of one type, in order."""
    names = {Phase: "phase", End: "how", Steady: "when"}
    return [str(getattr(entry, names[kind])) for entry in entries if isinstance(entry, kind)]


def test_a_drill_goes_from_steady_state_to_steady_state(tmp_path: Path) -> None:
    cluster = World()
    entries = drilled(tmp_path / "record", cluster)
    assert isinstance(entries[0], Begin)
    assert of(Steady, entries) == [BEFORE, AFTER]
    assert all(entry.holds for entry in entries if isinstance(entry, Steady))
    assert of(Phase, entries) == ["armed", "sent", "acknowledged", "confirmed", "undoing", "undone"]
    assert isinstance(entries[-2], Rows)
    assert of(End, entries) == ["done"]
    requests = [entry for entry in entries if isinstance(entry, Asked)]
    assert {OK, FAILED} == {entry.outcome for entry in requests}


@pytest.mark.parametrize("fails", ["no-op", ""])
def test_a_fault_that_did_nothing_makes_the_drill_invalid(tmp_path: Path, fails: str) -> None:
    path = tmp_path / "record"
    drilled(path, World(Switch(fails=fails)))
    verdict = rejudge.read(path)
    assert verdict.exit_code == 22, "nobody asked the control probe, either"
    assert any("switch of w1 was not confirmed" in reason for reason in verdict.reasons) == bool(fails)


def test_nothing_is_hurt_that_is_not_well(tmp_path: Path) -> None:
    entries = drilled(tmp_path / "record", World(broken=True))
    assert of(Phase, entries) == []
    assert [(entry.when, entry.holds) for entry in entries if isinstance(entry, Steady)] == [(BEFORE, False)]
    assert of(End, entries) == ["done"]


def test_a_cluster_with_problems_is_not_hurt(tmp_path: Path) -> None:
    entries = drilled(tmp_path / "record", World(problems=["node w2 is not ready"]))
    assert of(Phase, entries) == []
    assert [entry.said for entry in entries if isinstance(entry, Steady)] == ["node w2 is not ready"]


def test_probes_that_fail_while_the_cluster_is_asked(tmp_path: Path) -> None:
    cluster = World()

    def broken_meanwhile() -> None:
        cluster.broken = True
        time.sleep(5 * EVERY)

    cluster.asking = broken_meanwhile
    assert of(Phase, drilled(tmp_path / "record", cluster)) == []


def test_a_cluster_that_stays_broken_is_recorded_as_that(tmp_path: Path) -> None:
    cluster = World()

    class Breaks(Switch):
        def undo(self) -> str:
            cluster.problems = ["node w1 is not ready"]
            return super().undo()

    cluster.switch = Breaks()
    entries = drilled(tmp_path / "record", cluster)
    after = [entry for entry in entries if isinstance(entry, Steady)][-1]
    assert (after.when, after.holds, after.said) == (AFTER, False, "node w1 is not ready")


@pytest.mark.usefixtures("own_programs")
@pytest.mark.parametrize(("fails", "says"), [("", "the faults are reverted"), ("undo", "NOT reverted: gone")])
def test_an_interrupted_drill_leaves_nothing(tmp_path: Path, fails: str, says: str) -> None:
    cluster = World(Switch(fails=fails))
    drill = replace(DRILL, injections=(replace(DRILL.injections[0], lasts=600.0),))

    def interrupt() -> None:
        assert cluster.switch.seen.wait(20)
        process.note_interrupt()

    threading.Thread(target=interrupt).start()
    with pytest.raises(Interrupted, match=says):
        drilled(tmp_path / "record", cluster, drill)
    assert cluster.switch.on == bool(fails)
    assert of(End, list(read(tmp_path / "record"))) == ["interrupted"]


def test_a_prober_that_dies_ends_the_drill_and_the_fault(tmp_path: Path) -> None:
    cluster = World()
    drill = replace(DRILL, injections=(replace(DRILL.injections[0], lasts=600.0),))

    def die() -> None:
        assert cluster.switch.seen.wait(20)
        cluster.dead = True

    threading.Thread(target=die).start()
    with pytest.raises(SourceFailed, match="died"):
        drilled(tmp_path / "record", cluster, drill)
    assert not cluster.switch.on
    assert of(End, list(read(tmp_path / "record"))) == ["failed"]
