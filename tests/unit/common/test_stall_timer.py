"""Work that makes no progress is canceled, whatever it waits for."""

import sys
import threading
import time
from pathlib import Path

import pytest

from drkit.cluster.nodes.inventory import LocalNode
from drkit.common import process
from drkit.common.errors import Stalled
from drkit.common.stall_timer import StallTimer, WorkCanceled, measured_by, note_progress
from drkit.common.waiting import poll
from drkit_lab.postgres import LabPostgres
from tests.support.waiting import until


def test_only_the_programs_of_the_stalled_work_are_stopped() -> None:
    children = [process.spawn(["sleep", "600"])]

    def work() -> None:
        with process.thread_pool(1, "helper") as pool:
            children.append(pool.submit(process.spawn, ["sleep", "600"]).result())
        children[1].wait()

    with pytest.raises(Stalled, match="no progress for 1 s"):
        StallTimer(1).run(work)
    until(lambda: children[1].returncode)
    assert children[0].poll() is None
    for child in children:
        process.stop(child)


def test_statement_is_canceled_on_the_server(postgres: LabPostgres) -> None:
    with postgres.dsn("postgres").connect() as session:
        with pytest.raises(Stalled):
            StallTimer(0.5).run(lambda: session.execute("select pg_sleep(600)"))
        assert session.execute("select 1").fetchone() == (1,)


def test_program_on_a_node_is_terminated(tmp_path: Path) -> None:
    script = f"trap 'touch {tmp_path}/ended' TERM; sleep 600 & wait"
    with pytest.raises(Stalled):
        StallTimer(2).run(lambda: LocalNode("n").pipe(["sh", "-c", script], (), size=0))
    until((tmp_path / "ended").exists)


def test_work_that_was_left_behind_starts_nothing() -> None:
    released = threading.Event()
    errors = []

    def work() -> None:
        released.wait()
        try:
            process.run(["true"], deadline=60)
        finally:
            errors.append(type(sys.exception()))

    with pytest.raises(Stalled):
        StallTimer(0.1).run(work)
    released.set()
    until(lambda: errors)
    assert errors == [WorkCanceled]


def test_trickle_is_no_progress() -> None:
    def trickle() -> None:
        while True:
            note_progress(1)
            process.pause(0.01)

    with pytest.raises(Stalled):
        StallTimer(0.3).run(trickle)


def test_measured_work_and_waits_with_a_deadline_may_take_longer() -> None:
    def work() -> str:
        with measured_by(time.time):
            time.sleep(0.8)
        poll(bool, seconds=0.8)
        return "done"

    assert StallTimer(0.5).run(work) == "done"
