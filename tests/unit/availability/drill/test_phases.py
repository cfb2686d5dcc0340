"""The phases of a drill, tested with a fake fault and a thread as the prober."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

import pytest

from drkit.availability.drill.history import report_drill
from drkit.availability.drill.phases import DrillComponents, run_phases
from drkit.availability.drill.record import (
    AFTER,
    BEFORE,
    FAILED,
    OK,
    BeginEntry,
    EndEntry,
    FaultPhase,
    InstanceRows,
    ProbeResult,
    RecordEntry,
    Recorder,
    SteadyStateCheck,
    read_record,
)
from drkit.availability.drill.resolved_scenario import Drill, Injection, Probe
from drkit.common import process
from drkit.common.errors import Interrupted, SourceFailed
from drkit.common.progress import PlainReporter
from tests.support.drill.fake_fault import FakeFault
from tests.support.waiting import until

EVERY = 0.02
DRILL = Drill(
    scenario="switch",
    title="Something is turned off",
    steady_seconds=0.2,
    probes=(Probe(name="page", kind="http", where="http://127.0.0.1/", every=EVERY, timeout=0.1, window=1.0),),
    injections=(Injection(fault="switch", target="w1", after=0.0, duration=0.3),),
    needed=3,
    settle_seconds=60.0,
)


@pytest.fixture(autouse=True)
def relaxed_timing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tolerate stale results on a busy test host."""
    monkeypatch.setattr("drkit.availability.drill.phases._STALE_SECONDS", 20.0)
    monkeypatch.setattr("drkit.availability.drill.inject_faults._RETRY_SECONDS", 0.1)


@pytest.fixture
def never_steady(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the wait for a steady state that does not come."""
    monkeypatch.setattr("drkit.availability.drill.phases._STEADY_EXTRA_SECONDS", 1.0)


@dataclass
class FakeCluster:
    """A fake cluster and prober, with a page that responds while the fault is inactive."""

    fault: FakeFault = field(default_factory=FakeFault)
    broken: bool = False
    prober_dead: bool = False
    problems: Sequence[str] = ()
    on_health_check: Callable[[], object] = lambda: None

    def check_alive(self) -> None:
        """Raise if the prober has died."""
        if self.prober_dead:
            raise SourceFailed("the prober has died")

    def check_health(self) -> Sequence[str]:
        self.on_health_check()
        return self.problems

    @contextmanager
    def measuring(self, recorder: Recorder) -> Iterator[FakeCluster]:
        """Probe the page from a thread for the duration of the block."""
        stop = threading.Event()

        def probe_loop() -> None:
            start = recorder.at()
            number = 0
            while not stop.wait(EVERY):
                due = start + number * EVERY
                outcome = FAILED if self.broken or self.fault.on else OK
                recorder.write(ProbeResult(recorder.at(), "page", number, due, recorder.at(), outcome))
                number += 1

        thread = threading.Thread(target=probe_loop)
        thread.start()
        try:
            yield self
        finally:
            stop.set()
            thread.join()

    def parts(self) -> DrillComponents:
        return DrillComponents(
            [self.fault],
            self.measuring,
            self.check_health,
            list,
            lambda recorder: [InstanceRows(recorder.at(), "write", "main-db-1", "primary", ((0, 3),))],
            lambda _: nullcontext(),
        )


def run_and_read(path: Path, cluster: FakeCluster, drill: Drill = DRILL) -> list[RecordEntry]:
    """Run the drill and return the entries of its record."""
    run_phases(
        path,
        BeginEntry(0.0, "run", datetime.now(UTC), drill, "0", "test"),
        cluster.parts(),
        PlainReporter(),
    )
    return list(read_record(path))


def entry_labels(kind: type, entries: list[RecordEntry]) -> list[str]:
    """Return the identifying field of each entry of one type, in order."""
    names = {FaultPhase: "phase", EndEntry: "outcome", SteadyStateCheck: "when"}
    return [str(getattr(entry, names[kind])) for entry in entries if isinstance(entry, kind)]


def test_drill_records_all_phases_in_order(tmp_path: Path) -> None:
    cluster = FakeCluster()
    entries = run_and_read(tmp_path / "record", cluster)
    assert isinstance(entries[0], BeginEntry)
    assert entry_labels(SteadyStateCheck, entries) == [BEFORE, AFTER]
    assert all(entry.healthy for entry in entries if isinstance(entry, SteadyStateCheck))
    assert entry_labels(FaultPhase, entries) == ["armed", "sent", "acknowledged", "confirmed", "reverting", "reverted"]
    assert isinstance(entries[-2], InstanceRows)
    assert entry_labels(EndEntry, entries) == ["done"]
    requests = [entry for entry in entries if isinstance(entry, ProbeResult)]
    assert {OK, FAILED} == {entry.outcome for entry in requests}


@pytest.mark.parametrize("failing_step", ["no-op", ""])
def test_ineffective_fault_invalidates_drill(
    tmp_path: Path, failing_step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if failing_step:
        monkeypatch.setattr("drkit.availability.drill.inject_faults.CONFIRM_SECONDS", 0.5)
    path = tmp_path / "record"
    run_and_read(path, FakeCluster(FakeFault(failing_step=failing_step)))
    verdict = report_drill(path)
    assert verdict.exit_code == 22, "the control probe sent no requests either"
    assert any("switch of w1 was not confirmed" in reason for reason in verdict.reasons) == bool(failing_step)


@pytest.mark.usefixtures("never_steady")
def test_no_fault_is_injected_while_probes_fail(tmp_path: Path) -> None:
    entries = run_and_read(tmp_path / "record", FakeCluster(broken=True))
    assert entry_labels(FaultPhase, entries) == []
    assert [(entry.when, entry.healthy) for entry in entries if isinstance(entry, SteadyStateCheck)] == [
        (BEFORE, False)
    ]
    assert entry_labels(EndEntry, entries) == ["done"]


@pytest.mark.usefixtures("never_steady")
def test_no_fault_is_injected_into_unhealthy_cluster(tmp_path: Path) -> None:
    entries = run_and_read(tmp_path / "record", FakeCluster(problems=["node w2 is not ready"]))
    assert entry_labels(FaultPhase, entries) == []
    assert [entry.problems for entry in entries if isinstance(entry, SteadyStateCheck)] == [("node w2 is not ready",)]


@pytest.mark.usefixtures("never_steady")
def test_probes_are_rechecked_after_slow_health_check(tmp_path: Path) -> None:
    cluster = FakeCluster()

    def broken_meanwhile() -> None:
        cluster.broken = True
        until(
            lambda: any(
                isinstance(entry, ProbeResult) and entry.outcome == FAILED for entry in read_record(tmp_path / "record")
            )
        )

    cluster.on_health_check = broken_meanwhile
    assert entry_labels(FaultPhase, run_and_read(tmp_path / "record", cluster)) == []


def test_cluster_that_does_not_recover_is_recorded(tmp_path: Path) -> None:
    cluster = FakeCluster()

    class DamagingFault(FakeFault):
        def revert(self) -> str | None:
            cluster.problems = ["node w1 is not ready"]
            return super().revert()

    cluster.fault = DamagingFault()
    entries = run_and_read(tmp_path / "record", cluster, DRILL.replace(settle_seconds=2.0))
    after = [entry for entry in entries if isinstance(entry, SteadyStateCheck)][-1]
    assert (after.when, after.healthy, after.problems) == (AFTER, False, ("node w1 is not ready",))


@pytest.mark.parametrize(
    ("failing_step", "message"), [("", "the faults are reverted"), ("revert", "NOT reverted: gone")]
)
def test_interrupt_reverts_fault_or_reports_failed_revert(tmp_path: Path, failing_step: str, message: str) -> None:
    cluster = FakeCluster(FakeFault(failing_step=failing_step))
    drill = DRILL.replace(injections=(DRILL.injections[0].replace(duration=600.0),))

    def interrupt() -> None:
        assert cluster.fault.checked.wait(60)
        process.note_interrupt()

    threading.Thread(target=interrupt).start()
    with pytest.raises(Interrupted, match=message):
        run_and_read(tmp_path / "record", cluster, drill)
    assert cluster.fault.on == bool(failing_step)
    assert entry_labels(EndEntry, list(read_record(tmp_path / "record"))) == ["interrupted"]


def test_prober_death_ends_drill_and_reverts_fault(tmp_path: Path) -> None:
    cluster = FakeCluster()
    drill = DRILL.replace(injections=(DRILL.injections[0].replace(duration=600.0),))

    def die() -> None:
        assert cluster.fault.checked.wait(60)
        cluster.prober_dead = True

    threading.Thread(target=die).start()
    with pytest.raises(SourceFailed, match="died"):
        run_and_read(tmp_path / "record", cluster, drill)
    assert not cluster.fault.on
    assert entry_labels(EndEntry, list(read_record(tmp_path / "record"))) == ["failed"]
