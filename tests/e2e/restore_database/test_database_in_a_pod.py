"""Undo for a database in a plain workload. The API server, Borg and the database are real."""

from __future__ import annotations

import json
import re
import shlex
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import patch_if_exists
from drkit.cluster.kube.client import HttpApi
from drkit.common.config_location import find_config
from drkit.config.loader import update_config
from drkit.sources.objects.restore.secret_passwords import secret_values
from drkit_lab.postgres import LabPostgres
from tests.support.draws import draw
from tests.support.hollow.admin import drkit
from tests.support.hollow.first_setup import INIT, add_claim, cluster
from tests.support.kube.command_pod import CommandPod, command_pod
from tests.support.kube.database_servers import (
    PASSWORD,
    mongo_command,
    mongo_server,
    postgres_server,
    run_psql,
    run_sql,
    sql_server,
)
from tests.support.lab.planes import Plane
from tests.support.waiting import until

pytestmark = pytest.mark.release
__all__ = ["cluster"]

PODS = "/api/v1/namespaces/default/pods"
UNDO = ("undo", "default/db", "--confirm", "k3s")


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
