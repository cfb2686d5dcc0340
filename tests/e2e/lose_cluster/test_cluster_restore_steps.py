"""The API steps of a cluster restore: close and open the gate, and apply, patch and verify objects.

These tests use real API servers without nodes. See ``test_rebuild.py`` for restores with nodes.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from importlib import resources
from threading import Timer
from types import SimpleNamespace
from typing import Any, cast

import pytest

from drkit.cluster import lease
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.client import connect
from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
from drkit.cluster.nodes.inventory import LocalNode
from drkit.common.errors import ClusterBusy, ConfigurationError, KubeRefused, RestoreFailed, TargetNotEmpty
from drkit.config.patch_section import ObjectPatch
from drkit.sources.objects.restore.steps import reapply_patches
from drkit.target.admin_api import AdminApi, ApiMachine
from drkit.target.gate.admission_policy import read_gate
from tests.support.kube import sample_objects
from tests.support.kube.gate_objects import held_in_cluster
from tests.support.kube.manifest_export import Exported
from tests.support.lab.planes import Plane, plane
from tests.support.restore.api_steps import DEPLOYMENTS, RESTORE, deployment, step_runner
from tests.support.restore.step_runner import StepRunner, make_plan
from tests.support.waiting import until

# Building the control plane needs the same tools as the lab.
pytestmark = pytest.mark.hours

CLUSTERS = "/apis/postgresql.cnpg.io/v1/clusters"
POOLERS = "/apis/postgresql.cnpg.io/v1/poolers"


def objects() -> list[Object]:
    """Return applications with and without a database, a CronJob, and a PostgreSQL cluster with a pooler."""
    job = {"restartPolicy": "Never", "containers": [{"name": "job", "image": "example.com/job:1"}]}
    cron = {"schedule": "0 3 * * *", "jobTemplate": {"spec": {"template": {"spec": job}}}}
    in_shop = {"namespace": "shop"}
    pooler = {"cluster": {"name": "db"}, "instances": 1, "type": "rw", "pgbouncer": {"poolMode": "session"}}

    return [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}},
        deployment("web", 3, "postgres://app@db-rw/app"),
        deployment("static", 2),
        {"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "nightly", **in_shop}, "spec": cron},
        {
            "apiVersion": "postgresql.cnpg.io/v1",
            "kind": "Cluster",
            "metadata": {"name": "db", **in_shop},
            "spec": {"instances": 1, "imageName": "example.com/postgresql:17", "storage": {"size": "1Gi"}},
        },
        {
            "apiVersion": "postgresql.cnpg.io/v1",
            "kind": "Pooler",
            "metadata": {"name": "db-pooler", **in_shop},
            "spec": pooler,
        },
    ]


@pytest.fixture(scope="module")
def exported() -> Iterator[Exported]:
    """Export a cluster that contains the sample objects."""
    with plane() as old:
        definitions = (resources.files("drkit_lab.cnpg") / "crds.yaml").read_text(encoding="utf-8")
        old.kubectl("apply", "--server-side", "-f", "-", stdin=definitions)
        for plural in ("clusters", "poolers"):
            old.kubectl("wait", "--for=condition=Established", f"crd/{plural}.postgresql.cnpg.io")
        old.make(objects())
        yield old.export()


@pytest.fixture
def new_cluster() -> Iterator[Plane]:
    with plane() as cluster:
        yield cluster


def connect_admin(route: ApiMachine, stack: ExitStack, mode: str) -> AdminApi:
    """Return the admin connection of a restore whose first server is at ``route``."""
    admin = AdminApi(replace(StepRunner(make_plan(mode=mode)).context, stack=stack))
    stack.enter_context(pytest.MonkeyPatch.context()).setattr(admin, "_locate", lambda: route)
    return admin


def replicas(cluster: Plane, namespace: str = "shop") -> dict[str, int]:
    """Return the desired replica count of each Deployment."""
    listing = cluster.objects(DEPLOYMENTS.replace("shop", namespace))
    return {obj["metadata"]["name"]: obj["spec"]["replicas"] for obj in listing}


def assert_gate_denies_all_four_requests(cluster: Plane) -> None:
    pods = "/api/v1/namespaces/shop/pods"
    until(lambda: cluster.objects(pods), every=0.2)
    name = cluster.objects(pods)[0]["metadata"]["name"]

    with pytest.raises(KubeRefused, match="drkit-gate"):
        cluster.api.create(f"{pods}/{name}/binding", {"metadata": {"name": name}, "target": {"name": "w1"}})

    pinned = {"nodeName": "w1", "containers": [{"name": "app", "image": "app"}]}
    with pytest.raises(KubeRefused, match="drkit-gate"):
        cluster.api.create(pods, {"metadata": {"name": "pinned"}, "spec": pinned})

    with pytest.raises(AssertionError, match="drkit-gate"):
        cluster.kubectl("-n", "shop", "create", "job", "run", "--from=cronjob/nightly")

    request = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    cluster.api.create("/api/v1/namespaces/shop/persistentvolumeclaims", {"metadata": {"name": "a"}, "spec": request})
    choose_node = ("-n", "shop", "annotate", "pvc/a", "volume.kubernetes.io/selected-node=w1")
    with pytest.raises(AssertionError, match="drkit-gate"):
        cluster.kubectl(*choose_node, "--as=system:kube-scheduler")
    cluster.kubectl(*choose_node)


def test_pods_wait_at_the_gate_and_their_workloads_are_unchanged(exported: Exported, new_cluster: Plane) -> None:
    with step_runner(exported, new_cluster) as runner:
        runner.run("hold-pods")
        first = runner.run("apply")

        assert replicas(new_cluster) == {"web": 3, "static": 2}
        assert held_in_cluster(new_cluster.api) >= {"web", "static", "nightly"}
        assert_gate_denies_all_four_requests(new_cluster)
        assert new_cluster.objects(CLUSTERS) == new_cluster.objects(POOLERS) == []
        assert first.excluded == 2
        assert new_cluster.api.get("/api/v1/namespaces/kube-system/configmaps/drkit-restore")["data"] == {
            "restore": RESTORE
        }
        assert runner.run("apply").applied == 0

        # The step that recreates the PostgreSQL cluster normally does this.
        new_cluster.make([obj for obj in objects() if obj["kind"] == "Pooler"])

        for _ in range(2):
            runner.run("release-pods")
            assert read_gate(new_cluster.api) is None

        compared = runner.run("objects")
        assert compared.objects["apps/deployments"] == 2
        assert runner.texts("warning") == []


def test_missing_object_is_named_and_changed_object_warns(
    exported: Exported, new_cluster: Plane, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drkit.sources.objects.restore.steps._COMPLETE_SECONDS", 0.0)
    with step_runner(exported, new_cluster) as runner:
        runner.run("apply")
        runner.run("objects")
        assert [subject for subject, _, _ in runner.unrestored] == ["Pooler shop/db-pooler"]
        new_cluster.make([obj for obj in objects() if obj["kind"] == "Pooler"])
        new_cluster.kubectl("scale", "deployment", "static", "-n", "shop", "--replicas=5")
        runner.run("objects")
        assert runner.texts("warning") == [
            (
                "apps/deployments shop/static differs from the backup: spec.replicas changed;"
                " if you had set this yourself, set it again"
            )
        ]


def operator() -> list[Object]:
    """Return a Deployment that counts as an operator because of its cluster-wide permissions."""
    definition = sample_objects.definition("late")
    rbac = "rbac.authorization.k8s.io"
    rules = [{"apiGroups": [definition["spec"]["group"]], "resources": ["*"], "verbs": ["*"]}]
    subjects = [{"kind": "ServiceAccount", "name": "default", "namespace": "shop"}]
    role = {"apiGroup": rbac, "kind": "ClusterRole", "name": "late"}
    header = {"apiVersion": f"{rbac}/v1", "metadata": {"name": "late"}}
    return [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}},
        definition,
        {**header, "kind": "ClusterRole", "rules": rules},
        {**header, "kind": "ClusterRoleBinding", "roleRef": role, "subjects": subjects},
        deployment("operator", 1),
    ]


def test_operators_are_awaited_and_reported_if_not_ready(new_cluster: Plane, monkeypatch: pytest.MonkeyPatch) -> None:
    with plane() as old:
        old.make(operator())
        exported = old.export()
    monkeypatch.setattr("drkit.sources.objects.restore.steps._OPERATORS_SECONDS", 2.0)

    with step_runner(exported, new_cluster) as runner:
        runner.run("apply")
        assert runner.run("objects").operators == ()
        (warning,) = runner.texts("warning")
        assert warning.startswith("Deployment shop/operator: operator is not ready: 0 of 1 pods are ready: ")
        assert warning.endswith(", after 2 s of waiting")

        monkeypatch.setattr("drkit.sources.objects.restore.steps._OPERATORS_SECONDS", 60.0)
        # Without nodes, a Deployment only becomes ready by scaling to zero.
        scaled = Timer(2.0, new_cluster.kubectl, ("scale", "deployment", "operator", "-n", "shop", "--replicas=0"))
        scaled.start()
        assert runner.run("objects").operators == ("Deployment shop/operator",)
        scaled.join()


def test_cluster_of_another_restore_is_refused(exported: Exported, new_cluster: Plane) -> None:
    record = {"metadata": {"name": "drkit-restore", "namespace": "kube-system"}, "data": {"restore": "another"}}
    new_cluster.make([{"apiVersion": "v1", "kind": "ConfigMap", **record}])
    with (
        step_runner(exported, new_cluster) as runner,
        pytest.raises(TargetNotEmpty, match="belongs to restore another"),
    ):
        runner.run("apply")
    assert "shop" not in {namespace["metadata"]["name"] for namespace in new_cluster.objects("/api/v1/namespaces")}


def test_namespace_is_restored_under_another_name(exported: Exported, new_cluster: Plane) -> None:
    with step_runner(exported, new_cluster, namespaces=(("shop", "store"),)) as runner:
        runner.run("apply")
        assert replicas(new_cluster, "store") == {"web": 3, "static": 2}
        assert "shop" not in {namespace["metadata"]["name"] for namespace in new_cluster.objects("/api/v1/namespaces")}


def test_declared_patches_are_idempotent_and_errors_name_their_index(exported: Exported, new_cluster: Plane) -> None:
    with step_runner(exported, new_cluster) as runner:
        runner.run("apply")

    patch = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"namespace": "shop", "name": "static"},
        "spec": {"replicas": 7},
    }
    declared = ObjectPatch.model_validate(patch)
    for _ in range(2):
        assert reapply_patches(new_cluster.api, [declared]) == ["Deployment shop/static"]
    assert replicas(new_cluster)["static"] == 7
    (container,) = new_cluster.api.get(f"{DEPLOYMENTS}/static")["spec"]["template"]["spec"]["containers"]
    assert container["image"] == "example.com/app:1"

    absent = ObjectPatch.model_validate({**patch, "metadata": {"namespace": "shop", "name": "absent"}})
    with pytest.raises(RestoreFailed, match=r"patches\[1\]: Deployment shop/absent: object not found"):
        reapply_patches(new_cluster.api, [declared, absent])
    with pytest.raises(ConfigurationError, match=r"patches\[0\]"):
        reapply_patches(new_cluster.api, [ObjectPatch.model_validate({**patch, "kind": "Unheard"})])


def test_unreachable_api_port_is_tunneled_through_the_server(new_cluster: Plane) -> None:
    node = LocalNode("server-1")
    with ExitStack() as stack:
        route = ApiMachine(node, "127.0.0.2", str(new_cluster.running.kubeconfig), direct=True)  # nothing listens there
        closed = connect_admin(route, stack, "etcd")
        assert closed.api(cast("Any", None)).get("/api/v1/namespaces/kube-system")["metadata"]["name"] == "kube-system"
        assert closed.api(cast("Any", None)) is closed.api(cast("Any", None))


def test_restore_and_drill_exclude_each_other_on_a_live_cluster(new_cluster: Plane) -> None:
    route = ApiMachine(LocalNode("server-1"), "127.0.0.1", str(new_cluster.running.kubeconfig))
    api = connect(new_cluster.running.access, FAIL_FAST_LIMITS)
    notes = list[str]()
    call = cast(
        "Any", SimpleNamespace(context=SimpleNamespace(restore_id="20260301T040000Z-abcdef"), note=notes.append)
    )

    with ExitStack() as stack, lease.acquire_lease(api, "drill worker-down"):
        live_cluster = connect_admin(route, stack, "partial")
        with pytest.raises(ClusterBusy, match="drill worker-down"):
            live_cluster.api(call)
        assert "drill worker-down" in notes[0]

    with ExitStack() as stack:
        live_cluster = connect_admin(route, stack, "partial")
        assert live_cluster.api(call) is live_cluster.api(call)
        holder = lease.read_holder(api)
        assert holder is not None
        assert holder.operation == "restore 20260301T040000Z-abcdef"
    assert lease.read_holder(api) is None
