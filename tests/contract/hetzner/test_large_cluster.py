"""150 nodes are lost and restored through the stand-in for Hetzner's API, which enforces the rate limit.

The plan, the executor and every step that sends a request to Hetzner are the real ones. The machines exist only in
memory: they answer the scripts of the step ``server``, and the steps that install and start k3s do nothing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from drkit.cli.restore_output import format_plan
from drkit.cluster.nodes import inventory
from drkit.common.process import Completed
from drkit.config.model import Config
from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.report import PlanPreview
from drkit.steps.base import RestorePlan
from drkit.steps.request import RestoreRequest
from drkit.target import machines as target_machines
from drkit.target.providers import factory, first_boot
from drkit.target.providers.hetzner.project import read_project, select_cluster_resources
from drkit_lab.hetzner_api import resource_handlers, server_handlers
from drkit_lab.hetzner_api.error_responses import RateLimit
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from drkit_lab.hetzner_api.project_state import ReservedAddresses
from tests.support.builders import source
from tests.support.hetzner.hetzner_memory import MemoryBackend
from tests.support.hetzner.old_cluster import KEY
from tests.support.hetzner.restore_steps import hetzner
from tests.support.k3s.hetzner_k3s import POOL
from tests.support.restore.planning import CONTROL_PLANE, make_backup, plan_restore, reference_sources
from tests.support.restore.step_runner import FakeStep, make_backups, make_config, run_plan
from tests.support.waiting import until

MASTERS = [f"shop-master{number}" for number in (1, 2, 3)]
WORKERS = [f"shop-pool-{pool}-worker{number}" for pool, size in (("web", 100), ("db", 47)) for number in range(size)]
AUTOSCALED = [f"{POOL}-{0x1F3A5C7E9B2D4F60 + number:x}" for number in range(74)]
_AT_HETZNER = {"network", "server", "firewalls", "fence", "balancer", "dns"}
_BOOT_SECONDS = 20.0


class ManyMachines(MemoryBackend):
    """Takes its addresses from the range for benchmarks (RFC 2544)."""

    def reserve(self, name: str) -> ReservedAddresses:  # noqa: ARG002 - addresses are sequential
        address = "198.18.{}.{}".format(*divmod(next(self._numbers), 256))
        return ReservedAddresses(address, address)


@pytest.fixture
def machines() -> MemoryBackend:
    return ManyMachines()


class MemoryMachine:
    """Takes the place of an SSH connection to a new server."""

    def __init__(self, name: str, address: str, _: object) -> None:
        self.name = name
        self.address = address
        self._key = first_boot.generate_host_key().public

    def run(self, _: Sequence[str], **__: object) -> Completed:
        return Completed(0, self._key.encode(), "")

    def inspect(self) -> dict[str, Any]:
        return {"interfaces": [{"name": "eth0", "addresses": [self.address]}]}

    def close(self) -> None: ...


def build_old_cluster(api: HetznerStandIn) -> dict[str, Any]:
    """Create servers without a private network, and a load balancer that selects the workers. Return the topology."""
    names = [*MASTERS, *WORKERS]
    with api.project.lock:
        for name in names:
            body = {"name": name, "server_type": "cx23", "image": "debian-13", "location": "nbg1"}
            labels = {"role": "master" if name in MASTERS else "worker"}
            server_handlers.create_server(api.project, {**body, "labels": labels})

        check = {"protocol": "tcp", "port": 80, "interval": 15, "timeout": 10, "retries": 3}
        service = {"protocol": "tcp", "listen_port": 80, "destination_port": 80, "proxyprotocol": False}
        balancer = {
            "name": "shop",
            "load_balancer_type": "lb31",
            "location": "nbg1",
            "services": [{**service, "health_check": check}],
            "targets": [{"type": "label_selector", "label_selector": {"selector": "role=worker"}}],
        }
        resource_handlers.create_balancer(api.project, balancer)
        resource_handlers.add_zone(api.project, "shop.example")

    until(lambda: _is_idle(api))
    return {
        "nodes": nodes(names),
        "hetzner": select_cluster_resources(read_project(api.token, api.endpoint), names, ()),
    }


def nodes(names: Sequence[str]) -> list[dict[str, Any]]:
    return [{"name": name, "labels": CONTROL_PLANE if name in MASTERS else {}, "addresses": []} for name in names]


def _is_idle(api: HetznerStandIn) -> bool:
    with api.project.lock:
        api.project.advance()
        return all(action.status != "running" for action in api.project.actions.values())


def plan_for(config: Config, topology: Mapping[str, Any], **options: Any) -> RestorePlan:
    files = [source(f"server-files/{node['name']}", vault="cluster") for node in topology["nodes"]]
    backup = replace(make_backup([*reference_sources()[:3], *files]), topology=topology)
    return plan_restore(config, backup, RestoreRequest(target="new", **options))


@pytest.mark.release
def test_150_nodes_need_at_most_1500_requests(
    api: HetznerStandIn, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A server starts in 20 s. ``speed`` shortens that, drkit's pause and the limit's refill alike."""
    speed = 20
    topology = build_old_cluster(api)
    with api.project.lock:
        for server in list(api.project.resources["servers"].values()):
            server_handlers.delete_server(api.project, server)
    until(lambda: _is_idle(api))
    (tmp_path / "key.pub").write_text(KEY)
    target = {"provider": "hetzner", "ssh": {"key": tmp_path / "key"}, "dns": ["shop.example"]}
    # Behind a jump host, the old addresses are not probed.
    config = make_config(cluster={"ssh": {"jump": "unused"}}, targets={"new": target})
    plan = plan_for(config, topology)
    steps = [s if s.action in _AT_HETZNER else FakeStep(name=s.id, needs=s.needs) for s in plan.steps]
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(FakeStep, "work", defaultdict(lambda: lambda _: None))
    monkeypatch.setattr(Backups, "topology", lambda *_: topology)
    monkeypatch.setattr(factory, "create_provider", lambda *_: hetzner(api, pause=1 / speed, timeout=600))
    monkeypatch.setattr(target_machines, "SshNode", MemoryMachine)
    monkeypatch.setattr(inventory, "inspect_machine", MemoryMachine.inspect)
    api.project.injected.seconds = _BOOT_SECONDS / 2 / speed
    api.project.injected.rate_limit = limit = RateLimit(refill_seconds=1 / speed)
    api.requests.clear()

    report = run_plan(plan.replace(steps=tuple(steps), sources=()), make_backups(config))

    assert {step.status for step in report.steps} == {"done"}
    servers = api.project.resources["servers"].values()
    assert [server["status"] for server in servers] == ["running"] * 150
    assert all(server["public_net"]["firewalls"] for server in servers)
    assert not any(first_boot.BOOTSTRAP_KEY_LABEL in server["labels"] for server in servers)
    (balancer,) = api.project.resources["load_balancers"].values()
    assert len(list(api.project.target_addresses(balancer))) == len(WORKERS)
    print(f"{len(api.requests)} requests")  # noqa: T201 - the figure in the documentation
    assert (len(api.requests) <= 1500, limit.refused) == (True, 0), len(api.requests)


def test_requests_beyond_the_limit_are_refused_and_repeated(api: HetznerStandIn) -> None:
    api.project.injected.rate_limit = limit = RateLimit(size=2, refill_seconds=0.2)
    provider = hetzner(api)
    until(lambda: not provider.running_machines("any") and limit.refused)


def autoscaled(*with_volumes: str, static: Sequence[str] = WORKERS) -> dict[str, Any]:
    autoscaler = {"pools": [POOL], "nodes_with_volumes": list(with_volumes)}
    return {"nodes": nodes([*MASTERS, *static, *AUTOSCALED]), "autoscaler": autoscaler}


def agents(topology: Mapping[str, Any], **options: Any) -> set[str]:
    plan = plan_for(make_config(targets={"new": {"provider": "hetzner"}}), topology, **options)
    return {machine.name for machine in plan.machines if machine.role == "agent"}


def test_autoscaled_nodes_are_created_only_if_the_data_needs_them() -> None:
    assert agents(autoscaled()) == set(WORKERS)
    assert agents(autoscaled(AUTOSCALED[5])) == {*WORKERS, AUTOSCALED[5]}
    assert agents(autoscaled(static=())) == {AUTOSCALED[0]}
    assert agents(autoscaled(static=()), expires="2030-01-01T00:00:00Z") == set(AUTOSCALED)


def test_plan_has_one_line_for_each_pool() -> None:
    plan = plan_for(make_config(targets={"new": {"provider": "hetzner"}}), autoscaled())
    lines = format_plan(PlanPreview(**dict(plan)), brief=True)
    assert len(plan.steps) > 750
    assert len(lines) < 70
    for text in (
        "join shop-pool-web-worker* (100 nodes)",
        "files of node shop-pool-db-worker* (47 nodes)",
        "join shop-master2",
    ):
        assert sum(text in line for line in lines) == 1
    assert f"note: {POOL}-*: 74 of the nodes are left to the autoscaler, which starts last" in lines
    (fence,) = (step for step in plan.steps if step.id == "fence")
    assert "autoscaler" in fence.needs  # and no workload resumes before the fence
