"""What the steps of a restore tell the user about pods that cannot start, and about an external datastore."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster import k3s
from drkit.cluster.k3s import DatastoreType
from drkit.cluster.kube.client import connect
from drkit.cluster.kube.resources import PODS
from drkit.cluster.nodes.datastore_type import bootstrap_key_for
from drkit.common.errors import KubeUnreachable, RestoreFailed, TargetNotEmpty
from drkit.restore.engine.waiting_pods import report_waiting_pods
from drkit.restore.rebuild import stale_objects
from drkit.restore.rebuild.node_setups import NodeSetups, WriteNodeFiles
from drkit.restore.rebuild.node_steps import RestoreDatastore
from drkit.sources.k3s.server_files import ServerFilesSource
from drkit.steps.plan_contents import PlannedSource
from drkit.steps.results import StepResult
from drkit.target.admin_api import AdminApi
from drkit.target.machines import NewNode
from tests.support.builders import source
from tests.support.k3s.directory_node import DirectoryNode
from tests.support.kube.api_server import NAMESPACES, MemoryApi
from tests.support.kube.cluster_site import cluster_site
from tests.support.restore.planning import reference_plan
from tests.support.restore.step_runner import MACHINE, FakeStep, StepRunner, make_plan
from tests.support.vault.memory_vault import MemoryVault, store_source

PLAN = make_plan(FakeStep(name="first"), FakeStep(name="last"), mode="etcd")
WEB = "cannot pull the image web:2 for shop/web-1, shop/web-2: ImagePullBackOff: not found\N{REPLACEMENT CHARACTER}"
MIGRATE = "cannot pull the image migrate:1 for blog/job: ErrImagePull"
NEW_NODE = NewNode("new-1", "server", ("10.0.0.5",))


@pytest.fixture
def api(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryApi]:
    """Serve three pods that cannot pull their image, and one that crashes."""
    with cluster_site(tmp_path, monkeypatch) as site:
        site.api.resources = [NAMESPACES, *stale_objects.CLEANUP_KINDS]
        site.api.objects.clear()
        back_off = {"reason": "ImagePullBackOff", "message": "not found\x1b"}
        for namespace, name, key, image, waiting in (
            ("shop", "web-1", "containerStatuses", "web:2", back_off),
            ("shop", "web-2", "containerStatuses", "web:2", back_off),
            ("blog", "job", "initContainerStatuses", "migrate:1", {"reason": "ErrImagePull"}),
            ("shop", "worker", "containerStatuses", "worker:1", {"reason": "CrashLoopBackOff"}),
        ):
            status = {key: [{"image": image, "state": {"waiting": waiting}}]}
            site.api.put(PODS, {"metadata": {"namespace": namespace, "name": name}, "status": status})
        yield site.api


def run_step(runner: StepRunner, index: int, *, times_out: bool = False) -> list[str]:
    """Diagnose one step of the plan, and return its warnings."""
    with report_waiting_pods(runner.call(PLAN.steps[index])):
        if times_out:
            raise RestoreFailed("no primary after 600 s")
    return [text.partition("; ")[0] for text in runner.texts("warning")]


def test_last_step_lists_the_failed_pulls(api: MemoryApi) -> None:
    assert [run_step(StepRunner(PLAN, api=connect(api.access)), index) for index in (0, 1)] == [[], [MIGRATE, WEB]]


def test_partial_restore_lists_only_its_own_namespaces(api: MemoryApi) -> None:
    plan = reference_plan("", only=("manifests",), objects=("a",), namespaces=(("a", "blog"),))
    assert run_step(StepRunner(plan.replace(steps=PLAN.steps), api=connect(api.access)), -1) == [MIGRATE]


def test_step_that_fails_waiting_lists_the_failed_pulls(api: MemoryApi) -> None:
    with pytest.raises(RestoreFailed) as excinfo:
        run_step(StepRunner(PLAN, api=connect(api.access)), 0, times_out=True)
    assert excinfo.value.message.splitlines() == ["no primary after 600 s", MIGRATE, WEB]


def test_step_that_fails_waiting_lists_the_pods_at_the_gate(api: MemoryApi) -> None:
    for name, message in (("registry", "ValidatingAdmissionPolicy 'drkit-gate' denied request"), ("big", "no memory")):
        status = {"conditions": [{"type": "PodScheduled", "status": "False", "message": message}]}
        api.put(PODS, {"metadata": {"namespace": "shop", "name": name}, "status": status})

    with pytest.raises(RestoreFailed) as excinfo:
        run_step(StepRunner(PLAN, api=connect(api.access)), 0, times_out=True)

    assert "until their data is restored: shop/registry\n" in excinfo.value.hint
    assert "drkit.dev/required=true" in excinfo.value.hint


def test_workload_that_ignores_its_saved_image_gets_the_command_that_starts_it(api: MemoryApi) -> None:
    for name, kind, owner, image in (
        ("site-5d8-a", "ReplicaSet", "site-5d8", "r.example/site"),
        ("site-5d8-b", "ReplicaSet", "site-5d8", "r.example/site"),
        ("db-0", "StatefulSet", "db; reboot", "r.example/site"),
        ("lost-5d8-a", "ReplicaSet", "lost-5d8", "r.example/not-saved"),
    ):
        owners = [{"kind": kind, "name": owner, "controller": True}]
        metadata = {"namespace": "shop", "name": name, "ownerReferences": owners}
        spec = {"containers": [{"name": "app", "image": image, "imagePullPolicy": "Always"}]}
        status = {"containerStatuses": [{"image": image, "state": {"waiting": {"reason": "ErrImagePull"}}}]}
        labels = {"labels": {"pod-template-hash": "5d8"}}
        api.put(PODS, {"metadata": metadata | labels, "spec": spec, "status": status})

    images = source("images", details={"saved": {"r.example/site:latest": ["amd64"]}})
    runner = StepRunner(PLAN, [images], api=connect(api.access))

    with pytest.raises(RestoreFailed) as excinfo:
        run_step(runner, 0, times_out=True)
    patch = '{"spec":{"template":{"spec":{"containers":[{"name":"app","imagePullPolicy":"IfNotPresent"}]}}}}'
    commands = [
        f"kubectl -n shop patch deployment/site -p '{patch}'",
        f"kubectl -n shop patch 'statefulset/db; reboot' -p '{patch}' && kubectl -n shop delete pod/db-0",
    ]
    assert excinfo.value.hint.splitlines()[-2:] == sorted(commands)

    run_step(runner, 1)
    assert runner.texts("warning")[-1].splitlines()[1:] == sorted(commands)


def test_unreachable_api_does_not_hide_the_error_of_a_step() -> None:
    def unreachable() -> None:
        raise KubeUnreachable("connection refused")

    runner = StepRunner(PLAN)
    runner.share(AdminApi, diagnostic_api=unreachable)
    with pytest.raises(RestoreFailed, match="no primary"):
        run_step(runner, 0, times_out=True)


def test_datastore_endpoint_can_be_changed_before_a_retry(tmp_path: Path) -> None:
    config = {k3s.CONFIG: "token: of-the-cluster\ndatastore-endpoint: postgres://127.0.0.1:1/old\n"}
    old = DirectoryNode(tmp_path / "s1", config)
    new = DirectoryNode(tmp_path / "new", config)
    vaults = {"cluster": MemoryVault("cluster")}
    files = store_source(vaults["cluster"], ServerFilesSource(old))
    details: dict[str, Any] = {"datastore": "postgresql", "bootstrap": [bootstrap_key_for("of-the-cluster")]}
    datastore = files.replace(name="datastore", kind="datastore", file="datastore", details=details)
    steps = (
        WriteNodeFiles(machine=MACHINE, source=files.name),
        RestoreDatastore(machine=MACHINE, datastore=DatastoreType.POSTGRESQL),
    )
    plan = make_plan(*steps, mode="etcd").replace(sources=(PlannedSource("datastore", "POINT", 0, 0),))
    runner = StepRunner(plan, [files, datastore], vaults)
    runner.add_machine(MACHINE, NEW_NODE, new)
    runner.results["files s1"] = StepResult()
    runner.context.shared(NodeSetups).endpoint = "postgres://127.0.0.1:1/new"

    with pytest.raises(TargetNotEmpty):  # this machine has no marker, which is checked next
        runner.run(steps[1], is_retry=True)
    written = {path: file.content for path, file in new.back_up()[0].items()}
    assert k3s.parse_settings(written).endpoint == "postgres://127.0.0.1:1/new"
