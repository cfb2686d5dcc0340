"""150 nodes are lost and restored through the stand-in for Hetzner's API, which enforces the rate limit.

The plan, the executor and every step that sends a request to Hetzner are the real ones. The machines exist only in
memory: they answer the scripts of the step ``server``, and the steps that install and start k3s do nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import pytest

from drkit.cli.restore_output import format_plan
from drkit.config.model import Config
from drkit.restore.engine.report import PlanPreview
from drkit.steps.base import RestorePlan
from drkit.steps.request import RestoreRequest
from drkit_lab.hetzner_api.error_responses import RateLimit
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from drkit_lab.hetzner_api.project_state import ReservedAddresses
from tests.support.builders import source
from tests.support.hetzner.hetzner_memory import MemoryBackend
from tests.support.hetzner.restore_steps import hetzner
from tests.support.k3s.hetzner_k3s import POOL
from tests.support.restore.planning import CONTROL_PLANE, make_backup, plan_restore, reference_sources
from tests.support.restore.step_runner import make_config
from tests.support.waiting import until

MASTERS = [f"shop-master{number}" for number in (1, 2, 3)]
WORKERS = [f"shop-pool-{pool}-worker{number}" for pool, size in (("web", 100), ("db", 47)) for number in range(size)]
AUTOSCALED = [f"{POOL}-{0x1F3A5C7E9B2D4F60 + number:x}" for number in range(74)]


class ManyMachines(MemoryBackend):
    """Takes its addresses from the range for benchmarks (RFC 2544)."""

    def reserve(self, name: str) -> ReservedAddresses:  # noqa: ARG002 - addresses are sequential
        address = "198.18.{}.{}".format(*divmod(next(self._numbers), 256))
        return ReservedAddresses(address, address)


@pytest.fixture
def machines() -> MemoryBackend:
    return ManyMachines()


def nodes(names: Sequence[str]) -> list[dict[str, Any]]:
    return [{"name": name, "labels": CONTROL_PLANE if name in MASTERS else {}, "addresses": []} for name in names]


def plan_for(config: Config, topology: Mapping[str, Any], **options: Any) -> RestorePlan:
    files = [source(f"server-files/{node['name']}", vault="cluster") for node in topology["nodes"]]
    backup = replace(make_backup([*reference_sources()[:3], *files]), topology=topology)
    return plan_restore(config, backup, RestoreRequest(target="new", **options))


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
