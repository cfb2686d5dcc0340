"""Faults that use the provider, tested against the Hetzner API stand-in with a local watchdog."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import ClassVar, NoReturn

import pytest

from drkit.availability.drill import inject_faults
from drkit.availability.drill.faults import revert_timer
from drkit.availability.drill.faults.base import Fault, FaultAssessment, FaultContext
from drkit.availability.drill.faults.cleanup import revert_leftovers
from drkit.availability.drill.faults.revert_watchdog import (
    LocalWatchdog,
    RemoteWatchdog,
    RevertNote,
    list_notes,
    note_file,
)
from drkit.availability.drill.preconditions import find_mismatched_machines
from drkit.availability.drill.resolved_scenario import Drill, Injection
from drkit.cluster.nodes.inventory import LocalNode
from drkit.cluster.views.nodes import NodeView
from drkit.common.errors import FaultFailed, NodeUnreachable, PreflightFailed, ProviderFailed
from drkit.target.providers.factory import create_power_control
from drkit.target.providers.hetzner.power import HetznerPower
from drkit.target.providers.power_control import ProviderRevert
from drkit_lab.hetzner_api.http_server import HetznerStandIn, serve_api
from tests.contract.fault_suite import LONG, EffectCheck, FaultFactory, FaultSuite
from tests.support.drill.faults import CLUSTER, RUN, TARGET_NODE, is_detached, is_off, leftover_notes
from tests.support.hetzner.hetzner_memory import MemoryBackend
from tests.support.hetzner.old_cluster import RecordingReporter, client, create_old_cluster, not_none
from tests.support.hetzner.restore_steps import TOKEN
from tests.support.processes import command_line
from tests.support.waiting import until

pytestmark = pytest.mark.hours


@pytest.fixture
def api() -> Iterator[HetznerStandIn]:
    """Serve the reference cluster, with load balancer targets listed by name."""
    with serve_api(MemoryBackend(), TOKEN) as running:
        create_old_cluster(running, by_label=False)
        yield running


@pytest.fixture
def power(api: HetznerStandIn) -> HetznerPower:
    """Return a client that polls often, because the stand-in's actions finish quickly."""
    return HetznerPower(api.token, api.endpoint, RecordingReporter(), timeout=20.0, pause=0.005)


@pytest.fixture
def context(power: HetznerPower) -> FaultContext:
    """Return a fault context with a local watchdog."""
    return FaultContext(RUN, CLUSTER, {}, power=power, watchdog=LocalWatchdog())


class ProviderFaultSuite(FaultSuite):
    """Tests for every provider fault. Subclasses define ``kind``, ``power_method`` and ``effect``."""

    kind: ClassVar[str]
    power_method: ClassVar[str]
    """The provider method that injects the fault."""

    def effect(self, api: HetznerStandIn) -> bool:
        """Return whether the fault is in effect."""
        raise NotImplementedError

    @pytest.fixture
    def make_fault(self, context: FaultContext) -> FaultFactory:
        return lambda: inject_faults.create_fault(
            Injection(fault=self.kind, target=TARGET_NODE, after=0.0, duration=1.0), context
        )

    @pytest.fixture
    def has_effect(self, api: HetznerStandIn) -> EffectCheck:
        """Observe the effect through a separate client."""
        return lambda: self.effect(api)

    @pytest.fixture
    def list_leftovers(self) -> Callable[[], str]:
        return leftover_notes

    @pytest.fixture
    def no_op(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Make the provider accept the request without acting on it."""
        monkeypatch.setattr(HetznerPower, self.power_method, lambda *_: None)

    def test_fault_declares_that_it_needs_a_watchdog(self, make_fault: FaultFactory) -> None:
        assert make_fault().prepare().needs_watchdog

    def test_fault_without_watchdog_requires_force(
        self, context: FaultContext, has_effect: EffectCheck, power: HetznerPower
    ) -> None:
        """If forced, the fault is reverted by drkit's next run."""
        injection = Injection(fault=self.kind, target=TARGET_NODE, after=0.0, duration=1.0)
        with pytest.raises(PreflightFailed, match="no watchdog would revert it"):
            inject_faults.create_fault(injection, replace(context, watchdog=None)).arm(LONG)
        assert leftover_notes() == ""
        fault = inject_faults.create_fault(injection, replace(context, watchdog=None, allow_unwatched=True))
        assert "only this or the next drkit run" in fault.arm(LONG)
        fault.inject()
        assert has_effect()
        assert len(revert_leftovers(CLUSTER, [], power).reverted) == 1
        assert not has_effect()
        assert leftover_notes() == ""

    def test_cleanup_reverts_leftover_fault_of_same_cluster_once(
        self, make_fault: FaultFactory, context: FaultContext, has_effect: EffectCheck, power: HetznerPower
    ) -> None:
        fault = make_fault()
        fault.arm(LONG)
        fault.inject()
        assert revert_leftovers("another-cluster", [], power).reverted == []
        assert len(revert_leftovers(CLUSTER, []).failed) == 1
        assert has_effect()
        cleaned = revert_leftovers(CLUSTER, [], power, watchdog=context.watchdog)
        assert cleaned.failed == []
        assert len(cleaned.reverted) == 1
        assert not has_effect()
        assert leftover_notes() == ""
        assert revert_leftovers(CLUSTER, [], power).reverted == []

    def test_watchdog_reverts_after_sigkill_without_exposing_token(
        self, api: HetznerStandIn, has_effect: EffectCheck
    ) -> None:
        script = (
            "import sys, time\n"
            "from drkit.availability.drill import inject_faults as factory\n"
            "from drkit.availability.drill.faults.base import FaultContext\n"
            "from drkit.availability.drill.faults.revert_watchdog import LocalWatchdog\n"
            "from drkit.availability.drill.resolved_scenario import Injection\n"
            "from drkit.common.progress import PlainReporter\n"
            "from drkit.target.providers.hetzner.power import HetznerPower\n"
            "power = HetznerPower(sys.stdin.readline().strip(), sys.argv[1], PlainReporter(), pause=0.01)\n"
            "means = FaultContext(sys.argv[3], 'of-the-test', {}, power=power, watchdog=LocalWatchdog())\n"
            "fault = factory.create_fault(Injection(fault=sys.argv[2], target='k3s-w1', after=0, duration=1), means)\n"
            "message = fault.arm(6.0)\n"
            "fault.inject()\n"
            "print(message.split()[1], flush=True)\n"
            "time.sleep(600)\n"
        )

        child = subprocess.Popen(
            [sys.executable, "-c", script, api.endpoint, self.kind, RUN],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            process_group=0,
        )
        assert child.stdin is not None
        assert child.stdout is not None
        child.stdin.write(f"{TOKEN}\n")
        child.stdin.flush()
        watchdog = int(child.stdout.readline())
        assert has_effect()

        os.killpg(child.pid, signal.SIGKILL)
        child.communicate()
        assert not any(TOKEN in argument for argument in command_line(watchdog))
        assert TOKEN.encode() not in Path(f"/proc/{watchdog}/environ").read_bytes()

        until(lambda: not has_effect())
        until(lambda: not Path(f"/proc/{watchdog}").exists())
        assert leftover_notes() == ""


def test_watchdog_must_reach_the_provider(power: HetznerPower, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(revert_timer, "unmet_requirements", lambda *_: "")  # the test may not run as root
    note = RevertNote(
        name="n", cluster=CLUSTER, fault="power-off", original=ProviderRevert(TARGET_NODE), watchdog="elsewhere"
    )
    watchdog = RemoteWatchdog(LocalNode("elsewhere"))
    assert watchdog.find_obstacle(note, power) == ""
    remote = power.revert_script(note.original)
    assert remote is not None
    monkeypatch.setattr(power, "revert_script", lambda _: replace(remote, address="http://127.0.0.1:1/v1"))
    assert "cannot reach http://127.0.0.1:1/v1" in watchdog.find_obstacle(note, power)


class TestPowerOff(ProviderFaultSuite):
    kind = "power-off"
    power_method = "power_off"

    def effect(self, api: HetznerStandIn) -> bool:
        return is_off(api)

    def test_revert_waits_for_pending_power_off(self, make_fault: FaultFactory, api: HetznerStandIn) -> None:
        """The status is "running" until the action ends. Trusting it would leave the server off."""
        fault = make_fault()
        fault.arm(LONG)
        api.project.injected.seconds = 3.0
        short_timeout_power = HetznerPower(api.token, api.endpoint, RecordingReporter(), timeout=0.1, pause=0.005)
        with pytest.raises(ProviderFailed, match="is still running"):
            short_timeout_power.power_off(TARGET_NODE)
        api.project.injected.seconds = 0.0
        assert not is_off(api)
        assert "is powered on again" in (fault.revert() or "")
        assert not is_off(api)
        assert leftover_notes() == ""

    def test_revert_detects_external_power_on(self, make_fault: FaultFactory, power: HetznerPower) -> None:
        """The fault ended at an unknown time, so the drill measured a shorter one."""
        fault = make_fault()
        fault.arm(LONG)
        fault.inject()
        power.power_on(TARGET_NODE)
        assert fault.revert() is None


class TestDetach(ProviderFaultSuite):
    kind = "detach"
    power_method = "detach"

    def effect(self, api: HetznerStandIn) -> bool:
        return is_detached(api)

    def test_revert_restores_target_with_private_ip_setting(
        self, make_fault: FaultFactory, api: HetznerStandIn
    ) -> None:
        before = not_none(client(api).load_balancers.get_by_name("k3s-lb")).targets
        fault = make_fault()
        fault.arm(LONG)
        fault.inject()
        fault.revert()
        after = not_none(client(api).load_balancers.get_by_name("k3s-lb")).targets
        assert {(target.server.id, target.use_private_ip) for target in before} == {
            (target.server.id, target.use_private_ip) for target in after
        }


def test_watchdog_falls_back_to_an_unaffected_host(power: HetznerPower) -> None:
    configured, worker, server = (LocalNode(name) for name in ("k3s-w2", "k3s-w1", "k3s-mgr"))
    watchdog = RemoteWatchdog(configured, [server, worker])
    assert (watchdog.choose_machine("k3s-w1"), watchdog.choose_machine("k3s-w2")) == ("k3s-w2", "k3s-mgr")
    avoiding_both = watchdog.avoiding(["k3s-w2", "k3s-mgr"])
    assert (avoiding_both.choose_machine("k3s-mgr"), avoiding_both.choose_machine("k3s-w1")) == ("k3s-w1", "")
    note = RevertNote(
        name="n",
        cluster=CLUSTER,
        fault="power-off",
        original=ProviderRevert("k3s-w1"),
        watchdog=avoiding_both.choose_machine("k3s-w1"),
    )
    assert "and all of its fallbacks" in avoiding_both.find_obstacle(note, power)


def test_cleanup_reverts_once_when_watchdog_is_unreachable(api: HetznerStandIn, power: HetznerPower) -> None:
    """No timer fires in this case, so the next run has to revert the fault."""

    class UnreachableNode(LocalNode):
        def _start(self, *_args: object) -> NoReturn:
            raise NodeUnreachable(f"{self.name} does not answer")

    power.power_off(TARGET_NODE)
    note_file("n").write(
        RevertNote(
            name="n", cluster=CLUSTER, fault="power-off", original=ProviderRevert(TARGET_NODE), watchdog="k3s-w2"
        )
    )
    dead = RemoteWatchdog(UnreachableNode("k3s-w2"))
    cleaned = revert_leftovers(CLUSTER, [], power, watchdog=dead)
    assert [message.partition(";")[0] for message in cleaned.reverted] == ["n: k3s-w1 is powered on again"]
    assert "revert timer on k3s-w2 is still armed: k3s-w2 does not answer" in cleaned.reverted[0]
    assert not cleaned.failed
    assert not is_off(api)
    power.power_off(TARGET_NODE)  # the owner does this on purpose, days later
    second_run = revert_leftovers(CLUSTER, [], power, watchdog=dead)
    assert not second_run.reverted + second_run.failed
    assert revert_leftovers(CLUSTER, [], power, watchdog=RemoteWatchdog(LocalNode("k3s-w2"))).reverted
    assert is_off(api)
    assert not list_notes(CLUSTER)


def test_fault_reverted_by_watchdog_is_not_reverted_again(api: HetznerStandIn, power: HetznerPower) -> None:
    """A stale note must not start a server that its owner has since turned off."""

    class FinishedWatchdog(LocalWatchdog):
        def has_reverted(self, note: RevertNote) -> bool:
            return bool(note.name)

    power.power_off(TARGET_NODE)
    note_file("n").write(
        RevertNote(
            name="n", cluster=CLUSTER, fault="power-off", original=ProviderRevert(TARGET_NODE), watchdog="k3s-w2"
        )
    )
    assert revert_leftovers(CLUSTER, [], power, watchdog=FinishedWatchdog()).reverted == ["n: reverted by the watchdog"]
    assert is_off(api)
    assert leftover_notes() == ""


def refusal_reason(fault: Fault) -> str:
    return fault.prepare().obstacle


def test_target_selected_by_label_cannot_be_detached(power: HetznerPower) -> None:
    """Removing the selector would detach other servers too."""
    with serve_api(MemoryBackend(), TOKEN) as running:
        create_old_cluster(running)
        by_label = HetznerPower(running.token, running.endpoint, RecordingReporter(), timeout=20.0, pause=0.005)
        fault = inject_faults.create_fault(
            Injection(fault="detach", target=TARGET_NODE, after=0.0, duration=1.0),
            FaultContext(RUN, CLUSTER, {}, power=by_label),
        )
        assert "not a direct target" in refusal_reason(fault)


def test_server_unknown_to_provider_is_refused(context: FaultContext) -> None:
    assert "no machine" in refusal_reason(
        inject_faults.create_fault(
            Injection(fault="power-off", target="missing-node", after=0.0, duration=1.0), context
        )
    )


def test_server_that_is_already_off_is_refused(context: FaultContext, power: HetznerPower) -> None:
    power.power_off(TARGET_NODE)
    assert "already off" in refusal_reason(
        inject_faults.create_fault(Injection(fault="power-off", target=TARGET_NODE, after=0.0, duration=1.0), context)
    )


def test_injection_that_outlasts_its_timer_is_reverted_and_fails(
    context: FaultContext, api: HetznerStandIn, power: HetznerPower, monkeypatch: pytest.MonkeyPatch
) -> None:
    fault = inject_faults.create_fault(
        Injection(fault="power-off", target=TARGET_NODE, after=0.0, duration=1.0), context
    )
    real_power_off = power.power_off

    def delayed_power_off(server: str) -> None:
        until(lambda: leftover_notes() == "")
        real_power_off(server)

    monkeypatch.setattr(power, "power_off", delayed_power_off)
    fault.arm(0.5)
    with pytest.raises(FaultFailed, match="too late"):
        fault.inject()
    assert not is_off(api)


def test_revert_note_round_trips_without_token(power: HetznerPower) -> None:
    note = RevertNote(
        name="saved",
        cluster="cluster",
        fault="detach",
        original=ProviderRevert(TARGET_NODE, power.attachments(TARGET_NODE)),
    )
    note_file(note.name).write(note)
    path = note_file(note.name).path
    assert note_file(note.name).read() == note
    assert TOKEN not in path.read_text()
    path.write_text(json.dumps({"name": note.name}))
    assert note_file(note.name).read() is None


def test_provider_can_be_recreated_from_its_access_data(power: HetznerPower) -> None:
    access = power.spec()
    assert TOKEN not in repr(access)
    assert create_power_control(access, RecordingReporter()).has_machine(TARGET_NODE)
    with pytest.raises(ProviderFailed):
        create_power_control(replace(access, provider="another"), RecordingReporter())


def test_server_with_same_name_in_another_project_is_detected(power: HetznerPower, api: HetznerStandIn) -> None:
    """A rebuilt cluster reuses node names. The old token would power off the old servers."""
    server = not_none(client(api).servers.get_by_name(TARGET_NODE))
    drill = Drill(
        scenario="d",
        title="",
        steady_seconds=1.0,
        probes=(),
        injections=(Injection(fault="power-off", target=TARGET_NODE, after=0.0, duration=1.0),),
        needed=3,
        settle_seconds=60.0,
    )
    prepared = [FaultAssessment(affected_nodes=(TARGET_NODE,), needs_watchdog=True)]

    def find_mismatches(address: str) -> tuple[str, ...]:
        node = {
            "metadata": {"name": TARGET_NODE},
            "status": {"addresses": [{"type": "InternalIP", "address": address}]},
        }
        return find_mismatched_machines(power, drill, prepared, [NodeView.of(node)])

    assert find_mismatches(server.private_net[0].ip) == ()
    (message,) = find_mismatches("192.0.2.99")
    assert server.private_net[0].ip in message


def test_health_check_changes_only_in_its_timing(power: HetznerPower) -> None:
    assert power.health_checks(["of-another-cluster"]) == ()
    first, *others = power.health_checks([TARGET_NODE])
    faster = replace(first, interval=3, timeout=1, retries=2)
    assert faster != first
    power.set_health_check(faster)
    assert power.health_checks([TARGET_NODE]) == (faster, *others)
