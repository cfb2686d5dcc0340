"""Detectors, shown to detect without a cluster: a real prober, real servers, and the command that judges the record."""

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
    """The entries of a record beside its questions."""

    def __init__(self, recorder: Recorder, probe: Probe, *hold: str) -> None:
        self._recorder = recorder
        drill = Drill("detectors", "A detector", 0.1, (probe,), (Injection("cut", "w1", 0.0, 1.0),), 3, 60.0, hold=hold)
        recorder.write(Begin(0.0, RUN, "2026-11-22T02:45:00.000Z", drill.as_json(), "0", "test"))

    def hurt(self) -> None:
        """The fault is there from now on."""
        self._recorder.write(Steady(self._recorder.at(), record.BEFORE, holds=True))
        for phase in (record.ARMED, record.SENT, record.ACKNOWLEDGED, record.CONFIRMED):
            self._recorder.write(Phase(self._recorder.at(), 0, phase, "seen"))

    def undo(self) -> None:
        """It is gone."""
        for phase in (record.UNDOING, record.UNDONE):
            self._recorder.write(Phase(self._recorder.at(), 0, phase))
        self._recorder.write(Steady(self._recorder.at(), record.AFTER, holds=True))

    def end(self) -> tuple[int, dict[str, Any]]:
        """What ``drkit drill report`` ends with, and its verdict."""
        self._recorder.write(End(self._recorder.at(), record.DONE))
        done = CliRunner().invoke(app, ["drill", "report", str(self._recorder.path), "--json"])
        return done.exit_code, json.loads(done.stdout)


def acknowledged(path: Path) -> set[int]:
    """The rows of writes that were."""
    return {each.row for each in answers(path, "w") if each.outcome == OK and each.row is not None}


def test_writes_that_a_promoted_replica_never_got_are_lost(
    probed: LabPostgres, lab_directory: Path, tmp_path: Path
) -> None:
    """Replication is asynchronous and its network is cut: 21, and exactly as many as were acknowledged after that."""
    probe = Probe("w", SQL_WRITE, "a database", 0.05, 5.0, 600.0)
    asking = Asking(probe, Sql(probed.address(DATABASE), RUN))
    path = tmp_path / f"{RUN}.jsonl"
    with (
        Recorder(path, time.monotonic()) as recorder,
        standby(probed, lab_directory / "promoted") as replica,
        replica.connect() as there,
        probed.dsn(DATABASE).connect() as here,
    ):
        story = Story(recorder, probe, NOTHING_LOST)
        rows = f"select number from {TABLE} where run = '{RUN}'"
        with start(path, recorder.start, [asking, Asking(CONTROL_PROBE, Control())]):
            until(lambda: len(there.execute(rows).fetchall()) > 10)
            story.hurt()
            there.execute("alter system set primary_conninfo = ''")
            there.execute("select pg_reload_conf()")
            until(lambda: not there.execute("select from pg_stat_wal_receiver").fetchall())
            cut = len(acknowledged(path))
            until(lambda: len(acknowledged(path)) > cut + 10)
            story.undo()
        there.execute("select pg_promote()")
        kept = {number for (number,) in there.execute(rows)}
        gone = acknowledged(path) - kept
        assert len(gone) > 10
        assert gone <= {number for (number,) in here.execute(rows)}, "the old primary has them still"
        found = read_everywhere(recorder, RUN, ["w"], [Instance("main-db-2", ByDsn(replica, None, ()))], patience=0)
        for each in found:
            recorder.write(each)
        status, verdict = story.end()
    assert status == LOST, verdict["reasons"]
    assert set(verdict["ledgers"][0]["lost"]) == gone
    first = f"{len(gone)} of {verdict['ledgers'][0]['acknowledged']} acknowledged writes of w are on no instance"
    assert verdict["reasons"][0].startswith(first)


def test_two_primaries_that_acknowledge_at_once_are_found(
    probed: LabPostgres, lab_directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """New connections lead to a promoted replica while a session writes to the old primary: 20, and who they are."""
    # Among so few requests, one that a busy machine delays would make the drill invalid. Lateness has its own test.
    monkeypatch.setattr("drkit.drill.judge.soundness.LATE_SECONDS", 60.0)
    probe = Probe("w", SQL_WRITE, "a database", 0.05, 5.0, 600.0, session=True)
    path = tmp_path / f"{RUN}.jsonl"
    with (
        Recorder(path, time.monotonic()) as recorder,
        standby(probed, lab_directory / "second") as replica,
        replica.connect() as there,
        cutting_proxy(probed.port) as door,
    ):
        asking = Asking(probe, Sql(probed.address(DATABASE), RUN, Place("127.0.0.1", door.port)))
        story = Story(recorder, probe, ONE_PRIMARY)

        def more(*, session: bool) -> None:
            def count() -> int:
                return sum(each.outcome == OK for each in answers(path, "w") if each.session is session)

            before = count()
            until(lambda: count() > before + 5)

        with start(path, recorder.start, [asking, Asking(CONTROL_PROBE, Control())]):
            more(session=True)
            story.hurt()
            there.execute("select pg_promote()")
            door.target = int(replica.parameters["port"])
            more(session=False)
            more(session=True)
            story.undo()
        status, verdict = story.end()
    assert status == EXCEEDED, verdict["reasons"]
    (reason,) = [each for each in verdict["reasons"] if each.startswith("two primaries")]
    assert "on timeline 1" in reason
    assert "on timeline 2" in reason


def test_a_prober_that_gets_no_processor_proves_nothing(tmp_path: Path) -> None:
    """Held up for longer than a window, it cannot have seen what it was to see: 22, and its lateness is the reason."""
    probe = Probe("t", TCP, "a port", 0.05, 5.0, 0.5)
    path = tmp_path / f"{RUN}.jsonl"
    with Recorder(path, time.monotonic()) as recorder, Echo() as echo:
        story = Story(recorder, probe)
        asking = Asking(probe, Tcp(Place(*echo.address), "a\n", "a\n"))
        with start(path, recorder.start, [asking, Asking(CONTROL_PROBE, Control())]) as prober:
            until(lambda: len(answers(path, "t")) > 5)
            story.hurt()
            os.kill(prober.pid, signal.SIGSTOP)
            time.sleep(1.0)  # nothing is to happen for some time
            os.kill(prober.pid, signal.SIGCONT)
            before = len(answers(path, "t"))
            until(lambda: len(answers(path, "t")) > before + 20)
            story.undo()
            before = len(answers(path, "t"))
            until(lambda: len(answers(path, "t")) > before + 10)
        status, verdict = story.end()
    assert status == INVALID
    late = ("the prober starved: a question of t left", "the prober was late")
    assert any(each.startswith(late) for each in verdict["reasons"]), verdict["reasons"]
