"""The API steps of a cluster restore: what they refuse, and what they wait for.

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
from drkit.common.errors import ClusterBusy, TargetNotEmpty
from drkit.target.admin_api import AdminApi, ApiMachine
from tests.support.kube import sample_objects
from tests.support.kube.manifest_export import Exported
from tests.support.lab.planes import Plane, plane
from tests.support.restore.api_steps import DEPLOYMENTS, deployment, step_runner
from tests.support.restore.step_runner import StepRunner, make_plan

# Building the control plane needs the same tools as the lab.
pytestmark = pytest.mark.hours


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
