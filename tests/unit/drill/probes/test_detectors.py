"""End-to-end failure detection without a cluster: a real prober, real servers and ``drkit drill report``."""

from __future__ import annotations

import json
import os
import signal
import time
from typing import TYPE_CHECKING, Any

from typer.testing import CliRunner

from drkit.cli.main import app
from drkit.drill import record
from drkit.drill.probes.echo import Echo
from drkit.drill.probes.ledger import DATABASE, TABLE, Instance, read_everywhere
from drkit.drill.probes.prober import start
from drkit.drill.probes.wanted import Asking, Control, Place, Sql, Tcp
from drkit.drill.record import OK, Begin, End, Phase, Recorder, Steady
from drkit.drill.values import CONTROL_PROBE, NOTHING_LOST, ONE_PRIMARY, SQL_WRITE, TCP, Drill, Injection, Probe
from drkit.postgres.access import ByDsn
from tests.lab.proxy import cutting_proxy
from tests.unit.drill.probes.standby import standby
from tests.unit.drill.probes.test_prober import answers, until

if TYPE_CHECKING:
    from pathlib import Path

    import pytest

    from drkit.lab.postgres import LabPostgres

RUN = "20261122T024500Z-detectors"
EXCEEDED, LOST, INVALID = 20, 21, 22


class Story:
    """A writer for the record entries that do not come from the prober."""

    def __init__(self, recorder: Recorder, probe: Probe, *hold: str) -> None:
        self._recorder = recorder
        drill = Drill("detectors", "A detector", 0.1, (probe,), (Injection("cut", "w1", 0.0, 1.0),), 3, 60.0, hold=hold)
        recorder.write(Begin(0.0, RUN, "2026-11-22T02:45:00.000Z", drill.as_json(), "0", "test"))

    def hurt(self) -> None:
        self._recorder.write(Steady(self._recorder.at(), record.BEFORE, holds=True))
        for phase in (record.ARMED, record.SENT, record.ACKNOWLEDGED, record.CONFIRMED):
            self._recorder.write(Phase(self._recorder.at(), 0, phase, "seen"))

    def undo(self) -> None:
        for phase in (record.UNDOING, record.UNDONE):
            self._recorder.write(Phase(self._recorder.at(), 0, phase))
        self._recorder.write(Steady(self._recorder.at(), record.AFTER, holds=True))

    def end(self) -> tuple[int, dict[str, Any]]:
        """End the record, and return the exit code and verdict of ``drkit drill report``."""
        self._recorder.write(End(self._recorder.at(), record.DONE))
        done = CliRunner().invoke(app, ["drill", "report", str(self._recorder.path), "--json"])
        return done.exit_code, json.loads(done.stdout)


def acknowledged(path: Path) -> set[int]:
    return {result.row for result in answers(path, "w") if result.outcome == OK and result.row is not None}


def test_writes_that_a_promoted_replica_never_got_are_lost(
    probed: LabPostgres, lab_directory: Path, tmp_path: Path
) -> None:
    probe = Probe("w", SQL_WRITE, "a database", 0.05, 5.0, 600.0)
    config = Asking(probe, Sql(probed.address(DATABASE), RUN))
    path = tmp_path / f"{RUN}.jsonl"
    with (
        Recorder(path, time.monotonic()) as recorder,
        standby(probed, lab_directory / "promoted") as replica,
        replica.connect() as on_replica,
        probed.dsn(DATABASE).connect() as on_primary,
    ):
        drill = Story(recorder, probe, NOTHING_LOST)
        query = f"select number from {TABLE} where run = '{RUN}'"
        with start(path, recorder.start, [config, Asking(CONTROL_PROBE, Control())]):
            until(lambda: len(on_replica.execute(query).fetchall()) > 10)
            drill.hurt()
            on_replica.execute("alter system set primary_conninfo = ''")
            on_replica.execute("select pg_reload_conf()")
            until(lambda: not on_replica.execute("select from pg_stat_wal_receiver").fetchall())
            count_at_disconnect = len(acknowledged(path))
            until(lambda: len(acknowledged(path)) > count_at_disconnect + 10)
            drill.undo()
        on_replica.execute("select pg_promote()")
        replicated = {number for (number,) in on_replica.execute(query)}
        missing = acknowledged(path) - replicated
        assert len(missing) > 10
        assert missing <= {number for (number,) in on_primary.execute(query)}, "the old primary has them still"
        row_sets = read_everywhere(recorder, RUN, ["w"], [Instance("main-db-2", ByDsn(replica, None, ()))], patience=0)
        for row_set in row_sets:
            recorder.write(row_set)
        status, verdict = drill.end()
    assert status == LOST, verdict["reasons"]
    assert set(verdict["ledgers"][0]["lost"]) == missing
    expected = f"{len(missing)} of {verdict['ledgers'][0]['acknowledged']} acknowledged writes of w are missing on all"
    assert verdict["reasons"][0].startswith(expected)


def test_two_primaries_that_acknowledge_at_once_are_found(
    probed: LabPostgres, lab_directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """New connections reach a promoted replica while a session still writes to the old primary."""
    # Among so few requests, one that a busy machine delays would make the drill invalid. Lateness has its own test.
    monkeypatch.setattr("drkit.drill.judge.soundness.LATE_SECONDS", 60.0)
    probe = Probe("w", SQL_WRITE, "a database", 0.05, 5.0, 600.0, session=True)
    path = tmp_path / f"{RUN}.jsonl"
    with (
        Recorder(path, time.monotonic()) as recorder,
        standby(probed, lab_directory / "second") as replica,
        replica.connect() as on_replica,
        cutting_proxy(probed.port) as proxy,
    ):
        config = Asking(probe, Sql(probed.address(DATABASE), RUN, Place("127.0.0.1", proxy.port)))
        drill = Story(recorder, probe, ONE_PRIMARY)

        def wait_for_writes(*, session: bool) -> None:
            def count() -> int:
                return sum(result.outcome == OK for result in answers(path, "w") if result.session is session)

            before = count()
            until(lambda: count() > before + 5)

        with start(path, recorder.start, [config, Asking(CONTROL_PROBE, Control())]):
            wait_for_writes(session=True)
            drill.hurt()
            on_replica.execute("select pg_promote()")
            proxy.target = int(replica.parameters["port"])
            wait_for_writes(session=False)
            wait_for_writes(session=True)
            drill.undo()
        status, verdict = drill.end()
    assert status == EXCEEDED, verdict["reasons"]
    (reason,) = [reason for reason in verdict["reasons"] if reason.startswith("two primaries")]
    assert "on timeline 1" in reason
    assert "on timeline 2" in reason


def test_a_prober_that_gets_no_processor_proves_nothing(tmp_path: Path) -> None:
    probe = Probe("t", TCP, "a port", 0.05, 5.0, 0.5)
    path = tmp_path / f"{RUN}.jsonl"
    with Recorder(path, time.monotonic()) as recorder, Echo() as echo:
        drill = Story(recorder, probe)
        config = Asking(probe, Tcp(Place(*echo.address), "a\n", "a\n"))
        with start(path, recorder.start, [config, Asking(CONTROL_PROBE, Control())]) as prober:
            until(lambda: len(answers(path, "t")) > 5)
            drill.hurt()
            os.kill(prober.pid, signal.SIGSTOP)
            time.sleep(1.0)  # the length of the stall
            os.kill(prober.pid, signal.SIGCONT)
            before = len(answers(path, "t"))
            until(lambda: len(answers(path, "t")) > before + 20)
            drill.undo()
            before = len(answers(path, "t"))
            until(lambda: len(answers(path, "t")) > before + 10)
        status, verdict = drill.end()
    assert status == INVALID
    late = ("the prober starved: a request of t was", "the prober was late")
    assert any(reason.startswith(late) for reason in verdict["reasons"]), verdict["reasons"]
