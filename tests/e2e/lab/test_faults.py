"""The fault contract for the lab provider: node power and load balancer targets."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, ClassVar

import pytest
from docker import DockerClient

from drkit.availability.drill import inject_faults
from drkit.availability.drill.faults import revert_watchdog
from drkit.availability.drill.faults.base import FaultContext
from drkit.availability.drill.faults.revert_watchdog import LocalWatchdog, RemoteWatchdog
from drkit.availability.drill.resolved_scenario import Injection
from drkit.target.providers.power_control import ProviderRevert
from drkit_lab import containers, running
from drkit_lab.containers import RUNNING
from drkit_lab.provider import LabPower
from drkit_lab.topology import ContainerRole, LabTopology
from tests.contract.fault_suite import LONG, EffectCheck, FaultFactory, FaultSuite
from tests.support.lab.lab_commands import LabUser
from tests.support.lab.node_access import connect_node
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release]

TARGET_NODE = "agent-1"


@pytest.fixture(autouse=True)
def isolated_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep revert notes in a private state directory."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture(scope="module")
def private_lab(lab_user: LabUser) -> Iterator[dict[str, Any]]:
    """Start a separate lab, so that the shared lab's nodes stay powered on."""
    name = f"{lab_user.prefix}-faults"
    lab: dict[str, Any] = lab_user.run("up", "--servers", "1", "--agents", "1", "--json", name=name).json()
    yield lab
    lab_user.run("down", name=name)


@pytest.fixture
def topology(private_lab: dict[str, Any], docker_engine: DockerClient) -> LabTopology:
    return running.require_lab(docker_engine, private_lab["name"])


@pytest.fixture
def power(private_lab: dict[str, Any], docker_engine: DockerClient) -> LabPower:
    return LabPower(docker_engine, private_lab["name"])


@pytest.fixture
def context(private_lab: dict[str, Any], power: LabPower) -> Iterator[FaultContext]:
    """Yield a fault context with a local watchdog."""
    with connect_node(private_lab, TARGET_NODE) as node:
        yield FaultContext(
            "20261122T024500Z-lab", private_lab["name"], {TARGET_NODE: node}, power=power, watchdog=LocalWatchdog()
        )


class LabFaultSuite(FaultSuite):
    """The base class for lab faults. Subclasses set ``kind`` and ``provider_method``."""

    kind: ClassVar[str]
    provider_method: ClassVar[str]

    @pytest.fixture
    def make_fault(self, context: FaultContext) -> FaultFactory:
        return lambda: inject_faults.create_fault(
            Injection(fault=self.kind, target=TARGET_NODE, after=0.0, duration=1.0), context
        )

    @pytest.fixture
    def list_leftovers(self) -> Callable[[], str]:
        """Return a function that lists leftover revert notes."""
        return lambda: " ".join(path.name for path in revert_watchdog.note_file("").path.parent.glob("*"))

    @pytest.fixture
    def no_op(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Make the provider accept the request and do nothing."""
        monkeypatch.setattr(LabPower, self.provider_method, lambda *_: None)


class TestPowerOff(LabFaultSuite):
    """``power-off``: the container is killed, and started again."""

    kind = "power-off"
    provider_method = "power_off"

    @pytest.fixture
    def has_effect(self, docker_engine: DockerClient, topology: LabTopology) -> EffectCheck:
        """Detect the fault through the Docker engine."""

        def is_off() -> bool:
            container = running.find_member(docker_engine, topology, TARGET_NODE)
            return container is not None and container.status != RUNNING

        return is_off


class TestDetach(LabFaultSuite):
    """``detach``: the node is removed from HAProxy."""

    kind = "detach"
    provider_method = "detach"

    @pytest.fixture
    def has_effect(self, docker_engine: DockerClient, topology: LabTopology) -> EffectCheck:
        """Detect the fault in HAProxy's configuration."""
        balancer = docker_engine.containers.get(topology.first(ContainerRole.BALANCER).name)
        return lambda: TARGET_NODE not in running.read_balancer(balancer).targets

    def test_health_checks_resume_after_the_revert(self, make_fault: FaultFactory, power: LabPower) -> None:
        fault = make_fault()
        fault.arm(LONG)
        fault.inject()
        assert power.target_health({TARGET_NODE}) == ()
        fault.revert()
        until(lambda: {target.port for target in power.target_health({TARGET_NODE})} == {80, 443})


def test_lab_requires_a_local_watchdog(context: FaultContext, power: LabPower) -> None:
    """No other host can reach the local Docker engine."""
    note = revert_watchdog.RevertNote(
        name="a-note",
        cluster=context.cluster,
        fault="power-off",
        original=ProviderRevert("server-1"),
        watchdog=TARGET_NODE,
    )
    assert "has to be local" in RemoteWatchdog(context.nodes[TARGET_NODE]).find_obstacle(note, power)


def test_all_machines_run_after_the_fault_tests(
    docker_engine: DockerClient, private_lab: dict[str, Any], context: FaultContext
) -> None:
    assert set(containers.container_states(docker_engine, private_lab["name"]).values()) == {RUNNING}
    assert context.nodes[TARGET_NODE].run(["true"], deadline=30).status == 0
