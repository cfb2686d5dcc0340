"""Init, SAFE and undo for a database in a plain workload. The API server, Borg and the database are real."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import patch_if_exists
from drkit.cluster.kube.client import HttpApi
from drkit.common.config_location import find_config
from drkit.common.errors import KubeRefused
from drkit.config.loader import load_config, update_config
from drkit.sources.objects.restore.secret_passwords import secret_values
from drkit_lab.postgres import LabPostgres
from tests.support import ROOT
from tests.support.draws import draw
from tests.support.hollow.admin import drkit
from tests.support.hollow.first_setup import INIT, add_claim, cluster, store_recovery_key
from tests.support.kube.command_pod import CommandPod, command_pod
from tests.support.kube.database_servers import (
    PASSWORD,
    mongo_command,
    mongo_server,
    postgres_server,
    redis_server,
    run_psql,
    run_sql,
    sql_server,
)
from tests.support.lab.planes import Plane, plane
from tests.support.waiting import until

pytestmark = pytest.mark.hours
__all__ = ["cluster"]

PODS = "/api/v1/namespaces/default/pods"
LEASE = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/drkit"
UNDO = ("undo", "default/db", "--confirm", "k3s")
KILLED_DRKIT = """
import json, os, pathlib, sys, types, pytest
from drkit.cli.main import main
from tests.support.kube.command_pod import CommandPod
from tests.support.k3s.directory_node import DirectoryNode
pod, patch = types.SimpleNamespace(env=json.load(sys.stdin), commands=[], cut_after=None), pytest.MonkeyPatch()
patch.setattr("drkit.cluster.kube.client.HttpApi.execute", types.MethodType(CommandPod.execute, pod))
files = {"/etc/rancher/k3s/k3s.yaml": open(os.environ["KUBECONFIG"]).read()}
node = DirectoryNode(pathlib.Path.cwd() / str(os.getpid()) / "k3s-w1", files)
patch.setattr("drkit.cluster.nodes.inventory.LocalNode", lambda _: node)
patch.setattr(sys.argv.pop(1), lambda *_, **__: os.kill(os.getpid(), 9))
main()
"""


@pytest.fixture
def pod(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[CommandPod]:
    with command_pod(tmp_path) as running:
        monkeypatch.setattr(HttpApi, "execute", running.execute)
        yield running


@pytest.fixture
def sql(image: str, pod: CommandPod, postgres: LabPostgres, tmp_path: Path) -> Iterator[Callable[[str], str]]:
    pod.env |= {"POSTGRES_USER": "app", "MARIADB_ROOT_PASSWORD": PASSWORD}
    with postgres_server(pod, postgres.bin_dir) if image == "postgres" else sql_server(pod, image, tmp_path / "data"):
        yield partial(run_psql, pod) if image == "postgres" else partial(run_sql, pod, image)


@contextmanager
def marking_pods_ready(cluster: Plane) -> Iterator[None]:
    """Stand in for a kubelet. The pods stay on no node, so an undo replaces only those that it has held."""
    ready = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
    ended = threading.Event()

    def mark() -> None:
        while not ended.wait(0.2):
            for pod in cluster.objects(PODS):
                if fields.text(pod, "status", "phase") == "Pending":
                    patch_if_exists(cluster.api, f"{PODS}/{fields.name(pod)}/status", {"status": ready})

    with ThreadPoolExecutor() as pool:
        marking = pool.submit(mark)
        try:
            yield
        finally:
            ended.set()
        marking.result()


@pytest.fixture(autouse=True)
def _ready_pods(cluster: Plane) -> Iterator[None]:
    with marking_pods_ready(cluster):
        yield


def deploy(cluster: Plane, image: str, variable: str = "POSTGRES_PASSWORD", *arguments: str) -> None:
    (settings := Path("k3s-w1/etc/rancher/k3s")).mkdir(parents=True, exist_ok=True)
    (settings / "k3s.yaml").write_text(cluster.running.kubeconfig.read_text())
    add_claim(cluster, "data", Path("/srv/data"))
    container: dict[str, object] = {
        "name": "db",
        "image": image,
        "args": arguments,
        "volumeMounts": [{"name": "data", "mountPath": "/var/lib/data"}],
    }
    container["env"] = [{"name": variable, "valueFrom": {"secretKeyRef": {"name": "db", "key": "password"}}}]
    pod = {"containers": [container], "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}
    labels = {"app": "db"}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    cluster.api.create("/apis/apps/v1/namespaces/default/deployments", {"metadata": {"name": "db"}, "spec": spec})
    cluster.kubectl("expose", "deployment", "db", "--port=5432")
    cluster.kubectl("create", "deployment", "web", "--image=web", "--replicas=0")
    cluster.kubectl("set", "env", "deployment/web", "DATABASE_HOST=db")
    cluster.kubectl("rollout", "status", "deployment/web")
    cluster.kubectl("scale", "deployment/web", "--replicas=1")

    until(lambda: [fields.text(pod, "status", "phase") for pod in cluster.objects(PODS)] == ["Running", "Running"])


def can_client_start(cluster: Plane) -> bool:
    clients: list[str] = []

    def has_one_client() -> bool:  # while the pod is replaced, there are none or two
        clients[:] = [name for name in map(fields.name, cluster.objects(PODS)) if name.startswith("web-")]
        return len(clients) == 1

    until(has_one_client)
    (client,) = clients
    binding = {"metadata": {"name": client}, "target": {"name": "k3s-w1"}}

    try:
        cluster.api._mutate("POST", f"{PODS}/{client}/binding", binding, query={"dryRun": "All"})
    except KubeRefused:
        return False
    return True


def set_secret(cluster: Plane, name: str, **values: str) -> None:
    metadata = {"namespace": "default", "name": name}
    cluster.make([{"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": values}])


def set_up(pod: CommandPod, monkeypatch: pytest.MonkeyPatch, preset: str) -> None:
    """Run ``init`` with an entry for the server. The inventory does not find it, because its pod is on no node."""
    monkeypatch.setenv("PATH", pod.env["PATH"].partition(":")[0], prepend=":")
    drkit("init", "--config-only", "--vault", "backups")

    entry = {"workload": "default/db"}
    if preset == "postgres":
        update_config(find_config(None), {("databases",): [entry]})
    else:
        update_config(find_config(None), {("command_sources",): [{**entry, "preset": preset}]})

    drkit(*INIT, "--spare", "192.0.2.7", "--no-traffic", "--skip-volume", "default/data")


def undo(*arguments: str) -> Any:
    return json.loads(drkit(*UNDO, *arguments, "--json").stdout)


def revert_undo(result: Any) -> None:
    command = result["revert"].replace("***", "secret")  # that word is a passphrase in these tests, so it is masked
    drkit(*shlex.split(command)[1:], "--confirm", "k3s")


def deletions(result: Any) -> list[str]:
    descriptions = "\n".join(change["description"] for change in result["changes"])
    return re.findall(r"delete \w+ (.+) in default/db", descriptions)


def kill_undo(cluster: Plane, pod: CommandPod, function: str) -> None:
    env = {**os.environ, "PYTHONPATH": str(ROOT)}
    argv = [sys.executable, "-c", KILLED_DRKIT, f"drkit.{function}", *UNDO]
    result = subprocess.run(argv, env=env, input=json.dumps(pod.env), capture_output=True, text=True, check=False)
    assert result.returncode == -signal.SIGKILL, result.stderr
    cluster.api.patch(LEASE, {"spec": {"leaseDurationSeconds": 1}})  # the next undo would wait for a minute


@pytest.mark.release
@pytest.mark.parametrize("image", ["postgres"])
def test_password_goes_back_with_its_secret(
    sql: Callable[[str], str], cluster: Plane, pod: CommandPod, image: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def execute_with_current_secret(_: HttpApi, *arguments: Any, **options: Any) -> Any:
        """Stand in for a kubelet that updates a mounted Secret at once."""
        secret = cluster.api.get("/api/v1/namespaces/default/secrets/db")
        pod.env["POSTGRES_PASSWORD"] = secret_values(secret)["password"]
        return pod.execute(*arguments, **options)

    monkeypatch.setattr(HttpApi, "execute", execute_with_current_secret)
    Path(pod.env["PGDATA"], "pg_hba.conf").write_text("local all all md5\nhost all all 127.0.0.1/32 md5\n")
    sql("select pg_reload_conf()")

    sql("create table note as select 'good' as body")
    cluster.kubectl("create", "secret", "generic", "db", f"--from-literal=password={PASSWORD}")
    deploy(cluster, image)
    set_up(pod, monkeypatch, image)

    sql("drop table note")
    drkit("undo", "database/default/db/postgres:note", "--as", "earlier")
    assert sql("table earlier") == "good"
    sql("create table note as select 'newer' as body")

    sql("""create database "it's ""ä"".b" is_template true""")
    sql("create database later; alter role app password 'rotated'")
    run_psql(pod, "create table added as select 1", database="later", password="rotated")
    cluster.kubectl("patch", "secret", "db", "-p", '{"stringData": {"password": "rotated"}}')

    result = undo("default/secret/db")
    assert sql("table note") == "good"
    assert result["warnings"] == []
    assert deletions(result) == ['it\'s "ä".b', "later"]
    assert sql("select datname from pg_database where datname !~ '^(drkit_before|template)'") == "postgres"
    assert result["report"]["unverified"] == []

    revert_undo(result)
    assert run_psql(pod, "table note", password="rotated") == "newer"
    assert run_psql(pod, "table added", database="later", password="rotated") == "1"


@pytest.mark.release
@pytest.mark.parametrize("image", ["postgres"])
def test_init_turns_on_wal_archiving_and_an_undo_goes_to_any_second(
    sql: Callable[[str], str], cluster: Plane, pod: CommandPod, image: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pod.env["POSTGRES_PASSWORD"] = PASSWORD
    sql("create table note as select 'dumped' as body")
    deploy(cluster, image)
    set_up(pod, monkeypatch, image)

    monkeypatch.setattr("drkit.setup.offer_wal.can_run_scheduler", lambda _: True)  # this test archives by hand
    assert "added: WAL archiving of default/db" in drkit("init").output
    assert [entry.continuous for entry in load_config(find_config(None)).databases] == [True]

    sql("update note set body = 'in no dump'")
    before_mistake = datetime.now(UTC).isoformat()
    sql("update note set body = 'oops'")
    drkit("backup", "databases")

    drkit(*UNDO, "--at", before_mistake)
    assert sql("table note") == "in no dump"

    cluster.kubectl("delete", "deployment", "db")
    until(lambda: len(cluster.objects(PODS)) == 1)
    drkit("backup")
    drkit("setup", "schedule", "wal-lag")


@pytest.mark.release
@pytest.mark.parametrize("image", draw(["mariadb", "mysql"], 1))
def test_added_databases_are_deleted_if_a_dump_can_save_them(
    sql: Callable[[str], str], cluster: Plane, pod: CommandPod, image: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sql("create schema shop; create table shop.note as select 'good' as body; create schema unused")
    deploy(cluster, image)
    set_up(pod, monkeypatch, image)
    before = set(sql("show databases").split())

    sql("""create schema `shop.``ä`; create table `shop.``ä`.added as select 1 as n; create schema blank;
        create table unused.added (n int);
        create schema exact; create table exact.t (n float); insert into exact.t values (1234567);
        create schema broken; use broken; create table t (n int); create view v as select n from t; drop table t""")

    assert "database blank in default/db is not in the backup, and stays" in undo("--keep-added")["warnings"]

    result = undo()
    assert deletions(result) == ["blank", "shop.`ä"]
    assert set(sql("show databases").split()) == before | {"broken", "exact"}
    assert "exact in default/db is not in the backup, and stays: a dump cannot" in str(result["report"]["warnings"])
    assert result["report"]["unverified"] == ["command/default/db"]

    revert_undo(result)
    assert sql("use blank; select n from `shop.``ä`.added") == "1"


@pytest.mark.release
@pytest.mark.parametrize("replica_set", draw([False, True], 1))
def test_mongodb_goes_back_with_its_users(
    cluster: Plane, pod: CommandPod, replica_set: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(database: str, password: str = PASSWORD, **command: object) -> None:
        port = int(pod.env["MONGODB_PORT_NUMBER"])
        assert mongo_command(port, database=database, password=password, **command)

    def read(user: str, password: str, collection: str = "orders") -> str:
        port = pod.env["MONGODB_PORT_NUMBER"]
        return pod.run("mongoexport", f"--port={port}", f"-u{user}", f"-p{password}", "-dshop", f"-c{collection}")

    with mongo_server(pod, tmp_path / "data", replica_set=replica_set):
        run("shop", insert="orders", documents=[{"_id": "good"}])
        run("shop", create="unused")
        run("shop", createRole="clerk", privileges=[], roles=["read"])
        for user in ("app", "other"):
            run("shop", createUser=user, pwd=f"first-{user}", roles=["clerk"])

        set_secret(cluster, "db", password=PASSWORD, url="mongodb://app:first-app@db/shop")
        deploy(cluster, "mongo", "MONGO_INITDB_ROOT_PASSWORD")
        set_up(pod, monkeypatch, "mongodb")

        run("shop", insert="added.later", documents=[{"_id": "new"}])
        run("shop", create="recent", viewOn="orders", pipeline=[])
        run("metrics", create="load", timeseries={"timeField": "at"})
        for user in ("app", "other"):
            run("shop", updateUser=user, pwd=f"second-{user}")
        run("admin", updateUser="admin", pwd="rotated")
        set_secret(cluster, "db", password="rotated", url="mongodb://app:second-app@db/shop")
        pod.env["MONGO_INITDB_ROOT_PASSWORD"] = "rotated"
        assert "undo both in one command" in str(undo("--plan")["warnings"])

        cluster.kubectl("delete", "secret", "db")
        set_secret(cluster, "db", password="rotated", url="mongodb://app:second-app@db/shop")
        assert "give its accounts the passwords in that Secret" in str(undo("--plan")["warnings"])

        result = undo("default/secret/db")
        assert result["warnings"] == []
        assert deletions(result) == ["metrics.load", "shop.added.later", "shop.recent"]
        assert "give the user shop.app in default/db its earlier password" in str(result["changes"])
        assert read("app", "first-app") == '{"_id":"good"}'
        assert read("other", "first-other" if replica_set else "second-other")

        pod.env["MONGO_INITDB_ROOT_PASSWORD"] = PASSWORD  # as after the restart of its pod
        assert pod.back_up(preset="mongodb").details["datasets"] == ["shop.orders", "shop.unused"]

        revert_undo(result)
        assert read("app", "second-app", "added.later") == '{"_id":"new"}'
        assert read("app", "second-app", "recent") == '{"_id":"good"}'
        run("metrics", "rotated", listIndexes="load")


@pytest.mark.release
@pytest.mark.parametrize("is_mounted", draw([False, True], 1))
def test_redis_accepts_the_earlier_password_without_a_restart(
    cluster: Plane, pod: CommandPod, is_mounted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    variable = "REDIS_PASSWORD" if is_mounted else "AUTH"
    pod.env[variable] = PASSWORD

    def execute_with_current_secret(_: HttpApi, *arguments: Any, **options: Any) -> Any:
        """Stand in for a kubelet that updates a mounted Secret at once."""
        pod.env[variable] = secret_values(cluster.api.get("/api/v1/namespaces/default/secrets/db"))["password"]
        return pod.execute(*arguments, **options)

    if is_mounted:
        monkeypatch.setattr(HttpApi, "execute", execute_with_current_secret)

    with redis_server(pod, "--requirepass", PASSWORD) as cli:
        pod.run(*cli, "-a", PASSWORD, "set", "note", "good")
        set_secret(cluster, "db", password=PASSWORD)
        deploy(cluster, "redis", variable, "--requirepass", f"$({variable})")
        set_up(pod, monkeypatch, "redis")

        pod.run(*cli, "-a", PASSWORD, stdin="select 3\nset added 1\nconfig set requirepass rotated\n")
        set_secret(cluster, "db", password="rotated")
        pod.env[variable] = "rotated"

        result = undo("default/secret/db")
        assert result["warnings"] == []
        assert pod.run(*cli, "-a", PASSWORD, stdin="get note\nselect 3\ndbsize\n").split() == ["good", "OK", "0"]

        revert_undo(result)
        assert pod.run(*cli, "-a", "rotated", "-n", "3", "get", "added") == "1"


@pytest.mark.parametrize("image", draw(["postgres", "mariadb"], 1))
def test_init_undo_and_a_killed_undo(
    sql: Callable[[str], str], cluster: Plane, pod: CommandPod, image: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sql("create schema shop; create table shop.note as select 'good' as body")
    read = partial(sql, "select body from shop.note")
    deploy(cluster, image)
    set_up(pod, monkeypatch, image)
    store_recovery_key()
    drkit("status")
    assert "in a pod of default/db" in drkit("restore", "--to", "new-cluster", "--plan").stdout

    sql("update shop.note set body = 'oops'")
    revert = json.loads(drkit(*UNDO, "--json").stdout)["revert"]
    assert read() == "good"
    assert f"an earlier undo saved in backup {revert.split()[-1]}" in drkit(*UNDO, "--plan").output
    drkit(*shlex.split(revert)[1:], "--confirm", "k3s")
    assert read() == "oops"

    verification = "sources.postgres.restore.load_and_verify.verify_database"
    kill_undo(cluster, pod, verification if image == "postgres" else "sources.commands.dump_step._judge_load")
    until(lambda: not list(pod.scratch.glob("drkit.*")))
    assert (read(), can_client_start(cluster)) == ("oops", False)
    kill_undo(cluster, pod, "restore.workloads.gate_steps.ReleaseDataUsers.run")
    output = drkit(*UNDO).output
    assert read() == "good"
    until(lambda: can_client_start(cluster))
    drkit(*UNDO, "--point", min(re.findall(r"from before it, revert with --point (\S+)", output)))
    assert read() == "oops"
    drkit("status")


@pytest.mark.release
@pytest.mark.parametrize("image", ["postgres"])
def test_refill_brings_the_generated_password_back(
    sql: Callable[[str], str], cluster: Plane, pod: CommandPod, image: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path(pod.env["PGDATA"], "pg_hba.conf").write_text("local all all md5\nhost all all 127.0.0.1/32 md5\n")
    sql("select pg_reload_conf()")
    sql("create table note as select 'good' as body")
    pod.env["POSTGRES_PASSWORD"] = PASSWORD
    set_secret(cluster, "db", password=PASSWORD)
    deploy(cluster, image)
    set_up(pod, monkeypatch, image)

    # The same server plays the new one, with the tables of a first start and another password.
    sql("truncate note; alter role app password 'generated-again'")
    pod.env["POSTGRES_PASSWORD"] = "generated-again"

    with plane() as rebuilt, marking_pods_ready(rebuilt):
        status = {"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}]}
        rebuilt.api.create("/api/v1/nodes", {"metadata": {"name": "k3s-w1"}, "status": status})
        set_secret(rebuilt, "db", password="generated-again")
        deploy(rebuilt, image)

        drkit("restore", f"--kubeconfig={rebuilt.running.kubeconfig}", "--confirm=k3s", "--no-protect")
        assert secret_values(rebuilt.api.get("/api/v1/namespaces/default/secrets/db")) == {"password": PASSWORD}

    assert run_psql(pod, "table note", password=PASSWORD) == "good"
