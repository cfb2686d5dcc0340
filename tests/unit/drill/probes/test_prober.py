"""The life cycle of the prober process and the durability of its record."""

from __future__ import annotations

import os
import resource
import signal
import socket
import subprocess
import sys
import textwrap
import time
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from drkit import process
from drkit.drill.probes.ledger import DATABASE, TABLE
from drkit.drill.probes.prober import start
from drkit.drill.probes.wanted import Asking, Control, Place, Sql, Tcp
from drkit.drill.record import OK, UNKNOWN, Asked, NotAsked, Recorder, Used, read
from drkit.drill.values import CONTROL, SQL_READ, SQL_WRITE, TCP, Probe
from drkit.errors import ProberFailed
from tests.lab.processes import alive, command_line, environment

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from drkit.lab.postgres import LabPostgres

PATIENCE = 60.0


@pytest.fixture
def recorder(tmp_path: Path) -> Iterator[Recorder]:
    with Recorder(tmp_path / "record", time.monotonic()) as writer:
        yield writer


def until(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def answers(path: Path, probe: str) -> list[Asked]:
    return [entry for entry in read(path) if isinstance(entry, Asked) and entry.probe == probe]


def control(every: float = 0.05) -> Asking:
    return Asking(Probe("control", CONTROL, "the prober's parent", every, 5.0, None, session=True), Control())


def writing(server: LabPostgres) -> Asking:
    probe = Probe("w", SQL_WRITE, "a database", 0.05, 5.0, None, session=True)
    return Asking(probe, Sql(server.address(DATABASE), "run"))


def test_it_asks_until_it_is_stopped(recorder: Recorder) -> None:
    with start(recorder.path, recorder.start, [control()]) as prober:
        assert 0 < prober.begun() <= recorder.at()
        initial = answers(recorder.path, "control")
        until(lambda: len(answers(recorder.path, "control")) > len(initial) + 10)
        until(lambda: [entry for entry in read(recorder.path) if isinstance(entry, Used) and entry.wall_seconds > 1])
        prober.see()
    final = answers(recorder.path, "control")
    assert {result.outcome for result in final} == {OK}
    requests = [entry for entry in read(recorder.path) if isinstance(entry, Asked | NotAsked)]
    for session in (False, True):
        numbers = sorted(request.number for request in requests if request.session == session)
        assert numbers == list(range(len(numbers)))
    usage = [entry for entry in read(recorder.path) if isinstance(entry, Used)]
    assert all(sample.cpu_seconds > 0 and sample.wall_seconds >= 1 for sample in usage)


def test_an_acknowledged_write_outlives_the_prober(recorder: Recorder, probed: LabPostgres) -> None:
    prober = start(recorder.path, recorder.start, [control(), writing(probed)])
    until(lambda: len(answers(recorder.path, "w")) > 30)
    os.kill(prober.pid, signal.SIGKILL)
    with pytest.raises(ProberFailed, match="killed by signal 9"):
        until(prober.see)
    with pytest.raises(ProberFailed, match="killed by signal 9"):
        prober.stop()
    with probed.dsn(DATABASE).connect() as connection:
        stored = {number for (number,) in connection.execute(f"select number from {TABLE}")}
    requests = answers(recorder.path, "w")
    acknowledged = {request.row for request in requests if request.outcome == OK}
    assert len(acknowledged) > 30
    assert acknowledged <= stored
    assert stored <= acknowledged | {request.row for request in requests if request.outcome == UNKNOWN}
    busy = [2 * entry.number + 1 for entry in read(recorder.path) if isinstance(entry, NotAsked) and entry.probe == "w"]
    rows = sorted([*(request.row for request in requests if request.row is not None), *busy])
    assert rows == list(range(len(rows))), "each row that may have been tried has one line"


def test_a_prober_that_is_starved_shows_it(recorder: Recorder) -> None:
    with start(recorder.path, recorder.start, [control()]) as prober:
        until(lambda: len(answers(recorder.path, "control")) > 5)
        os.kill(prober.pid, signal.SIGSTOP)
        time.sleep(0.5)  # the length of the stall
        os.kill(prober.pid, signal.SIGCONT)
        until(lambda: max(result.sent - result.due for result in answers(recorder.path, "control")) > 0.4)
    numbers = sorted(result.number for result in answers(recorder.path, "control") if not result.session)
    assert numbers == list(range(len(numbers)))


def test_no_secret_is_seen(recorder: Recorder, probed: LabPostgres) -> None:
    """The user name equals the password here, so the server's error message contains it."""
    dsn = probed.address(DATABASE, user="secret-word", password="secret-word")
    probe = Probe("r", SQL_READ, "a database", 0.1, 5.0, None)
    with start(recorder.path, recorder.start, [Asking(probe, Sql(dsn, "run"))]) as prober:
        process_info = command_line(prober.pid), environment(prober.pid)
        until(lambda: answers(recorder.path, "r"))
    assert "secret-word" not in str(process_info)
    assert "28P01" in answers(recorder.path, "r")[0].said
    assert "secret-word" not in recorder.path.read_text()


def test_what_cannot_be_asked_is_said_at_the_start(recorder: Recorder) -> None:
    probe = Probe("r", SQL_READ, "a database", 0.1, 5.0, None)
    with pytest.raises(ProberFailed, match="target_session_attrs"):
        start(recorder.path, recorder.start, [Asking(probe, Sql("host=a target_session_attrs=primary", "run"))])


def test_a_record_that_cannot_be_written_ends_it(tmp_path: Path) -> None:
    with pytest.raises(ProberFailed, match="exited with status 1"):
        start(tmp_path / "nowhere" / "record", time.monotonic(), [control()])


def test_it_dies_with_its_parent(tmp_path: Path) -> None:
    """An orphaned prober would keep writing to the database."""
    script = f"""
        import time
        from pathlib import Path
        from drkit.drill.probes.prober import start
        from tests.unit.drill.probes.test_prober import control
        prober = start(Path({str(tmp_path / "record")!r}), time.monotonic(), [control()])
        print(prober.pid, flush=True)
        time.sleep(600)
    """
    argv = [sys.executable, "-c", textwrap.dedent(script)]
    parent = process.spawn(argv, env=process.clean_environment(), cwd=str(Path.cwd()), stderr=subprocess.DEVNULL)
    try:
        assert parent.stdout is not None
        pid = int(parent.stdout.readline())
        assert alive(pid)
        parent.kill()
        until(lambda: not alive(pid))
    finally:
        process.stop(parent)


@contextmanager
def few_descriptors() -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_all_hang_and_none_is_late_for_want_of_descriptors(recorder: Recorder) -> None:
    with few_descriptors(), socket.create_server(("127.0.0.1", 0), backlog=4096) as silent:
        address = Place("127.0.0.1", silent.getsockname()[1])
        probe = Probe("t", TCP, "a port that says nothing", 0.004, 6.0, None)
        with start(recorder.path, recorder.start, [Asking(probe, Tcp(address, "a", "a")), control()]):
            until(lambda: len(answers(recorder.path, "t")) > 100)
    assert {result.said for result in answers(recorder.path, "t")} == {"timeout"}
    assert {result.outcome for result in answers(recorder.path, "control")} == {OK}
