"""A rebuild with a volume whose load is held back: the real plan, executor and gate steps, on the in-memory API."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

from drkit.cluster.kube.api import Object, list_items
from drkit.cluster.kube.client import connect
from drkit.common.errors import RestoreFailed
from drkit.common.waiting import poll
from drkit.restore.cutover.fencing import Fence
from drkit.restore.cutover.move_balancers import MoveBalancer
from drkit.restore.cutover.update_dns import UpdateDns
from drkit.restore.rebuild.pod_network import CheckPodNetwork
from drkit.sources.commands.dump_step import LoadDump
from drkit.steps.base import Step, StepCall
from drkit.steps.executor import PlanExecutor
from drkit.steps.request import RestoreRequest
from drkit.steps.restore_journal import RestoreEntry, StatusEntry
from drkit.steps.results import GivenUp, StepResult
from drkit.target.gate.admission_policy import store_gate
from drkit.target.gate.keeper import gatekeeper, planned_data
from drkit.target.gate.model import Gate, GateStage
from drkit.target.gate.rebuild_steps import OpenGate, ReleaseReadyPods
from drkit.vault.points.descriptor import SourceEntry
from tests.support.builders import source
from tests.support.kube.api_server import DEPLOYMENTS, GATE_KINDS, MemoryApi, memory_api, resource
from tests.support.kube.gate_objects import cluster_role, held, held_in_cluster, mounts, pod_of, workload
from tests.support.restore.planning import REFERENCE, config, make_backup, plan_restore, reference_sources
from tests.support.restore.step_runner import FakeStep, StepRunner

RBAC = "rbac.authorization.k8s.io"
CLUSTER_ROLES = resource("clusterroles", "ClusterRole", RBAC, namespaced=False)
CLUSTER_BINDINGS = resource("clusterrolebindings", "ClusterRoleBinding", RBAC, namespaced=False)
ROLE_BINDINGS = resource("rolebindings", "RoleBinding", RBAC)
ARCHIVE = "volumes/shop/archive"
TRAFFIC = {"balancer", "dns"}
REAL = (ReleaseReadyPods, OpenGate)
WITHOUT_EFFECT = (Fence, CheckPodNetwork, MoveBalancer, UpdateDns, LoadDump)
"""These decide for themselves when they start."""


PODS: dict[str, Object] = {
    "web": {},
    "wiki": mounts("pages"),
    "cloud": mounts("pages", "archive"),
    "sql": mounts("tables"),
    **{name: {"serviceAccountName": name} for name in ("flux", "operator", "scaler", "ingress", "neighbor")},
}
EARLY = {"web", "wiki", "sql", "ingress", "neighbor"}


def add_permissions(api: MemoryApi) -> None:
    """Let ``operator`` and ``scaler`` change the shop's workloads, ``neighbor`` others, and ``ingress`` none."""
    for role, verb in (("write", "patch"), ("read", "list")):
        rule = {"apiGroups": ["apps"], "resources": ["deployments"], "verbs": [verb]}
        api.add(CLUSTER_ROLES, {"metadata": {"name": role}, "rules": [rule]})

    flux_role, flux_binding = cluster_role("shop/flux", "kustomize.toolkit.fluxcd.io", "*", "*")
    api.add(CLUSTER_ROLES, flux_role)
    api.add(CLUSTER_BINDINGS, flux_binding)

    bindings = {"operator": ("write", ""), "scaler": ("write", "shop"), "neighbor": ("write", "blog")}
    for account, (role, namespace) in {**bindings, "ingress": ("read", "")}.items():
        binding = {
            "metadata": {"name": account, **({"namespace": namespace} if namespace else {})},
            "roleRef": {"kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "ServiceAccount", "namespace": "shop", "name": account}],
        }
        api.add(ROLE_BINDINGS if namespace else CLUSTER_BINDINGS, binding)


class Rebuild:
    """A restore whose loads of ``ARCHIVE`` and any other volume named ``archive`` end when ``finish_load`` is set."""

    def __init__(self, api: MemoryApi, patch: pytest.MonkeyPatch) -> None:
        self.api = api
        self.client = connect(api.access)
        self._patch = patch
        self.finish_load = threading.Event()
        self.load_fails = False
        self.started: set[str] = set()
        self.runner: StepRunner

        patch.setattr("drkit.steps.early_start.ASK_AGAIN_SECONDS", 0.0)
        patch.setattr("drkit.steps.executor._POLL_SECONDS", 0.02)
        patch.setattr(FakeStep, "work", defaultdict(lambda: lambda _: None))
        for step_class in WITHOUT_EFFECT:
            patch.setattr(step_class, "run", lambda *_: None)
            patch.setattr(step_class, "stakes", ())

    def plan(self, *, server: str = "sql", further: Sequence[SourceEntry] = (), **options: Any) -> None:
        dump = {"entry": {"workload": f"shop/{server}", "preset": "mariadb"}, "claims": ["tables"]}
        volumes = source(ARCHIVE, details={"bytes": 200 * 10**9}), source("volumes/shop/pages")
        sources = [*reference_sources(), *volumes, *further, source(f"command/shop/{server}", details=dump)]
        settings = config(**REFERENCE)
        plan = plan_restore(settings, make_backup(sources), RestoreRequest(target="new-cluster", **options))
        loads = tuple({type(step) for step in plan.steps if step.id in plan.background})
        for step_class in loads:
            self._patch.setattr(step_class, "run", lambda _, call: self._load(call))

        def fake(step: Step) -> Step:
            is_kept = isinstance(step, (*REAL, *WITHOUT_EFFECT, *loads))
            return step if is_kept else FakeStep(name=step.id, needs=step.needs, awaits=step.awaits)

        plan = plan.replace(steps=tuple(map(fake, plan.steps)))
        self.runner = StepRunner(plan, sources, config=settings, api=self.client)

    @contextmanager
    def attempt(self) -> Iterator[Future[None]]:
        """Run the steps that are not done. The load ends with the block."""
        context = self.runner.context
        with context.stack, ThreadPoolExecutor(1) as pool:
            try:
                yield pool.submit(PlanExecutor(context, self._record).run, context.plan.steps)
            finally:
                self.finish_load.set()

    @property
    def done(self) -> set[str]:
        return set(self.runner.context.results)

    @property
    def running(self) -> set[str]:
        return PODS.keys() - held_in_cluster(self.client)

    def wait_for_steps(self, *steps: str) -> None:
        assert poll(lambda: self.done >= set(steps), seconds=20, interval=0.01), set(steps) - self.done

    def wait_for_note(self, step: str) -> str:
        """Return the reason that the user is given for a step that has declined to start more than once."""
        notes: list[str] = self.runner.context.reporter.notes  # type: ignore[attr-defined]
        note = poll(lambda: next((text for text in notes if text.startswith(f"{step} waits")), ""), seconds=20)
        assert note
        return note

    def _record(self, entry: RestoreEntry) -> None:
        if isinstance(entry, StatusEntry):
            self.started.add(entry.step)

    def _load(self, call: StepCall) -> None:
        if call.step.source.endswith("/archive"):
            assert self.finish_load.wait(60)
            if self.load_fails:
                raise RestoreFailed("the disk is full")


@pytest.fixture
def rebuild(monkeypatch: pytest.MonkeyPatch) -> Iterator[Rebuild]:
    with memory_api() as api:
        api.resources += [*GATE_KINDS, resource("secrets", "Secret"), CLUSTER_ROLES, CLUSTER_BINDINGS, ROLE_BINDINGS]
        add_permissions(api)
        for name, pod in PODS.items():
            api.add(DEPLOYMENTS, workload(f"shop/{name}", **pod))

        store_gate(connect(api.access), Gate(stage=GateStage.REBUILDING))
        yield Rebuild(api, monkeypatch)


def test_sites_get_their_traffic_before_a_large_volume_is_loaded(rebuild: Rebuild) -> None:
    rebuild.plan()
    with rebuild.attempt() as attempt:
        rebuild.wait_for_steps(*TRAFFIC, "release shop/pages")
        assert rebuild.running == EARLY
        assert not rebuild.started & {"release-pods", "objects"}
    attempt.result()
    assert rebuild.running == PODS.keys()
    assert rebuild.done == {step.id for step in rebuild.runner.context.plan.steps}


def test_small_application_starts_while_large_volumes_have_all_transfer_slots(rebuild: Rebuild) -> None:
    large = [source(f"volumes/film-{number}/archive", details={"bytes": 10**11}) for number in range(6)]
    rebuild.api.add(DEPLOYMENTS, workload("zine/zine", **mounts("pages")))
    rebuild.plan(further=[*large, source("volumes/zine/pages")])

    with rebuild.attempt() as attempt:
        rebuild.wait_for_steps(*TRAFFIC, "release zine/pages")
        held_pods = held_in_cluster(rebuild.client)

        assert "cloud" in held_pods
        assert "zine" not in held_pods
        assert "load-volume film-5/archive" not in rebuild.started
    attempt.result()


def test_live_cluster_is_switched_off_only_after_the_last_load(rebuild: Rebuild) -> None:
    rebuild.plan(switch_off=True)
    with rebuild.attempt() as attempt:
        assert "--switch-off" in rebuild.wait_for_note("fence")
        assert not rebuild.running
        assert "fence" not in rebuild.started
    attempt.result()


def test_database_server_waits_for_a_volume_that_it_mounts(rebuild: Rebuild) -> None:
    rebuild.plan(server="cloud")
    with rebuild.attempt() as attempt:
        rebuild.wait_for_note("load-dump shop/cloud")
        assert not rebuild.started & {"load-dump shop/cloud", "fence"}
    attempt.result()


@pytest.mark.parametrize(("result", "starts"), [(StepResult(), True), (GivenUp(sources=(ARCHIVE,)), False)])
def test_storage_driver_waits_only_for_its_own_volume(rebuild: Rebuild, result: StepResult, *, starts: bool) -> None:
    role, binding = cluster_role("shop/driver", "", "persistentvolumes", "create")
    rebuild.api.add(CLUSTER_ROLES, role)
    rebuild.api.add(CLUSTER_BINDINGS, binding)
    rebuild.api.add(DEPLOYMENTS, workload("shop/driver", serviceAccountName="driver", **mounts("archive")))
    rebuild.plan()
    context = rebuild.runner.context
    (load,) = (step for step in context.plan.steps if step.source == ARCHIVE)

    with context.stack:
        keeper = gatekeeper(rebuild.runner.call(load))
        before = keeper.change(lambda gate: gate.awaiting(planned_data(context)))
        context.results = {load.id: result}
        after = keeper.change(lambda gate: gate)

    assert held(before, rebuild.client) - held(after, rebuild.client) == ({"driver"} if starts else set())


def test_rehearsal_starts_workloads_early(rebuild: Rebuild) -> None:
    rebuild.plan(expires="2026-03-02T00:00:00Z")
    with rebuild.attempt() as attempt:
        rebuild.wait_for_steps("release shop/pages")
        assert rebuild.running == EARLY
    attempt.result()
    assert not rebuild.started & {*TRAFFIC, "fence"}


def test_failed_load_ends_the_attempt_and_the_next_one_completes_it(rebuild: Rebuild) -> None:
    rebuild.load_fails = True
    rebuild.finish_load.set()
    rebuild.plan()
    with rebuild.attempt() as attempt, pytest.raises(RestoreFailed, match="the disk is full"):
        attempt.result(20)
    assert rebuild.running == EARLY
    assert rebuild.done >= TRAFFIC
    rebuild.load_fails = False
    with rebuild.attempt() as attempt:
        attempt.result(20)
    assert rebuild.running == PODS.keys()
    assert rebuild.done >= TRAFFIC


def test_volume_that_is_given_up_keeps_its_pods_at_the_gate(rebuild: Rebuild) -> None:
    rebuild.plan(give_up=(ARCHIVE,))
    with rebuild.attempt() as attempt:
        attempt.result(20)
    assert PODS.keys() - rebuild.running == {"cloud"}

    policies = [obj for *_, obj in rebuild.api.history if obj["kind"] == "ValidatingAdmissionPolicy"]
    gates = [Gate.model_validate_json(policy["metadata"]["annotations"]["drkit.dev/gate"]) for policy in policies]
    assert len(gates) > 1
    assert all("cloud" in held(gate, rebuild.client) for gate in gates)


def test_only_waiting_pods_that_come_back_are_replaced_when_the_gate_opens(rebuild: Rebuild) -> None:
    replicas = workload("shop/web-5d4f9", "ReplicaSet")
    job = workload("shop/migrate", "Job")
    claim_owner = workload("shop/index", "StatefulSet", volumes=[{"name": "data", "ephemeral": {}}])
    pods = resource("pods", "Pod")
    rebuild.api.resources.append(pods)
    for pod in (pod_of(replicas, "waits"), pod_of(replicas, "runs", node="k3s-w1"), pod_of(job, "waits")):
        rebuild.api.add(pods, pod)
    rebuild.api.add(pods, pod_of(claim_owner, "0"))
    rebuild.plan()

    with rebuild.attempt() as attempt:
        rebuild.finish_load.set()
        attempt.result()

    remaining = list_items(rebuild.client, "/api/v1/pods")
    assert {pod["metadata"]["name"] for pod in remaining} == {"web-5d4f9-runs", "migrate-waits", "index-0"}
