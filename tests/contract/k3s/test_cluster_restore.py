"""Restoring a lost cluster with its identity onto machines with new names and addresses, for each datastore.

``tests/e2e/lose_cluster/`` restores one and three servers with embedded etcd in every run of ``make test-all``.
"""

from __future__ import annotations

import json
import time
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient

from drkit.common.errors import TargetNotEmpty, WrongKey
from drkit.common.progress import PlainReporter
from drkit.restore.rebuild import install_k3s
from drkit.restore.rebuild.datastore import DONE_STAMP, STARTED_STAMP, restore_etcd, restore_sqlite, snapshot_path
from drkit_lab.image_build import ensure_image
from drkit_lab.image_recipes import read_recipe
from drkit_lab.topology import DATABASE_PORT
from tests.support.k3s.cluster import SECRET, container
from tests.support.k3s.machines import Machines
from tests.support.k3s.nodes import Node, run_in_parallel, until
from tests.support.k3s.restored_machines import boot_machines, count_ready_pods, plan_restore
from tests.support.k3s.stepped_restore import DATABASE, Login, SteppedRestore, back_up, run_and_kill
from tests.support.postgres import postgres_clients

# The first fixture builds Kubernetes if the cache is empty.
pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(1800)]


def workload() -> list[dict[str, Any]]:
    """Return Deployments with a database, with a volume and with neither, and a frequent CronJob."""

    def deployment(name: str, replicas: int, **spec: Any) -> dict[str, Any]:
        labels = {"app": name}
        template = {"metadata": {"labels": labels}, "spec": {"terminationGracePeriodSeconds": 0, **spec}}
        return {
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"name": name},
            "spec": {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template},
        }

    url = {"name": "DATABASE_URL", "value": f"postgres://app@{DATABASE}/app"}
    job = {"restartPolicy": "Never", "containers": [container("nightly")]}
    disk = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}}
    volume = {"name": "disk", "persistentVolumeClaim": {"claimName": "disk"}}
    mount = {"name": "disk", "mountPath": "/disk"}
    return [
        deployment("with-database", 2, containers=[container("with-database", env=[url])]),
        deployment("static", 1, containers=[container("static")]),
        deployment("with-disk", 1, containers=[container("with-disk", volumeMounts=[mount])], volumes=[volume]),
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "disk"}, "spec": disk},
        {
            "apiVersion": "batch/v1",
            "kind": "CronJob",
            "metadata": {"name": "nightly"},
            "spec": {"schedule": "* * * * *", "jobTemplate": {"spec": {"template": {"spec": job}}}},
        },
    ]


@pytest.fixture
def login(tmp_path: Path) -> Login:
    return Login(tmp_path)


def write_restore_file(work: SteppedRestore, directory: Path) -> Path:
    """Write the restore to a JSON file for a child process, and return the path."""
    file = directory / "rebuilding.json"
    file.write_text(json.dumps(asdict(work)))
    return file


def config_map(name: str) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "default"}, "data": {}}


def test_three_servers_are_restored_with_quorum_after_a_wrong_token(
    machines: Machines, login: Login, tmp_path: Path
) -> None:
    old = boot_machines(machines, login, "srv1", "srv2", "srv3")
    server, *others = old
    server.configure(cluster_init=True, token=SECRET)
    for other in others:
        other.configure(server=f"https://{server.address}:6443", token=SECRET)
    for node in old:
        node.start()
    until(lambda: server.ready_nodes() == {node.name for node in old}, what="the cluster")
    until(lambda: len(server.get("nodes", "--selector=node-role.kubernetes.io/etcd=true")["items"]) == 3)
    server.apply(config_map("kept"))

    (tmp_path / "backup").mkdir()
    # A server that had joined the old cluster becomes the first server of the new one.
    ordered = [others[0], server, others[1]]
    back_up(tmp_path / "backup", login, ordered, [])
    run_in_parallel(Node.power_off, old)

    new = boot_machines(machines, login, "new1", "srv1", "srv2")
    work = plan_restore(tmp_path, ordered, new, 3)
    for step in work.steps:
        if step == "datastore":
            assert_wrong_token_is_refused(work, login, new[0])
        work.run(step)
    assert new[0].kubectl("get", "configmap/kept").succeeded

    # With three voting members, the cluster survives the loss of one.
    until(lambda: count_voting_members(new[0]) == 3, what="three voting members")
    new[0].power_off()
    until(
        lambda: new[1].kubectl("create", "configmap", "without-the-first").succeeded, what="a write without the first"
    )

    machines.remove(*old, *new)


def assert_wrong_token_is_refused(work: SteppedRestore, login: Login, server: Node) -> None:
    settings = work.files[server.name].settings
    started = time.monotonic()

    with login.host(server.name, server.address) as host:
        with pytest.raises(WrongKey, match="the token does not decrypt the snapshot"):
            restore_etcd(host, settings, work.archive, work.restore, token="another-token")

        assert time.monotonic() - started < 120
        assert host.read(DONE_STAMP) is None
        assert server.run("test", "-e", snapshot_path(settings)).succeeded


def count_voting_members(server: Node) -> int:
    members = json.loads(server.ok("k3s", "etcdctl", "member", "list", "--write-out=json"))["members"]
    return sum(not member.get("isLearner") for member in members)


def test_sqlite_is_restored_despite_a_kill_in_every_step(machines: Machines, login: Login, tmp_path: Path) -> None:
    (old,) = boot_machines(machines, login, "srv1")
    old.configure()
    old.start()
    until(lambda: old.ready_nodes() == {"srv1"}, what="the cluster")
    old.apply(*workload())
    until(lambda: count_ready_pods(old, "with-database") == 2, what="the application")

    (tmp_path / "backup").mkdir()
    back_up(tmp_path / "backup", login, [old], [])
    old.power_off()

    (new,) = boot_machines(machines, login, "srv1")
    work = plan_restore(tmp_path, [old], [new], 1)
    file = write_restore_file(work, tmp_path)
    for step in work.steps:
        run_and_kill(file, step, 0.3)
        work.run(step)

    until(lambda: count_ready_pods(new, "with-database") == 2, what="the application")
    assert new.sh("head -c 15 /var/lib/rancher/k3s/server/db/state.db") == "SQLite format 3"
    assert_used_machine_is_refused(work, login, new)
    machines.remove(old, new)


def assert_used_machine_is_refused(work: SteppedRestore, login: Login, alive: Node) -> None:
    """Assert that a restore refuses a machine that belongs to another restore or has run k3s."""
    with login.host(alive.name, alive.address) as host:
        with pytest.raises(TargetNotEmpty, match="belongs to restore restore-1"):
            install_k3s.write_marker(host, "restore-2")
        with pytest.raises(TargetNotEmpty, match="does not belong to restore"):
            restore_sqlite(host, work.files["srv1"].settings, work.archive, "restore-2")
        alive.ok("rm", install_k3s.MARKER_PATH)
        with pytest.raises(TargetNotEmpty, match="k3s has run on this machine before"):
            install_k3s.write_marker(host, "restore-2")
        assert not alive.run("test", "-e", install_k3s.MARKER_PATH).succeeded


def test_external_postgresql_is_restored_despite_interruptions(
    machines: Machines, login: Login, tmp_path: Path, docker_engine: DockerClient
) -> None:
    """The objects are loaded exactly once, and never into a database that already has some."""
    image = ensure_image(docker_engine, read_recipe("database"), PlainReporter())
    endpoints = [
        f"postgres://postgres:of-the-database@{machines.add_database(image, 'of-the-database')}:{DATABASE_PORT}/k3s"
        for _ in range(2)
    ]

    (old,) = boot_machines(machines, login, "srv1")
    old.configure(datastore_endpoint=endpoints[0], token=SECRET)
    old.start()
    until(lambda: old.ready_nodes() == {"srv1"}, what="the cluster")
    old.apply(config_map("kept"))

    for subdirectory in ("backup", "clients"):
        (tmp_path / subdirectory).mkdir()
    programs = postgres_clients.unpack(old.container, tmp_path / "clients")
    back_up(tmp_path / "backup", login, [old], [], (programs,))
    old.power_off()

    (new,) = boot_machines(machines, login, "new1")
    work = replace(plan_restore(tmp_path, [old], [new], 1), endpoint=endpoints[1], programs=str(programs))
    file = write_restore_file(work, tmp_path)
    for step in work.steps:
        for seconds in (0.2, 0.6, 1.2) if step == "datastore" else (0.3,):
            run_and_kill(file, step, seconds)
        for _ in range(2):
            work.run(step)

    assert new.kubectl("get", "configmap/kept").succeeded
    assert {item["metadata"]["name"] for item in new.get("nodes")["items"]} == {"new1"}

    with login.host(new.name, new.address) as host:
        new.ok("rm", DONE_STAMP, STARTED_STAMP)
        with pytest.raises(TargetNotEmpty, match="holds a cluster's objects"):
            work.load(host)

    machines.remove(old, new)
