"""Init, SAFE and undo for a database in a plain workload. The API server, Borg and the database are real."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from drkit.cluster.kube import fields
from drkit.cluster.kube.client import HttpApi
from drkit_lab.postgres import LabPostgres
from tests.support import ROOT
from tests.support.hollow.admin import drkit
from tests.support.hollow.first_setup import INIT, add_claim, cluster, take_escrow_away
from tests.support.kube.command_pod import CommandPod, command_pod
from tests.support.kube.database_servers import PASSWORD, postgres_server, run_psql, run_sql, sql_server
from tests.support.lab.planes import Plane
from tests.support.waiting import until

pytestmark = pytest.mark.hours
__all__ = ["cluster"]

PODS = "/api/v1/namespaces/default/pods"
WEB = "/apis/apps/v1/namespaces/default/deployments/web"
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


def deploy(cluster: Plane, image: str) -> None:
    (settings := Path("k3s-w1/etc/rancher/k3s")).mkdir(parents=True, exist_ok=True)
    (settings / "k3s.yaml").write_text(cluster.running.kubeconfig.read_text())
    add_claim(cluster, "data", Path("/srv/data"))
    container: dict[str, object] = {
        "name": "db",
        "image": image,
        "volumeMounts": [{"name": "data", "mountPath": "/var/lib/data"}],
    }
    container["env"] = [{"name": "POSTGRES_PASSWORD", "valueFrom": {"secretKeyRef": {"name": "db", "key": "password"}}}]
    pod = {"containers": [container], "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}
    labels = {"app": "db"}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    cluster.api.create("/apis/apps/v1/namespaces/default/deployments", {"metadata": {"name": "db"}, "spec": spec})
    until(lambda: cluster.objects(PODS))
    status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
    cluster.api.patch(f"{PODS}/{fields.name(cluster.objects(PODS)[0])}/status", {"status": status})
    cluster.kubectl("expose", "deployment", "db", "--port=5432")
    cluster.kubectl("create", "deployment", "web", "--image=web")
    cluster.kubectl("set", "env", "deployment/web", "DATABASE_HOST=db")


def kill_undo(cluster: Plane, pod: CommandPod, function: str) -> None:
    env = {**os.environ, "PYTHONPATH": str(ROOT)}
    argv = [sys.executable, "-c", KILLED_DRKIT, f"drkit.sources.{function}", *UNDO]
    result = subprocess.run(argv, env=env, input=json.dumps(pod.env), capture_output=True, text=True, check=False)
    assert result.returncode == -signal.SIGKILL, result.stderr
    cluster.api.patch(LEASE, {"spec": {"leaseDurationSeconds": 1}})  # the next undo would wait for a minute


@pytest.mark.parametrize("image", ["postgres"])
def test_password_goes_back_with_its_secret(
    sql: Callable[[str], str], cluster: Plane, pod: CommandPod, image: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", pod.env["PATH"].partition(":")[0], prepend=":")
    sql("create table note as select 'good' as body")
    cluster.kubectl("create", "secret", "generic", "db", f"--from-literal=password={PASSWORD}")
    deploy(cluster, image)
    drkit(*INIT, "--spare", "192.0.2.7", "--dns-command", "true")

    sql("create database later; alter role app password 'rotated'")
    run_psql(pod, "create table added as select 1", database="later", password="rotated")
    cluster.kubectl("patch", "secret", "db", "-p", '{"stringData": {"password": "rotated"}}')
    assert "Secret default/db has changed since the dump" in drkit(*UNDO, "--plan").output

    result = json.loads(drkit(*UNDO, "default/secret/db", "--json").stdout)
    assert sql("table note") == "good"
    assert result["warnings"] == []
    assert "kept what was added since the backup: later" in str(result["report"]["warnings"])

    revert = result["revert"].replace("***", "secret")  # that word is a passphrase in this test, so it is masked
    drkit(*shlex.split(revert)[1:], "--confirm", "k3s")
    assert run_psql(pod, "table note", password="rotated") == "good"


@pytest.mark.parametrize("image", ["postgres", "mariadb"])
def test_init_undo_and_a_killed_undo(
    sql: Callable[[str], str], cluster: Plane, pod: CommandPod, image: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", pod.env["PATH"].partition(":")[0], prepend=":")
    sql("create schema shop; create table shop.note as select 'good' as body")
    read = partial(sql, "select body from shop.note")
    deploy(cluster, image)
    output = drkit(*INIT, "--spare", "192.0.2.7", "--dns-command", "true").output
    assert ("a dump of default/db" in output, "the files of" in output) == (True, False)
    take_escrow_away()
    drkit("status")
    assert "load the dump in a pod of default/db" in drkit("restore", "--to", "new-cluster", "--plan").stdout

    sql("update shop.note set body = 'oops'")
    revert = json.loads(drkit(*UNDO, "--json").stdout)["revert"]
    assert read() == "good"
    assert f"an earlier undo saved in point {revert.split()[-1]}" in drkit(*UNDO, "--plan").output
    drkit(*shlex.split(revert)[1:], "--confirm", "k3s")
    assert read() == "oops"

    kill_undo(cluster, pod, "commands.dump_step._judge_load")
    until(lambda: not list(pod.scratch.glob("drkit.*")))
    assert (read(), cluster.api.get(WEB)["spec"]["replicas"]) == ("oops", 0)
    kill_undo(cluster, pod, "k3s.restore.cluster_api.release_workloads")
    output = drkit(*UNDO).output
    assert (read(), cluster.api.get(WEB)["spec"]["replicas"]) == ("good", 1)
    drkit(*UNDO, "--point", min(re.findall(r"from before it, revert with --point (\S+)", output)))
    assert read() == "oops"
    drkit("status")
