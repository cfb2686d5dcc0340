"""SIGKILL at any point between arming and reverting a power-off leaves the server running.

Each run kills the process group after a different number of calls to drkit functions.
"""

from __future__ import annotations

import fcntl
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from drkit.drill.faults import notes
from drkit.drill.faults.clean import clean
from drkit.lab.hcloud.memory import MemoryMachines
from drkit.lab.hcloud.serve import serving
from drkit.providers.hcloud.power import HetznerPower
from tests.contract.faults.conftest import RUN
from tests.contract.faults.test_by_provider import CLUSTER, HIT, is_off, remaining
from tests.contract.hetzner.steps import TOKEN
from tests.lab.waiting import until
from tests.old_cluster import Heard, build

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.lab.hcloud.serve import StandIn

_DRILL = """
import os, signal, sys, threading
from drkit.drill.faults import find
from drkit.drill.faults.means import Means
from drkit.drill.faults.watchdog import LocalWatchdog
from drkit.drill.values import Injection
from drkit.observe.progress import PlainReporter
from drkit.providers.hcloud.power import HetznerPower
token, endpoint, run, cluster, hit, last = sys.stdin.readline().split()
power = HetznerPower(token, endpoint, PlainReporter(), pause=0.01)
fault = find.make(Injection("power-off", hit, 0, 1), Means(run, cluster, {}, power=power, watchdog=LocalWatchdog()))
calls = 0
def count(frame, event, _):
    global calls
    if event == "call" and "/drkit/" in frame.f_code.co_filename:
        calls += 1
        if calls == int(last):
            os.killpg(0, signal.SIGKILL)
sys.setprofile(count)
fault.arm(4.0)
fault.inject()
fault.undo()
sys.setprofile(None)
print(calls, flush=True)
"""


@pytest.fixture
def api() -> Iterator[StandIn]:
    """Serve the reference cluster."""
    with serving(MemoryMachines(), TOKEN) as running:
        build(running, by_label=False)
        yield running


def drilled(api: StandIn, last: int) -> int | None:
    """Power a server off and on. Return the number of calls, or None if killed at ``kill_at_call``."""
    child = subprocess.Popen(
        [sys.executable, "-c", _DRILL],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        process_group=0,
    )
    stdout, _ = child.communicate(f"{TOKEN} {api.endpoint} {RUN} {CLUSTER} {HIT} {last}\n")
    return int(stdout.split()[-1]) if child.returncode == 0 else None


def is_watched() -> bool:
    """Return whether a watchdog still holds the lock on a revert note."""
    for path in notes.path_of("").parent.glob("*"):
        with path.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
    return False


@pytest.mark.parametrize("moment", [0.02, 0.2, 0.35, 0.5, 0.6, 0.7, 0.8, 0.9, 0.98])
def test_killed_at_any_moment_it_leaves_a_whole_machine(api: StandIn, moment: float) -> None:
    calls = drilled(api, 0)
    assert calls is not None
    assert not is_off(api)
    assert remaining() == ""
    assert drilled(api, max(1, round(calls * moment))) is None, "it was killed"
    until(lambda: not is_watched())
    assert not is_off(api)
    power = HetznerPower(api.token, api.endpoint, Heard(), patience=20.0, pause=0.005)
    assert clean(CLUSTER, [], power).failed == []
    assert remaining() == "", "the next run finds nothing more to do"
    assert not is_off(api)
