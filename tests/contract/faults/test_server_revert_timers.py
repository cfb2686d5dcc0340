"""Faults whose revert timer runs on a k3s server: cordon, and provider faults with a host watchdog."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from typing import ClassVar

import pytest

from drkit.availability.drill import inject_faults
from drkit.availability.drill.faults.base import FaultContext
from drkit.availability.drill.faults.revert_watchdog import RemoteWatchdog
from drkit.availability.drill.resolved_scenario import Injection
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.kube.ssh_tunnel import SshTransport
from drkit.cluster.nodes.ssh import SshNode
from drkit.common.errors import PreflightFailed
from drkit.config.sections import SshConfig
from drkit.target.providers.hetzner.power import HetznerPower
from drkit_lab.hetzner_api.http_server import HetznerStandIn, serve_api
from tests.contract.fault_suite import LONG, SHORT
from tests.contract.node_fault_suite import NodeFaultSuite
from tests.support.drill.faults import RUN, TARGET_NODE, is_detached, is_off
from tests.support.hetzner.hetzner_memory import MemoryBackend
from tests.support.hetzner.old_cluster import RecordingReporter, create_old_cluster
from tests.support.hetzner.restore_steps import TOKEN
from tests.support.lab.machine import NAME, Machine
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release]


class TestCordon(NodeFaultSuite):
    kind = "cordon"
    effect: ClassVar[str] = f"k3s kubectl get node {NAME} -o 'jsonpath={{.spec.unschedulable}}' | grep -q true"

    @pytest.fixture
    def context(self, machine: Machine) -> Iterator[FaultContext]:
        """Yield a fault context that reaches the API through an SSH tunnel."""
        with closing(SshTransport([machine.node])) as tunnel:
            yield FaultContext(RUN, "of-the-test", {NAME: machine.node}, k3s_servers=(NAME,), kube=HttpApi(tunnel))

    @pytest.fixture
    def no_op(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Make the API accept requests without acting on them."""
        monkeypatch.setattr(HttpApi, "patch", lambda *_, **__: {})


@pytest.fixture
def api(machine: Machine) -> Iterator[HetznerStandIn]:
    """Serve the Hetzner API stand-in at an address that the machine can reach."""
    with serve_api(MemoryBackend(), TOKEN, machine.gateway) as running:
        create_old_cluster(running, by_label=False)
        yield running


@pytest.fixture
def watchdog_context(machine: Machine, api: HetznerStandIn) -> FaultContext:
    """Return a fault context with the machine as watchdog."""
    power = HetznerPower(api.token, api.endpoint, RecordingReporter(), timeout=20.0, pause=0.005)
    return FaultContext(RUN, "of-the-test", {}, power=power, watchdog=RemoteWatchdog(machine.node))


@pytest.mark.parametrize(("kind", "seen"), [("power-off", is_off), ("detach", is_detached)])
def test_host_watchdog_reverts_fault_and_protects_token(
    kind: str,
    seen: Callable[[HetznerStandIn], bool],
    watchdog_context: FaultContext,
    api: HetznerStandIn,
    machine: Machine,
) -> None:
    fault = inject_faults.create_fault(
        Injection(fault=kind, target=TARGET_NODE, after=0.0, duration=1.0), watchdog_context
    )
    assert fault.prepare().obstacle == ""
    fault.arm(SHORT)
    assert machine.sh(f"stat -c '%a %U' /run/drkit-drill/{RUN}-0/header").stdout.split() == ["600", "root"]
    assert machine.sh("stat -c '%a %U' /run/drkit-drill").stdout.split() == ["700", "root"]
    fault.inject()
    assert seen(api)
    # The brackets keep grep from matching its own command line.
    assert not machine.succeeds(f"grep -ls '{TOKEN[:-1]}[{TOKEN[-1]}]' /proc/[0-9]*/cmdline /proc/[0-9]*/environ")
    until(lambda: not seen(api), every=0.2)
    until(lambda: machine.list_leftovers() == "", every=0.2)


@pytest.mark.parametrize("kind", ["power-off", "detach"])
def test_revert_removes_timer_and_token_from_watchdog(
    kind: str, watchdog_context: FaultContext, machine: Machine
) -> None:
    fault = inject_faults.create_fault(
        Injection(fault=kind, target=TARGET_NODE, after=0.0, duration=1.0), watchdog_context
    )
    fault.arm(LONG)
    assert machine.list_leftovers()
    fault.inject()
    until(fault.confirm, every=0.2)
    fault.revert()
    assert machine.list_leftovers() == ""


def test_target_cannot_be_its_own_watchdog(watchdog_context: FaultContext) -> None:
    target_node = SshNode(TARGET_NODE, "192.0.2.1", SshConfig())
    fault = inject_faults.create_fault(
        Injection(fault="power-off", target=TARGET_NODE, after=0.0, duration=1.0),
        replace(watchdog_context, watchdog=RemoteWatchdog(target_node)),
    )
    assert "affects the watchdog" in fault.prepare().obstacle
    with pytest.raises(PreflightFailed):
        fault.arm(LONG)
