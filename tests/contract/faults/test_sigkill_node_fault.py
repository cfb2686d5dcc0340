"""The node's timer reverts a fault after SIGKILL at any point between arming and reverting it.

Each run kills the process group after a different number of calls to drkit functions.
"""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import pytest

from drkit.availability.drill.faults.cleanup import revert_leftovers
from tests.support.drill.faults import RUN
from tests.support.lab.machine import NAME, PEER, SMALL_DISK, Machine
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.hours]

_DRILL = """
import json, os, signal, sys
from drkit.cluster.nodes.ssh import SshNode
from drkit.config.sections import SshConfig
from drkit.availability.drill import inject_faults as factory
from drkit.availability.drill.faults.base import FaultContext
from drkit.availability.drill.resolved_scenario import Injection
given = json.loads(sys.stdin.readline())
node = SshNode(given["name"], given["address"], SshConfig(**given["ssh"]))
context = FaultContext(given["run"], "of-the-test", {node.name: node}, k3s_servers=(node.name,))
injection = Injection(fault=given["kind"], target=node.name, after=0, duration=1, options=given["options"])
fault = factory.create_fault(injection, context)
calls = 0
def count(frame, event, _):
    global calls
    if event == "call" and "/drkit/" in frame.f_code.co_filename:
        calls += 1
        if calls == given["last"]:
            os.killpg(0, signal.SIGKILL)
sys.setprofile(count)
fault.arm(3.0)
fault.inject()
fault.revert()
sys.setprofile(None)
print(calls, flush=True)
"""
_TIMER_PENDING = "systemctl list-timers --all --plain --no-legend 'drkit-drill-*' | grep ."
FAULTS: dict[str, tuple[dict[str, Any], str]] = {
    "isolate": ({"peers": [PEER]}, "nft list tables | grep drkit_drill"),
    "fill-disk": ({"path": SMALL_DISK, "leave_bytes": 2**20}, f"ls {SMALL_DISK} | grep drkit-drill"),
    "kill-process": ({"process": "etcd", "signal": "STOP"}, "ps -eo stat=,args= | grep '^T.*/bin/etcd '"),
}
"""For each fault, its options and a shell script that succeeds while it is in effect."""


def run_until_killed(machine: Machine, kind: str, kill_at_call: int) -> int | None:
    """Inject and revert a fault. Return the number of calls, or None if killed at ``kill_at_call``."""
    request = {
        "name": NAME,
        "address": machine.address,
        "ssh": machine.ssh.model_dump(mode="json"),
        "run": RUN,
        "kind": kind,
        "options": FAULTS[kind][0],
        "last": kill_at_call,
    }
    argv = [sys.executable, "-c", _DRILL]
    child = subprocess.run(
        argv, input=json.dumps(request) + "\n", capture_output=True, text=True, process_group=0, check=False
    )
    return int(child.stdout.split()[-1]) if child.returncode == 0 else None


@pytest.mark.parametrize("kind", FAULTS)
def test_node_ends_up_clean_after_sigkill_at_any_point(machine: Machine, kind: str) -> None:
    effect_check = FAULTS[kind][1]
    calls = run_until_killed(machine, kind, 0)
    assert calls is not None
    assert machine.list_leftovers() == ""
    for moment in (0.3, 0.6, 0.75, 0.85, 0.95):
        assert run_until_killed(machine, kind, max(1, round(calls * moment))) is None, (
            "the process should have been killed"
        )
        until(lambda: not machine.succeeds(_TIMER_PENDING), every=0.2)
        until(lambda: not machine.succeeds(effect_check), every=0.2)
        assert revert_leftovers("of-the-test", [machine.node]).failed == []
        assert machine.list_leftovers() == ""
