"""Faults that are injected over SSH, tested on a machine with systemd, nftables and k3s."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

import pytest

from drkit.availability.drill import inject_faults
from drkit.availability.drill.faults.base import Fault, FaultContext
from drkit.availability.drill.faults.cleanup import revert_leftovers
from drkit.availability.drill.faults.revert_timer import RevertTimer
from tests.contract.fault_suite import LONG, EffectCheck
from tests.contract.node_fault_suite import NodeFaultSuite, injection
from tests.support.lab.machine import NAME, PEER, PEER_PORT, SMALL_DISK, Machine
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release]


class TestIsolate(NodeFaultSuite):
    """The full contract, for all faults whose revert timer runs on their own node."""

    kind = "isolate"
    options: ClassVar[dict[str, Any]] = {"peers": [PEER, "10.42.77.0/24", "fd00:77::/64"]}

    @pytest.fixture
    def has_effect(self, machine: Machine) -> EffectCheck:
        return lambda: not machine.reaches_peer()


def is_partitioned(machine: Machine) -> bool:
    return not machine.reaches_peer()


def is_disk_full(machine: Machine) -> bool:
    file = f"{SMALL_DISK}/more"
    return machine.succeeds(f"! head -c {2**21} /dev/zero >{file}; status=$?; rm -f {file}; exit $status")


def is_etcd_stopped(machine: Machine) -> bool:
    return machine.succeeds("ps -eo stat=,args= | grep -q '^T.*/bin/etcd '")


@pytest.mark.parametrize(
    ("kind", "options", "has_effect"),
    [
        ("isolate-from-api", {"servers": [f"{PEER}:{PEER_PORT}"]}, is_partitioned),
        ("block-client", {"each_server": [[f"{PEER}:{PEER_PORT}"], ["10.99.0.9:6443"]]}, is_partitioned),
        ("fill-disk", {"path": SMALL_DISK, "leave_bytes": 2**20}, is_disk_full),
        ("kill-process", {"process": "etcd", "signal": "STOP"}, is_etcd_stopped),
    ],
)
def test_lasting_fault_is_injected_confirmed_and_reverted(
    kind: str, options: dict[str, Any], has_effect: Callable[[Machine], bool], context: FaultContext, machine: Machine
) -> None:
    fault = inject_faults.create_fault(injection(kind, **options), context)
    assert fault.prepare().obstacle == ""
    assert fault.arm(LONG)
    assert fault.confirm() == ""
    assert not has_effect(machine)

    assert fault.inject()
    assert has_effect(machine)
    until(fault.confirm, every=0.2)

    assert fault.revert()
    assert not has_effect(machine)
    assert machine.list_leftovers() == ""
    assert fault.revert() is None


def run_fault_cycle(fault: Fault) -> None:
    """Prepare, arm, inject, confirm and revert a fault."""
    assert fault.prepare().obstacle == ""
    fault.arm(LONG)
    assert fault.confirm() == ""
    fault.inject()
    until(fault.confirm, every=0.2)
    fault.revert()


@pytest.mark.parametrize("process", ["etcd", "containerd", "k3s"])
def test_killed_process_is_confirmed_and_restarts(process: str, context: FaultContext, machine: Machine) -> None:
    run_fault_cycle(inject_faults.create_fault(injection("kill-process", process=process, signal="KILL"), context))
    machine.wait_until_healthy()
    assert machine.list_leftovers() == ""


def test_service_restart_is_confirmed(context: FaultContext, machine: Machine) -> None:
    """The confirmation is a new systemd invocation ID."""
    run_fault_cycle(inject_faults.create_fault(injection("restart-service", unit="k3s"), context))
    assert machine.list_leftovers() == ""


@pytest.mark.usefixtures("machine")
def test_ineffective_restart_is_not_confirmed(context: FaultContext, monkeypatch: pytest.MonkeyPatch) -> None:
    fault = inject_faults.create_fault(injection("restart-service", unit="k3s"), context)
    fault.arm(LONG)
    monkeypatch.setattr(RevertTimer, "run_while_armed", lambda *_, **__: "done")
    fault.inject()
    assert fault.confirm() == ""
    fault.revert()


def test_k3s_binary_is_replaced_and_restored(context: FaultContext, machine: Machine, tmp_path: Path) -> None:
    from dataclasses import replace  # noqa: PLC0415 - only this test needs it

    content = machine.sh("cat /usr/local/bin/k3s").stdout
    before = machine.sh("sha256sum /usr/local/bin/*").stdout
    other = tmp_path / "k3s"
    other.write_text(content + "\n# another one\n")
    fault = inject_faults.create_fault(injection("upgrade-k3s"), replace(context, k3s_binary=other))
    assert fault.prepare().obstacle == ""
    fault.arm(LONG)
    assert fault.confirm() == ""
    fault.inject()
    until(fault.confirm, every=0.5)
    assert machine.succeeds("tail -n 1 /usr/local/bin/k3s | grep -q another")
    fault.revert()
    assert machine.sh("sha256sum /usr/local/bin/*").stdout == before
    assert machine.list_leftovers() == ""


@pytest.mark.parametrize(
    ("kind", "options", "message"),
    [
        ("fill-disk", {"path": "/var", "leave_bytes": 0}, "container"),
        ("fill-disk", {"path": "/no/such/directory", "leave_bytes": 0}, "no directory"),
        ("fill-disk", {"path": SMALL_DISK, "leave_bytes": 2**40}, "already has only"),
        ("kill-process", {"process": "postgres"}, "no postgres"),
        ("restart-service", {"unit": "missing-unit"}, "is not running"),
        ("isolate", {"peers": []}, "no addresses to block"),
        ("isolate", {"peers": ["not an address"]}, "not an address"),
        ("isolate-from-api", {"servers": ["172.17.0.1"]}, "expected an address with a port"),
        ("upgrade-k3s", {}, "no k3s binary"),
    ],
)
def test_impossible_fault_is_refused_with_reason(
    kind: str, options: dict[str, Any], message: str, context: FaultContext, machine: Machine
) -> None:
    assert message in inject_faults.create_fault(injection(kind, **options), context).prepare().obstacle
    assert machine.list_leftovers() == ""


def test_api_server_cannot_be_isolated_from_the_api(context: FaultContext, machine: Machine) -> None:
    address = machine.sh("hostname -I").stdout.split()[0]
    fault = inject_faults.create_fault(injection("isolate-from-api", servers=[f"{address}:6443"]), context)
    assert "itself" in fault.prepare().obstacle


def test_ssh_keeps_working_during_isolation(context: FaultContext, machine: Machine) -> None:
    fault = inject_faults.create_fault(injection("isolate", peers=[machine.gateway, PEER]), context)
    fault.arm(LONG)
    fault.inject()
    assert not machine.succeeds(f"ping -c 1 -W 1 {machine.gateway}")
    assert context.nodes[NAME].run(["true"], deadline=10).status == 0
    fault.revert()
    assert machine.succeeds(f"ping -c 1 -W 1 {machine.gateway}")


def test_cleanup_removes_filler_file_after_reboot(context: FaultContext, machine: Machine) -> None:
    """A reboot removes the timer and its script, so the file is also recorded on disk."""
    fault = inject_faults.create_fault(injection("fill-disk", path=SMALL_DISK, leave_bytes=2**20), context)
    fault.arm(LONG)
    fault.inject()
    machine.sh("systemctl stop 'drkit-drill-*.timer'; rm -rf /run/drkit-drill")
    assert "was removed" in " ".join(revert_leftovers("of-the-test", [machine.node]).reverted)
    assert machine.list_leftovers() == ""


def test_revert_removes_filler_file_after_reboot(context: FaultContext, machine: Machine) -> None:
    fault = inject_faults.create_fault(injection("fill-disk", path=SMALL_DISK, leave_bytes=2**20), context)
    fault.arm(LONG)
    fault.inject()
    machine.sh("systemctl stop 'drkit-drill-*.timer'; rm -rf /run/drkit-drill")
    assert "was removed, after a reboot" in (fault.revert() or "")
    assert fault.revert() is None
    assert machine.list_leftovers() == ""


def test_revert_timer_retries_after_failure(context: FaultContext, machine: Machine) -> None:
    timer = RevertTimer(context.nodes[NAME], "retried")
    timer.arm("[ -e /run/may ] || return 1", "done", 0.1)
    was_restarted = "systemctl show drkit-drill-retried.service -P NRestarts | grep -q '^[1-9]'"
    until(lambda: machine.succeeds(was_restarted), every=0.5)
    machine.sh("touch /run/may")
    until(lambda: machine.list_leftovers() == "", every=0.5)
    machine.sh("rm /run/may")
