"""The API steps of a cluster restore: apply, suspend, patch, resume and verify objects.

These tests use real API servers without nodes. See ``tests.lab.test_rebuild`` for restores with nodes.
"""

from __future__ import annotations

import hashlib
import io
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from importlib import resources
from threading import Timer
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import pytest

from drkit.clock import SystemClock
from drkit.cluster.api import connect
from drkit.cluster.local import LocalNode
from drkit.cluster.transport import PROMPT
from drkit.config.model import Config
from drkit.config.patches import ObjectPatch
from drkit.drill import lease
from drkit.errors import ClusterBusy, ConfigurationError, RestoreFailed, TargetNotEmpty, VerificationFailed
from drkit.observe.progress import PlainReporter
from drkit.points.descriptor import OK, SourceEntry
from drkit.restore import holds
from drkit.restore.applying import Applying
from drkit.restore.engine.action import Call
from drkit.restore.engine.plan import Plan, Step
from drkit.restore.new_cluster import NewCluster, Way
from drkit.restore.patches import apply_patches
from drkit.restore.rebuild import Means
from drkit.restore.sealed_objects import SealedObjects
from drkit.restore.waking import Waking
from tests.lab import every_kind
from tests.lab.planes import Plane, plane

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube import Object
    from drkit.restore.engine.action import Action
    from drkit.restore.machines import Machines
    from drkit.restore.node_setups import NodeSetups
    from drkit.vault.port import Vault
    from tests.exported import Exported

# Building the control plane needs the same tools as the lab.
pytestmark = [pytest.mark.lab, pytest.mark.xdist_group("control-plane")]

RESTORE = "20260301t120000z-abc123"
DEPLOYMENTS = "/apis/apps/v1/namespaces/shop/deployments"
CRON = "/apis/batch/v1/namespaces/shop/cronjobs/nightly"
CLUSTERS = "/apis/postgresql.cnpg.io/v1/clusters"
POOLERS = "/apis/postgresql.cnpg.io/v1/poolers"


def deployment(name: str, replicas: int, url: str = "") -> Object:
    """Return a Deployment whose pods get ``url`` as their database address."""
    labels = {"app": name}
    env = [{"name": "DATABASE_URL", "value": url}] if url else []
    spec = {"containers": [{"name": "app", "image": "example.com/app:1", "env": env}]}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "namespace": "shop"},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": spec},
        },
    }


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
def sealed() -> Iterator[Exported]:
    """Export a cluster that contains the sample objects."""
    with plane() as old:
        definitions = (resources.files("drkit.lab.cnpg") / "crds.yaml").read_text(encoding="utf-8")
        old.kubectl("apply", "--server-side", "-f", "-", stdin=definitions)
        for plural in ("clusters", "poolers"):
            old.kubectl("wait", "--for=condition=Established", f"crd/{plural}.postgresql.cnpg.io")
        old.make(objects())
        yield old.export()


@pytest.fixture
def new() -> Iterator[Plane]:
    with plane() as cluster:
        yield cluster


@dataclass
class Told:
    """An in-memory record of what actions report."""

    records: list[dict[str, Any]]

    @property
    def journal(self) -> Any:
        return SimpleNamespace(restore=RESTORE)

    def write(self, **record: Any) -> None:
        self.records.append(record)

    def texts(self, kind: str) -> list[str]:
        return [record["value"] for record in self.records if record["told"] == kind]


@dataclass
class Work:
    """A runner for individual restore actions."""

    actions: dict[str, Action]
    told: Told

    def run(self, action: str, **details: Any) -> dict[str, Any]:
        with PlainReporter().task(action) as task:
            step = Step(action, action, "", details=details)
            call = Call(step, cast("Any", self.told), begun_before=False, results={}, task=task)
            return dict(self.actions[action].run(call) or {})


@dataclass(frozen=True)
class Kept:
    """A read-only vault with one archive."""

    content: bytes

    @contextmanager
    def open(self, _: str) -> Iterator[io.BytesIO]:
        yield io.BytesIO(self.content)


@contextmanager
def work(exported: Exported, there: Plane, **details: Any) -> Iterator[Work]:
    """Yield a runner that restores ``exported`` to ``cluster`` in manifests mode."""
    digest, size = hashlib.sha256(exported.archive).hexdigest(), len(exported.archive)
    entry = SourceEntry("manifests", "manifests", "cluster", OK, "one", size=size, sha256=digest)
    entry.details.update(exported.details)
    config = Config.model_validate({"vaults": {"cluster": {"url": "x", "passphrase": {"env": "X"}}}})
    plan = Plan("new", (), (), mode="manifests")
    vaults: dict[str, Vault] = {"cluster": cast("Vault", Kept(exported.archive))}
    sources = {"manifests": entry}
    context = Means(plan, config, vaults, sources, {}, old_is_dead=True, clock=SystemClock(), reporter=PlainReporter())
    machines = cast("Machines", SimpleNamespace(steps={}))
    api = cast("NewCluster", SimpleNamespace(api=lambda _: there.api))
    with ExitStack() as stack:
        sealed = SealedObjects(vaults, sources, details, stack)
        startup = Waking(context, machines, cast("NodeSetups", None), api)
        yield Work({**startup.actions(), **Applying(context, machines, sealed, api).actions()}, Told([]))


def replicas(there: Plane, namespace: str = "shop") -> dict[str, int]:
    """Return the desired replica count of each Deployment."""
    listing = there.objects(DEPLOYMENTS.replace("shop", namespace))
    return {obj["metadata"]["name"]: obj["spec"]["replicas"] for obj in listing}


def test_what_uses_a_database_sleeps_until_it_is_released(sealed: Exported, new: Plane) -> None:
    with work(sealed, new) as runner:
        first = runner.run("apply")
        assert replicas(new) == {"web": 0, "static": 2}
        assert new.api.get(CRON)["spec"]["suspend"] is True
        assert new.objects(CLUSTERS) == new.objects(POOLERS) == []
        assert first["left_out"] == 2
        assert new.api.get("/api/v1/namespaces/kube-system/configmaps/drkit-restore")["data"] == {"restore": RESTORE}
        assert runner.run("apply")["applied"] == 0
        # The step that recreates the PostgreSQL cluster normally does this.
        new.make([holds.hold(obj) for obj in objects() if obj["kind"] == "Pooler"])
        assert [pooler["spec"]["instances"] for pooler in new.objects(POOLERS)] == [0]
        released = ["CronJob shop/nightly", "Deployment shop/web", "Pooler shop/db-pooler"]
        assert sorted(runner.run("resume-workloads")["released"]) == released
        assert [pooler["spec"]["instances"] for pooler in new.objects(POOLERS)] == [1]
        assert replicas(new) == {"web": 3, "static": 2}
        assert runner.run("resume-workloads")["released"] == []
        compared = runner.run("objects")
        assert compared["objects"]["apps/deployments"] == 2
        assert runner.told.texts("warning") == []


def test_what_is_missing_is_named(sealed: Exported, new: Plane, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("drkit.restore.applying._COMPLETE_SECONDS", 0.0)
    with work(sealed, new) as runner:
        runner.run("apply")
        runner.run("resume-workloads")
        with pytest.raises(VerificationFailed, match=r"postgresql\.cnpg\.io/poolers shop/db-pooler"):
            runner.run("objects")
        new.make([obj for obj in objects() if obj["kind"] == "Pooler"])
        new.kubectl("scale", "deployment", "static", "-n", "shop", "--replicas=5")
        runner.run("objects")
        assert runner.told.texts("warning") == ["objects differ from the backup: apps/deployments shop/static"]


def operator() -> list[Object]:
    """Return a Deployment that counts as an operator because of its cluster-wide permissions."""
    definition, rbac = every_kind.definition("late"), "rbac.authorization.k8s.io"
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


def test_operators_are_waited_for_and_named(new: Plane, monkeypatch: pytest.MonkeyPatch) -> None:
    with plane() as old:
        old.make(operator())
        exported = old.export()
    monkeypatch.setattr("drkit.restore.applying._OPERATORS_SECONDS", 2.0)
    with work(exported, new) as runner:
        runner.run("apply")
        runner.run("resume-workloads")
        assert runner.run("objects")["operators"] == []
        (warning,) = runner.told.texts("warning")
        assert warning.startswith("Deployment shop/operator: operator is not ready: 0 of 1 pods are ready: ")
        assert warning.endswith(", after 2 s of waiting")
        monkeypatch.setattr("drkit.restore.applying._OPERATORS_SECONDS", 60.0)
        # Without nodes, a Deployment only becomes ready by scaling to zero.
        scaled = Timer(2.0, new.kubectl, ("scale", "deployment", "operator", "-n", "shop", "--replicas=0"))
        scaled.start()
        assert runner.run("objects")["operators"] == ["Deployment shop/operator"]
        scaled.join()


def test_a_cluster_of_another_restore_is_left_alone(sealed: Exported, new: Plane) -> None:
    record = {"metadata": {"name": "drkit-restore", "namespace": "kube-system"}, "data": {"restore": "another"}}
    new.make([{"apiVersion": "v1", "kind": "ConfigMap", **record}])
    with work(sealed, new) as runner, pytest.raises(TargetNotEmpty, match="of the restore another"):
        runner.run("apply")
    assert "shop" not in {namespace["metadata"]["name"] for namespace in new.objects("/api/v1/namespaces")}


def test_a_namespace_comes_back_under_another_name(sealed: Exported, new: Plane) -> None:
    with work(sealed, new, namespaces={"shop": "store"}) as runner:
        runner.run("apply")
        assert replicas(new, "store") == {"web": 0, "static": 2}
        assert "shop" not in {namespace["metadata"]["name"] for namespace in new.objects("/api/v1/namespaces")}
        runner.run("resume-workloads")
        assert replicas(new, "store") == {"web": 3, "static": 2}


def test_declared_patches_are_merged(sealed: Exported, new: Plane) -> None:
    with work(sealed, new) as runner:
        runner.run("apply")
    patch = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"namespace": "shop", "name": "static"},
        "spec": {"replicas": 7},
    }
    declared = ObjectPatch.model_validate(patch)
    for _ in range(2):
        assert apply_patches(new.api, [declared]) == ["Deployment shop/static"]
    assert replicas(new)["static"] == 7
    assert new.api.get(f"{DEPLOYMENTS}/static")["spec"]["template"]["spec"]["containers"][0]["image"]
    absent = ObjectPatch.model_validate({**patch, "metadata": {"namespace": "shop", "name": "absent"}})
    with pytest.raises(RestoreFailed, match=r"patches\[1\]: Deployment shop/absent: object not found"):
        apply_patches(new.api, [declared, absent])
    with pytest.raises(ConfigurationError, match=r"patches\[0\]"):
        apply_patches(new.api, [ObjectPatch.model_validate({**patch, "kind": "Unheard"})])


def test_a_closed_api_is_reached_through_its_server(new: Plane) -> None:
    node = LocalNode("server-1")
    with ExitStack() as stack:
        route = Way(node, "127.0.0.2", str(new.running.kubeconfig), direct=True)  # nothing listens there
        closed = NewCluster(lambda _: route, stack, lives=False)
        assert closed.api(cast("Any", None)).get("/api/v1/namespaces/kube-system")["metadata"]["name"] == "kube-system"
        assert closed.api(cast("Any", None)) is closed.api(cast("Any", None))


def test_a_cluster_that_lives_is_for_one_drkit_at_a_time(new: Plane) -> None:
    route = Way(LocalNode("server-1"), "127.0.0.1", str(new.running.kubeconfig))
    api, notes = connect(new.running.access, PROMPT), list[str]()
    call = cast("Any", SimpleNamespace(restore="20260301T040000Z-abcdef", note=notes.append))
    with ExitStack() as stack, lease.hold(api, "drill worker-down"):
        live_cluster = NewCluster(lambda _: route, stack, lives=True)
        with pytest.raises(ClusterBusy, match="drill worker-down"):
            live_cluster.api(call)
        assert "drill worker-down" in notes[0]
    with ExitStack() as stack:
        live_cluster = NewCluster(lambda _: route, stack, lives=True)
        assert live_cluster.api(call) is live_cluster.api(call)
        holder = lease.look(api)
        assert holder is not None
        assert holder.work == "restore 20260301T040000Z-abcdef"
    assert lease.look(api) is None
