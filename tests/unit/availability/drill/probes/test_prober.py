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
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from drkit.availability.drill.probes.database import DATABASE, TABLE
from drkit.availability.drill.probes.prober import start_prober
from drkit.availability.drill.probes.prober_config import ConfiguredProbe, ProbeAddress, SqlRequest, TcpRequest
from drkit.availability.drill.record import OK, UNKNOWN, ProbeResult, ProberUsage, Recorder, SkippedRequest, read_record
from drkit.availability.drill.resolved_scenario import SQL_READ, SQL_WRITE, TCP, Probe
from drkit.common import process
from drkit.common.errors import ProberFailed
from drkit_lab.postgres import LabPostgres
from tests.support.drill.probe_runner import OPEN_LOOP_MARKS
from tests.support.drill.prober import control, read_results, until
from tests.support.processes import command_line, environment, is_alive

pytestmark = OPEN_LOOP_MARKS


@pytest.fixture
def recorder(tmp_path: Path) -> Recorder:
    return Recorder(tmp_path / "record", time.monotonic())


def write_probe(server: LabPostgres) -> ConfiguredProbe:
    probe = Probe(name="w", kind=SQL_WRITE, where="a database", every=0.05, timeout=30.0, window=None, session=True)
    return ConfiguredProbe(probe, SqlRequest(server.address(DATABASE), "run"))


def test_prober_records_every_request_until_stopped(recorder: Recorder) -> None:
    with start_prober(recorder.path, recorder.start, [control()]) as prober:
        assert 0 < prober.wait_until_started() <= recorder.at()
        initial = read_results(recorder.path, "control")
        until(lambda: len(read_results(recorder.path, "control")) > len(initial) + 10)
        until(
            lambda: [
                entry
                for entry in read_record(recorder.path)
                if isinstance(entry, ProberUsage) and entry.wall_seconds > 1
            ]
        )
        prober.check_alive()

    final = read_results(recorder.path, "control")
    assert {result.outcome for result in final} == {OK}

    requests = [entry for entry in read_record(recorder.path) if isinstance(entry, ProbeResult | SkippedRequest)]
    for session in (False, True):
        numbers = sorted(request.number for request in requests if request.session == session)
        assert numbers == list(range(len(numbers)))

    usage = [entry for entry in read_record(recorder.path) if isinstance(entry, ProberUsage)]
    assert all(sample.cpu_seconds > 0 and sample.wall_seconds >= 1 for sample in usage)


def test_every_write_is_accounted_for_after_sigkill(recorder: Recorder, probe_server: LabPostgres) -> None:
    prober = start_prober(recorder.path, recorder.start, [control(), write_probe(probe_server)])
    until(lambda: len(read_results(recorder.path, "w")) > 30)

    os.kill(prober.pid, signal.SIGKILL)
    with pytest.raises(ProberFailed, match="killed by signal 9"):
        until(prober.check_alive)
    with pytest.raises(ProberFailed, match="killed by signal 9"):
        prober.stop()

    with probe_server.dsn(DATABASE).connect() as connection:
        stored = {number for (number,) in connection.execute(f"select number from {TABLE}")}
    requests = read_results(recorder.path, "w")
    acknowledged = {request.row for request in requests if request.outcome == OK}
    assert len(acknowledged) > 30
    assert acknowledged <= stored
    assert stored <= acknowledged | {request.row for request in requests if request.outcome == UNKNOWN}

    busy = [
        2 * entry.number + 1
        for entry in read_record(recorder.path)
        if isinstance(entry, SkippedRequest) and entry.probe == "w"
    ]
    rows = sorted([*(request.row for request in requests if request.row is not None), *busy])
    assert rows == list(range(len(rows))), "each row that may have been tried has one line"


def test_stalled_prober_records_its_lateness(recorder: Recorder) -> None:
    with start_prober(recorder.path, recorder.start, [control()]) as prober:
        until(lambda: len(read_results(recorder.path, "control")) > 5)
        os.kill(prober.pid, signal.SIGSTOP)
        time.sleep(0.5)  # the length of the stall
        os.kill(prober.pid, signal.SIGCONT)
        until(lambda: max(result.sent - result.due for result in read_results(recorder.path, "control")) > 0.4)
    numbers = sorted(result.number for result in read_results(recorder.path, "control") if not result.session)
    assert numbers == list(range(len(numbers)))


def test_password_is_not_in_arguments_environment_or_record(recorder: Recorder, probe_server: LabPostgres) -> None:
    """The user name equals the password here, so the server's error message contains it."""
    dsn = probe_server.address(DATABASE, user="secret-word", password="secret-word")
    probe = Probe(name="r", kind=SQL_READ, where="a database", every=0.1, timeout=5.0, window=None)
    with start_prober(recorder.path, recorder.start, [ConfiguredProbe(probe, SqlRequest(dsn, "run"))]) as prober:
        process_info = command_line(prober.pid), environment(prober.pid)
        until(lambda: read_results(recorder.path, "r"))
    assert "secret-word" not in str(process_info)
    assert "28P01" in read_results(recorder.path, "r")[0].message
    assert "secret-word" not in recorder.path.read_text()


def test_invalid_probe_fails_at_startup(recorder: Recorder) -> None:
    probe = Probe(name="r", kind=SQL_READ, where="a database", every=0.1, timeout=5.0, window=None)
    with pytest.raises(ProberFailed, match="dsn: "):
        start_prober(
            recorder.path,
            recorder.start,
            [ConfiguredProbe(probe, SqlRequest("host=a no_such_option=1", "run"))],
        )


def test_unwritable_record_stops_prober(tmp_path: Path) -> None:
    with pytest.raises(ProberFailed, match="exited with status 1"):
        start_prober(tmp_path / "nowhere" / "record", time.monotonic(), [control()])


def test_prober_exits_when_its_parent_is_killed(tmp_path: Path) -> None:
    """An orphaned prober would keep writing to the database."""
    script = f"""
        import time
        from pathlib import Path
        from drkit.availability.drill.probes.prober import start_prober
        from tests.support.drill.prober import control
        prober = start_prober(Path({str(tmp_path / "record")!r}), time.monotonic(), [control()])
        print(prober.pid, flush=True)
        time.sleep(600)
    """
    argv = [sys.executable, "-c", textwrap.dedent(script)]
    parent = process.spawn(argv, env=process.clean_environment(), cwd=str(Path.cwd()), stderr=subprocess.DEVNULL)

    try:
        assert parent.stdout is not None
        pid = int(parent.stdout.readline())
        assert is_alive(pid)

        parent.kill()
        until(lambda: not is_alive(pid))
    finally:
        process.stop(parent)


@contextmanager
def low_descriptor_limit() -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_many_hanging_requests_do_not_exhaust_descriptors(recorder: Recorder) -> None:
    """About 500 requests are pending at a time, twice the limit that the prober inherits."""
    with low_descriptor_limit(), socket.create_server(("127.0.0.1", 0), backlog=4096) as silent:
        address = ProbeAddress("127.0.0.1", silent.getsockname()[1])
        probe = Probe(name="t", kind=TCP, where="a port that says nothing", every=0.004, timeout=2.0, window=None)
        with start_prober(
            recorder.path, recorder.start, [ConfiguredProbe(probe, TcpRequest(address, "a", "a")), control()]
        ):
            until(lambda: len(read_results(recorder.path, "t")) > 100)
    assert {result.message for result in read_results(recorder.path, "t")} == {"timeout"}
    assert {result.outcome for result in read_results(recorder.path, "control")} == {OK}
