"""End-to-end failure detection without a cluster: a real prober, real servers and ``drkit drill list --record``."""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from drkit.availability.drill import record
from drkit.availability.drill.probes.database import DATABASE, TABLE, LedgerInstance, read_all_instances
from drkit.availability.drill.probes.prober import EchoServer, start_prober
from drkit.availability.drill.probes.prober_config import (
    ConfiguredProbe,
    ControlRequest,
    ProbeAddress,
    SqlRequest,
    TcpRequest,
)
from drkit.availability.drill.record import OK, BeginEntry, EndEntry, FaultPhase, Recorder, SteadyStateCheck
from drkit.availability.drill.resolved_scenario import (
    CONTROL_PROBE,
    NOTHING_LOST,
    ONE_PRIMARY,
    SQL_WRITE,
    TCP,
    Drill,
    Injection,
    Probe,
)
from drkit.cli.main import app
from drkit.common.clock import parse_timestamp
from drkit.sources.postgres.client.database_access import NetworkDatabase
from drkit_lab.postgres import LabPostgres
from tests.support.drill.probe_runner import OPEN_LOOP_MARKS
from tests.support.drill.prober import read_results, until
from tests.support.postgres.standby import standby
from tests.support.tcp_proxy import cutting_proxy

pytestmark = OPEN_LOOP_MARKS

RUN = "20261122T024500Z-detectors"
EXCEEDED = 20
LOST = 21
INVALID = 22


class ManualDrill:
    """A writer for the record entries that do not come from the prober."""

    def __init__(self, recorder: Recorder, probe: Probe, *invariants: str) -> None:
        self._recorder = recorder
        drill = Drill(
            scenario="detectors",
            title="A detector",
            steady_seconds=0.1,
            probes=(probe,),
            injections=(Injection(fault="cut", target="w1", after=0.0, duration=1.0),),
            needed=3,
            settle_seconds=60.0,
            invariants=invariants,
        )
        recorder.write(BeginEntry(0.0, RUN, parse_timestamp("2026-11-22T02:45:00.000Z"), drill, "0", "test"))

    def record_fault(self) -> None:
        self._recorder.write(SteadyStateCheck(self._recorder.at(), record.BEFORE, healthy=True))
        for phase in (record.ARMED, record.SENT, record.ACKNOWLEDGED, record.CONFIRMED):
            self._recorder.write(FaultPhase(self._recorder.at(), 0, phase, "seen"))

    def record_revert(self) -> None:
        for phase in (record.REVERTING, record.REVERTED):
            self._recorder.write(FaultPhase(self._recorder.at(), 0, phase))
        self._recorder.write(SteadyStateCheck(self._recorder.at(), record.AFTER, healthy=True))

    def end(self) -> tuple[int, dict[str, Any]]:
        """End the record, and return the exit code and verdict of ``drkit drill list --record``."""
        self._recorder.write(EndEntry(self._recorder.at(), record.DONE))
        result = CliRunner().invoke(app, ["drill", "list", "--record", str(self._recorder.path), "--json"])
        return result.exit_code, json.loads(result.stdout)


def acknowledged_rows(path: Path) -> set[int]:
    return {result.row for result in read_results(path, "w") if result.outcome == OK and result.row is not None}


def test_writes_missing_on_promoted_replica_are_reported_as_lost(
    probe_server: LabPostgres, lab_directory: Path, tmp_path: Path
) -> None:
    probe = Probe(name="w", kind=SQL_WRITE, where="a database", every=0.05, timeout=5.0, window=600.0)
    config = ConfiguredProbe(probe, SqlRequest(probe_server.address(DATABASE), RUN))
    path = tmp_path / f"{RUN}.jsonl"
    recorder = Recorder(path, time.monotonic())

    with (
        standby(probe_server, lab_directory / "promoted") as replica,
        replica.connect() as on_replica,
        probe_server.dsn(DATABASE).connect() as on_primary,
    ):
        drill = ManualDrill(recorder, probe, NOTHING_LOST)
        query = f"select number from {TABLE} where run = '{RUN}'"
        with start_prober(path, recorder.start, [config, ConfiguredProbe(CONTROL_PROBE, ControlRequest())]):
            until(lambda: len(on_replica.execute(query).fetchall()) > 10)

            drill.record_fault()
            on_replica.execute("alter system set primary_conninfo = ''")
            on_replica.execute("select pg_reload_conf()")
            until(lambda: not on_replica.execute("select from pg_stat_wal_receiver").fetchall())
            # From the primary, because a write may reach the replica before the prober records it.
            at_disconnect = {number for (number,) in on_primary.execute(query)}
            until(lambda: len(acknowledged_rows(path) - at_disconnect) > 10)
            drill.record_revert()

        on_replica.execute("select pg_promote()")
        replicated = {number for (number,) in on_replica.execute(query)}
        missing = acknowledged_rows(path) - replicated
        assert len(missing) > 10
        assert missing <= {number for (number,) in on_primary.execute(query)}, "the old primary still has the rows"

        row_sets = read_all_instances(
            recorder, RUN, ["w"], [LedgerInstance("main-db-2", NetworkDatabase(replica, ()))], timeout=0
        )
        for row_set in row_sets:
            recorder.write(row_set)
        status, verdict = drill.end()

    assert status == LOST, verdict["reasons"]
    assert set(verdict["ledgers"][0]["lost"]) == missing
    expected = f"{len(missing)} of {verdict['ledgers'][0]['acknowledged']} acknowledged writes of w are missing on all"
    assert verdict["reasons"][0].startswith(expected)


def test_split_brain_is_detected(
    probe_server: LabPostgres, lab_directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """New connections reach a promoted replica while a session still writes to the old primary."""
    # Among so few requests, one that a busy machine delays would make the drill invalid. Lateness has its own test.
    monkeypatch.setattr("drkit.availability.drill.judge.validity.LATE_SECONDS", 60.0)
    probe = Probe(name="w", kind=SQL_WRITE, where="a database", every=0.05, timeout=5.0, window=600.0, session=True)
    path = tmp_path / f"{RUN}.jsonl"
    recorder = Recorder(path, time.monotonic())
    with (
        standby(probe_server, lab_directory / "second") as replica,
        replica.connect() as on_replica,
        cutting_proxy(probe_server.port) as proxy,
    ):
        config = ConfiguredProbe(
            probe, SqlRequest(probe_server.address(DATABASE), RUN, ProbeAddress("127.0.0.1", proxy.port))
        )
        drill = ManualDrill(recorder, probe, ONE_PRIMARY)

        def wait_for_writes(*, session: bool) -> None:
            def count() -> int:
                return sum(result.outcome == OK for result in read_results(path, "w") if result.session is session)

            before = count()
            until(lambda: count() > before + 5)

        with start_prober(path, recorder.start, [config, ConfiguredProbe(CONTROL_PROBE, ControlRequest())]):
            wait_for_writes(session=True)
            drill.record_fault()
            on_replica.execute("select pg_promote()")
            proxy.target = int(replica.parameters["port"])
            wait_for_writes(session=False)
            wait_for_writes(session=True)
            drill.record_revert()
        status, verdict = drill.end()
    assert status == EXCEEDED, verdict["reasons"]
    (reason,) = [reason for reason in verdict["reasons"] if reason.startswith("two primaries")]
    assert "on timeline 1" in reason
    assert "on timeline 2" in reason


def test_stalled_prober_invalidates_run(tmp_path: Path) -> None:
    probe = Probe(name="t", kind=TCP, where="a port", every=0.05, timeout=5.0, window=0.5)
    path = tmp_path / f"{RUN}.jsonl"
    recorder = Recorder(path, time.monotonic())

    with EchoServer() as echo:
        drill = ManualDrill(recorder, probe)
        config = ConfiguredProbe(probe, TcpRequest(ProbeAddress(*echo.address), "a\n", "a\n"))
        with start_prober(path, recorder.start, [config, ConfiguredProbe(CONTROL_PROBE, ControlRequest())]) as prober:
            until(lambda: len(read_results(path, "t")) > 5)

            drill.record_fault()
            os.kill(prober.pid, signal.SIGSTOP)
            time.sleep(1.0)  # the length of the stall
            os.kill(prober.pid, signal.SIGCONT)
            before = len(read_results(path, "t"))
            until(lambda: len(read_results(path, "t")) > before + 20)

            drill.record_revert()
            before = len(read_results(path, "t"))
            until(lambda: len(read_results(path, "t")) > before + 10)

        status, verdict = drill.end()

    assert status == INVALID
    late = ("the prober starved: a request of t was", "the prober was late")
    assert any(reason.startswith(late) for reason in verdict["reasons"]), verdict["reasons"]
