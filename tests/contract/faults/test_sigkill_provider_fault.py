"""SIGKILL at any point between arming and reverting a power-off leaves the server running.

Each run kills the process group after a different number of calls to drkit functions.
"""

from __future__ import annotations

import fcntl
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from drkit.availability.drill.faults import revert_watchdog
from drkit.availability.drill.faults.cleanup import revert_leftovers
from drkit.target.providers.hetzner.power import HetznerPower
from drkit_lab.hetzner_api.http_server import HetznerStandIn, serve_api
from tests.support.drill.faults import CLUSTER, RUN, TARGET_NODE, is_off, leftover_notes
from tests.support.hetzner.hetzner_memory import MemoryBackend
from tests.support.hetzner.old_cluster import RecordingReporter, create_old_cluster
from tests.support.hetzner.restore_steps import TOKEN
from tests.support.waiting import until

pytestmark = pytest.mark.slow


_DRILL = """
import os, signal, sys, threading
from drkit.availability.drill import inject_faults as factory
from drkit.availability.drill.faults.base import FaultContext
from drkit.availability.drill.faults.revert_watchdog import LocalWatchdog
from drkit.availability.drill.resolved_scenario import Injection
from drkit.common.progress import PlainReporter
from drkit.target.providers.hetzner.power import HetznerPower
token, endpoint, run, cluster, hit, last = sys.stdin.readline().split()
power = HetznerPower(token, endpoint, PlainReporter(), pause=0.01)
fault = factory.create_fault(Injection(fault="power-off", target=hit, after=0, duration=1),
    FaultContext(run, cluster, {}, power=power, watchdog=LocalWatchdog()))
calls = 0
def count(frame, event, _):
    global calls
    if event == "call" and "/drkit/" in frame.f_code.co_filename:
        calls += 1
        if calls == int(last):
            os.killpg(0, signal.SIGKILL)
sys.setprofile(count)
fault.arm(4.0 if int(last) else 600.0)
fault.inject()
fault.revert()
sys.setprofile(None)
if int(last):  # this run polled less often than the one that was counted
    os.killpg(0, signal.SIGKILL)
print(calls, flush=True)
"""


@contextmanager
def reference_cluster() -> Iterator[HetznerStandIn]:
    with serve_api(MemoryBackend(), TOKEN) as running:
        create_old_cluster(running, by_label=False)
        yield running


def run_until_killed(api: HetznerStandIn, kill_at_call: int) -> str:
    """Power a server off and on. If ``kill_at_call`` is 0, survive and return the number of calls."""
    child = subprocess.Popen(
        [sys.executable, "-c", _DRILL],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        process_group=0,
    )
    stdout, _ = child.communicate(f"{TOKEN} {api.endpoint} {RUN} {CLUSTER} {TARGET_NODE} {kill_at_call}\n")
    assert child.returncode == (-signal.SIGKILL if kill_at_call else 0)
    return stdout


def is_watched() -> bool:
    """Return whether a watchdog still holds the lock on a revert note."""
    for path in revert_watchdog.note_file("").path.parent.glob("*"):
        with path.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
    return False


@pytest.mark.hours
def test_server_ends_up_running_after_sigkill_at_any_point(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each kill has its own project and state directory, so that the watchdogs wait at the same time."""
    with reference_cluster() as api:
        calls = int(run_until_killed(api, 0))
        assert not is_off(api)
        assert leftover_notes() == ""

    with ExitStack() as stack:
        moments = (0.02, 0.2, 0.35, 0.5, 0.6, 0.7, 0.8, 0.9, 0.98)
        projects = {moment: stack.enter_context(reference_cluster()) for moment in moments}
        for moment, api in projects.items():
            monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / str(moment)))
            run_until_killed(api, max(1, round(calls * moment)))

        for moment, api in projects.items():
            monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / str(moment)))
            until(lambda: not is_watched())
            assert not is_off(api), moment

            power = HetznerPower(api.token, api.endpoint, RecordingReporter(), timeout=20.0, pause=0.005)
            assert revert_leftovers(CLUSTER, [], power).failed == []
            assert leftover_notes() == "", "the next run finds nothing more to do"
            assert not is_off(api), moment
