"""What the steps of a restore tell the user about pods that cannot start, and about an external datastore."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from drkit.cluster import k3s
from drkit.cluster.kube.client import connect
from drkit.cluster.nodes.datastore_type import bootstrap_key_for
from drkit.common.errors import KubeUnreachable, RestoreFailed
from drkit.common.progress import PlainReporter
from drkit.restore.extract_files import extract_sources
from drkit.restore.request import RestoreRequest
from drkit.sources.k3s.restore import stale_objects
from drkit.sources.k3s.restore.cluster_api import report_image_pulls
from drkit.sources.k3s.restore.node_replacement import NewNode
from drkit.sources.k3s.restore.node_steps import NodeSetups, NodeSteps
from drkit.sources.k3s.server_files import ServerFilesSource
from drkit.steps.executor import StepAction, StepCall
from drkit.steps.step_graph import NodeDetails, PendingDataDetails, PlannedSource, RestorePlan, Step
from tests.e2e.test_cluster_restore_steps import FakeJournal
from tests.support.builders import source
from tests.support.k3s.directory_node import DirectoryNode
from tests.support.kube.api_server import NAMESPACES, MemoryApi
from tests.support.kube.cluster_site import cluster_site
from tests.support.vault.memory_vault import MemoryVault, store_source

PLAN = RestorePlan("new", (Step("first", "wait", ""), Step("last", "wait", "")), (), mode="etcd")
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
            site.api.put(stale_objects.PODS, {"metadata": {"namespace": namespace, "name": name}, "status": status})
        yield site.api


def run_step(actions: Mapping[str, StepAction], step: Step, *, is_retry: bool = False) -> list[str]:
    """Run one step and return its messages."""
    journal: Any = FakeJournal([])
    with PlainReporter().task(step.id) as task:
        actions[step.action].run(StepCall(step, journal, is_retry=is_retry, results={"files s1": {}}, task=task))
    return [record["value"].partition("; ")[0] for record in journal.records]


def time_out(_: StepCall) -> None:
    raise RestoreFailed("no primary after 600 s")


def test_last_step_lists_the_failed_pulls(api: MemoryApi) -> None:
    actions = report_image_pulls({"wait": StepAction(lambda _: None)}, PLAN, lambda _: connect(api.access))
    assert [run_step(actions, step) for step in PLAN.steps] == [[], [MIGRATE, WEB]]


def test_partial_restore_lists_only_its_own_namespaces(api: MemoryApi) -> None:
    plan = replace(PLAN, mode="partial", request=RestoreRequest(only=("manifests/a",), namespaces=(("a", "blog"),)))
    actions = report_image_pulls({"wait": StepAction(lambda _: None)}, plan, lambda _: connect(api.access))
    assert run_step(actions, plan.steps[-1]) == [MIGRATE]


def test_step_that_fails_waiting_lists_the_failed_pulls(api: MemoryApi) -> None:
    actions = report_image_pulls({"wait": StepAction(time_out)}, PLAN, lambda _: connect(api.access))
    with pytest.raises(RestoreFailed) as excinfo:
        run_step(actions, PLAN.steps[0])
    assert excinfo.value.message.splitlines() == ["no primary after 600 s", MIGRATE, WEB]


def test_unreachable_api_does_not_hide_the_error_of_a_step() -> None:
    def unreachable(_: StepCall) -> None:
        raise KubeUnreachable("connection refused")

    with pytest.raises(RestoreFailed, match="no primary"):
        run_step(report_image_pulls({"wait": StepAction(time_out)}, PLAN, unreachable), PLAN.steps[0])


def test_workload_pinned_to_a_node_that_was_renamed_is_reported(api: MemoryApi) -> None:
    api.put(NAMESPACES, {"metadata": {"name": "kube-system", "creationTimestamp": "2020-01-01T00:00:00Z"}})
    for node in ("s1", NEW_NODE.name):
        spec = {"template": {"spec": {"nodeSelector": {"kubernetes.io/hostname": node}}}}
        metadata = {"namespace": "shop", "name": f"on-{node}"}
        api.put(
            stale_objects.WORKLOADS[0],
            {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": spec},
        )
    context: Any = SimpleNamespace(sources={"datastore": source().replace(ended="2026-03-01T00:00:00Z")}, dsns={})
    target: Any = SimpleNamespace(
        planned={"s1": SimpleNamespace(node="s1")}, machine=lambda *_: NEW_NODE, api=lambda _: connect(api.access)
    )
    step = Step("clean", "remove-stale-objects", "", (), PendingDataDetails())
    assert run_step(NodeSteps(context, target, target, target).actions(), step) == [
        "Deployment shop/on-s1 is pinned to the missing node s1: change its nodeSelector"
    ]


def test_external_etcd_is_restored_from_the_extracted_file_at_the_new_endpoint(tmp_path: Path) -> None:
    config = {k3s.CONFIG: "token: of-the-cluster\ndatastore-endpoint: https://old.example:2379\n"}
    old, new = DirectoryNode(tmp_path / "s1", config), DirectoryNode(tmp_path / "new", config)
    vaults = {"cluster": MemoryVault("cluster")}
    files = store_source(vaults["cluster"], ServerFilesSource(old))
    details: dict[str, Any] = {"datastore": "external-etcd", "bootstrap": [bootstrap_key_for("of-the-cluster")]}
    datastore = files.replace(name="datastore", kind="datastore", file="datastore", details=details)
    node = NodeDetails(name="s1", role="server", node="s1", source=files.name)
    steps = (Step("files s1", "files", "", (), node), Step("datastore s1", "datastore", "", (), node))
    plan = RestorePlan("new", steps, (PlannedSource("datastore", "POINT", 0, 0),), mode="etcd")
    context: Any = SimpleNamespace(plan=plan, vaults=vaults, sources={files.name: files, "datastore": datastore})
    target: Any = SimpleNamespace(first="s1", planned=["s1"], machine=lambda *_: NEW_NODE, node=lambda *_: new)
    setups = NodeSetups(plan, vaults, context.sources, target, endpoint="https://new.example:2379")
    actions = NodeSteps(context, target, setups, target).actions()

    with pytest.raises(RestoreFailed) as excinfo:
        run_step(actions, steps[1])
    (extracted,) = extract_sources(tmp_path / "out", [datastore], vaults, PlainReporter())
    assert "drkit restore --point POINT --only datastore" in excinfo.value.hint
    assert f"snapshot restore DIR/{extracted.name} " in excinfo.value.hint
    assert "# on new.example" in excinfo.value.hint

    run_step(actions, steps[1], is_retry=True)
    written = {path: file.content for path, file in new.back_up()[0].items()}
    assert k3s.parse_settings(written).endpoint == "https://new.example:2379"
