"""Faults that use the provider, tested against the Hetzner API stand-in with a local watchdog."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, NoReturn

import pytest

from drkit.cluster.local import LocalNode
from drkit.drill.facts import strangers
from drkit.drill.faults import armed, find, notes
from drkit.drill.faults.clean import clean
from drkit.drill.faults.means import Means
from drkit.drill.faults.port import Prepared
from drkit.drill.faults.watchdog import HostWatchdog, LocalWatchdog
from drkit.drill.record import NOTHING_LEFT
from drkit.drill.values import Drill, Injection
from drkit.errors import FaultFailed, NodeUnreachable, PreflightFailed, ProviderFailed
from drkit.lab.hcloud.memory import MemoryMachines
from drkit.lab.hcloud.serve import serving
from drkit.providers.hcloud.power import HetznerPower
from drkit.providers.power import Recall, power_of, recall_from_json
from tests.contract.fault_suite import LONG, FaultSuite
from tests.contract.faults.conftest import RUN
from tests.contract.hetzner.steps import TOKEN
from tests.lab.processes import command_line
from tests.lab.waiting import until
from tests.old_cluster import Heard, build, client, there

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from drkit.drill.faults.port import Fault
    from drkit.lab.hcloud.serve import StandIn
    from tests.contract.fault_suite import Make, There

CLUSTER, HIT = "of-the-test", "k3s-w1"


@pytest.fixture
def api() -> Iterator[StandIn]:
    """Serve the reference cluster, with load balancer targets listed by name."""
    with serving(MemoryMachines(), TOKEN) as running:
        build(running, by_label=False)
        yield running


@pytest.fixture
def power(api: StandIn) -> HetznerPower:
    """Return a client that polls often, because the stand-in's actions finish quickly."""
    return HetznerPower(api.token, api.endpoint, Heard(), patience=20.0, pause=0.005)


@pytest.fixture
def means(power: HetznerPower) -> Means:
    """Return a fault context with a local watchdog."""
    return Means(RUN, CLUSTER, {}, power=power, watchdog=LocalWatchdog())


def remaining() -> str:
    """Return the names of all revert notes, whether or not a watchdog holds them."""
    return " ".join(sorted(file.name for file in notes.path_of("").parent.glob("*")))


def is_off(api: StandIn) -> bool:
    """Check the server's status independently, with the hcloud library."""
    return bool(there(client(api).servers.get_by_name(HIT)).status == "off")


def is_detached(api: StandIn) -> bool:
    """Check the load balancer's targets independently, with the hcloud library."""
    targets = there(client(api).load_balancers.get_by_name("k3s-lb")).targets
    return there(client(api).servers.get_by_name(HIT)).id not in {target.server.id for target in targets}


class AtProvider(FaultSuite):
    """Tests for every provider fault. Subclasses define ``kind``, ``power_method`` and ``effect``."""

    kind: ClassVar[str]
    does: ClassVar[str]
    """The provider method that injects the fault."""

    def effect(self, api: StandIn) -> bool:
        """Return whether the fault is in effect."""
        raise NotImplementedError

    @pytest.fixture
    def make(self, means: Means) -> Make:
        return lambda: find.make(Injection(self.kind, HIT, 0.0, 1.0), means)

    @pytest.fixture
    def there(self, api: StandIn) -> There:
        """Observe the effect through a separate client."""
        return lambda: self.effect(api)

    @pytest.fixture
    def remains(self) -> Callable[[], str]:
        return remaining

    @pytest.fixture
    def no_op(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Make the provider accept the request without acting on it."""
        monkeypatch.setattr(HetznerPower, self.does, lambda *_: None)

    def test_it_is_told_apart(self, make: Make) -> None:
        assert make().prepare().watched

    def test_without_a_watchdog_it_needs_force(self, means: Means, there: There, power: HetznerPower) -> None:
        """If forced, the fault is reverted by drkit's next run."""
        injection = Injection(self.kind, HIT, 0.0, 1.0)
        with pytest.raises(PreflightFailed, match="no watchdog would revert it"):
            find.make(injection, replace(means, watchdog=None)).arm(LONG)
        assert remaining() == ""
        fault = find.make(injection, replace(means, watchdog=None, unwatched=True))
        assert "only this or the next drkit run" in fault.arm(LONG)
        fault.inject()
        assert there()
        assert len(clean(CLUSTER, [], power).done) == 1
        assert not there()
        assert remaining() == ""

    def test_the_next_run_cleans_it(self, make: Make, means: Means, there: There, power: HetznerPower) -> None:
        fault = make()
        fault.arm(LONG)
        fault.inject()
        assert clean("another-cluster", [], power).done == []
        assert len(clean(CLUSTER, []).failed) == 1
        assert there()
        cleaned = clean(CLUSTER, [], power, watchdog=means.watchdog)
        assert cleaned.failed == []
        assert len(cleaned.done) == 1
        assert not there()
        assert remaining() == ""
        assert clean(CLUSTER, [], power).done == []

    def test_kill_9_leaves_it_to_the_watchdog(self, api: StandIn, there: There) -> None:
        script = (
            "import sys, time\n"
            "from drkit.drill.faults import find\n"
            "from drkit.drill.faults.means import Means\n"
            "from drkit.drill.faults.watchdog import LocalWatchdog\n"
            "from drkit.drill.values import Injection\n"
            "from drkit.observe.progress import PlainReporter\n"
            "from drkit.providers.hcloud.power import HetznerPower\n"
            "power = HetznerPower(sys.stdin.readline().strip(), sys.argv[1], PlainReporter(), pause=0.01)\n"
            "means = Means(sys.argv[3], 'of-the-test', {}, power=power, watchdog=LocalWatchdog())\n"
            "fault = find.make(Injection(sys.argv[2], 'k3s-w1', 0, 1), means)\n"
            "said = fault.arm(6.0)\n"
            "fault.inject()\n"
            "print(said.split()[1], flush=True)\n"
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
        assert there()
        os.killpg(child.pid, signal.SIGKILL)
        child.communicate()
        assert not any(TOKEN in word for word in command_line(watchdog))
        assert TOKEN.encode() not in Path(f"/proc/{watchdog}/environ").read_bytes()
        until(lambda: not there())
        until(lambda: not Path(f"/proc/{watchdog}").exists())
        assert remaining() == ""


def test_a_watchdog_has_to_reach_the_provider(power: HetznerPower, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(armed, "missing", lambda *_: "")  # the test may not run as root
    note = notes.Note("n", CLUSTER, "power-off", Recall(HIT), "elsewhere")
    watchdog = HostWatchdog(LocalNode("elsewhere"))
    assert watchdog.lacks(note, power) == ""
    remote = power.remotely(note.recall)
    assert remote is not None
    monkeypatch.setattr(power, "revert_script", lambda _: replace(remote, address="http://127.0.0.1:1/v1"))
    assert "cannot reach http://127.0.0.1:1/v1" in watchdog.lacks(note, power)


class TestPowerOff(AtProvider):

    kind = "power-off"
    does = "power_off"

    def effect(self, api: StandIn) -> bool:
        return is_off(api)

    def test_one_that_is_still_on_its_way_is_undone_as_well(self, make: Make, api: StandIn) -> None:
        """The status is "running" until the action ends. Trusting it would leave the server off."""
        fault = make()
        fault.arm(LONG)
        api.project.trouble.seconds = 1.0
        impatient = HetznerPower(api.token, api.endpoint, Heard(), patience=0.1, pause=0.005)
        with pytest.raises(ProviderFailed, match="is still running"):
            impatient.power_off(HIT)
        assert not is_off(api)
        assert "is powered on again" in fault.undo()
        assert not is_off(api)
        assert remaining() == ""

    def test_one_that_somebody_else_ended_is_told_apart(self, make: Make, power: HetznerPower) -> None:
        """The fault ended at an unknown time, so the drill measured a shorter one."""
        fault = make()
        fault.arm(LONG)
        fault.inject()
        power.power_on(HIT)
        assert fault.undo() == NOTHING_LEFT


class TestDetach(AtProvider):

    kind = "detach"
    does = "detach"

    def effect(self, api: StandIn) -> bool:
        return is_detached(api)

    def test_it_comes_back_as_it_was(self, make: Make, api: StandIn) -> None:
        before = there(client(api).load_balancers.get_by_name("k3s-lb")).targets
        fault = make()
        fault.arm(LONG)
        fault.inject()
        fault.undo()
        after = there(client(api).load_balancers.get_by_name("k3s-lb")).targets
        assert {(target.server.id, target.use_private_ip) for target in before} == {
            (target.server.id, target.use_private_ip) for target in after
        }


def test_another_host_watches_where_the_named_one_is_hit(power: HetznerPower) -> None:
    named, worker, server = (LocalNode(name) for name in ("k3s-w2", "k3s-w1", "k3s-mgr"))
    watchdog = HostWatchdog(named, [server, worker])
    assert (watchdog.host("k3s-w1"), watchdog.host("k3s-w2")) == ("k3s-w2", "k3s-mgr")
    both = watchdog.sparing(["k3s-w2", "k3s-mgr"])
    assert (both.host("k3s-mgr"), both.host("k3s-w1")) == ("k3s-w1", "")
    note = notes.Note("n", CLUSTER, "power-off", Recall("k3s-w1"), both.host("k3s-w1"))
    assert "and all of its fallbacks" in both.lacks(note, power)


def test_a_watchdog_that_is_dead_keeps_nobody_from_cleaning(api: StandIn, power: HetznerPower) -> None:
    """No timer fires in this case, so the next run has to revert the fault."""

    class UnreachableNode(LocalNode):
        def _start(self, *_what: object) -> NoReturn:
            raise NodeUnreachable(f"{self.name} does not answer")

    power.power_off(HIT)
    notes.write(notes.Note("n", CLUSTER, "power-off", Recall(HIT), "k3s-w2"))
    dead = HostWatchdog(UnreachableNode("k3s-w2"))
    cleaned = clean(CLUSTER, [], power, watchdog=dead)
    assert [message.partition(";")[0] for message in cleaned.done] == ["n: k3s-w1 is powered on again"]
    assert "revert timer on k3s-w2 is still armed: k3s-w2 does not answer" in cleaned.done[0]
    assert not cleaned.failed
    assert not is_off(api)
    power.power_off(HIT)  # the owner does this on purpose, days later
    again = clean(CLUSTER, [], power, watchdog=dead)
    assert not again.done + again.failed
    assert clean(CLUSTER, [], power, watchdog=HostWatchdog(LocalNode("k3s-w2"))).done
    assert is_off(api)
    assert not notes.all_of(CLUSTER)


def test_what_a_watchdog_undid_is_not_undone_again(api: StandIn, power: HetznerPower) -> None:
    """A stale note must not start a server that its owner has since turned off."""

    class FinishedWatchdog(LocalWatchdog):
        def has_undone(self, note: notes.Note) -> bool:
            return bool(note.name)

    power.power_off(HIT)
    notes.write(notes.Note("n", CLUSTER, "power-off", Recall(HIT), "k3s-w2"))
    assert clean(CLUSTER, [], power, watchdog=FinishedWatchdog()).done == ["n: reverted by the watchdog"]
    assert is_off(api)
    assert remaining() == ""


def refused(fault: Fault) -> str:
    return fault.prepare().impossible


def test_a_target_by_label_cannot_be_taken_away(power: HetznerPower) -> None:
    """Removing the selector would detach other servers too."""
    with serving(MemoryMachines(), TOKEN) as running:
        build(running)
        by_label = HetznerPower(running.token, running.endpoint, Heard(), patience=20.0, pause=0.005)
        fault = find.make(Injection("detach", HIT, 0.0, 1.0), Means(RUN, CLUSTER, {}, power=by_label))
        assert "not a direct target" in refused(fault)


def test_a_machine_that_the_provider_does_not_have(means: Means) -> None:
    assert "no machine" in refused(find.make(Injection("power-off", "nobody", 0.0, 1.0), means))


def test_a_machine_that_is_off_cannot_be_powered_off(means: Means, power: HetznerPower) -> None:
    power.power_off(HIT)
    assert "already off" in refused(find.make(Injection("power-off", HIT, 0.0, 1.0), means))


def test_what_comes_after_its_time_is_undone(
    means: Means, api: StandIn, power: HetznerPower, monkeypatch: pytest.MonkeyPatch
) -> None:
    fault = find.make(Injection("power-off", HIT, 0.0, 1.0), means)
    real_power_off = power.power_off

    def delayed_power_off(server: str) -> None:
        until(lambda: remaining() == "")
        real_power_off(server)

    monkeypatch.setattr(power, "power_off", delayed_power_off)
    fault.arm(0.5)
    with pytest.raises(FaultFailed, match="too late"):
        fault.inject()
    assert not is_off(api)


def test_reset_goes_by_the_api(power: HetznerPower, api: StandIn) -> None:
    power.reset(HIT)
    assert not is_off(api)
    assert power.has(HIT)
    assert "reset_server" in {
        action.command for action in client(api).servers.get_actions(there(client(api).servers.get_by_name(HIT)))
    }


def test_a_recall_survives_json(power: HetznerPower) -> None:
    recall = Recall(HIT, power.leads(HIT))
    text = json.dumps(recall.as_json())
    assert recall_from_json(json.loads(text)) == recall
    assert TOKEN not in text
    with pytest.raises(ValueError, match="invalid revert description"):
        recall_from_json({"server": HIT})


def test_the_way_leads_to_the_same(power: HetznerPower) -> None:
    access = power.way()
    assert TOKEN not in repr(access)
    assert power_of(access, Heard()).has(HIT)
    with pytest.raises(ProviderFailed):
        power_of(replace(access, provider="another"), Heard())


def test_a_machine_of_the_same_name_in_another_project_is_a_stranger(power: HetznerPower, api: StandIn) -> None:
    """A rebuilt cluster reuses node names. The old token would power off the old servers."""
    server = there(client(api).servers.get_by_name(HIT))
    drill = Drill("d", "", 1.0, (), (Injection("power-off", HIT, 0.0, 1.0),), 3, 60.0)
    prepared = [Prepared(hits=(HIT,), watched=True)]

    def find_mismatches(address: str) -> tuple[str, ...]:
        node = {"metadata": {"name": HIT}, "status": {"addresses": [{"type": "InternalIP", "address": address}]}}
        return strangers(power, drill, prepared, [node])

    assert find_mismatches(server.private_net[0].ip) == ()
    (message,) = find_mismatches("192.0.2.99")
    assert server.private_net[0].ip in message
