"""Commands in pods under a real kubelet, beside database servers that are PID 1 as in their official images."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient

from drkit.cluster.kube import client, kubeconfig
from drkit.cluster.kube.api import PodProcess
from drkit.cluster.kube.pod_exec import terminate_on_eof
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.wal.streams import _RELAY_SCRIPT
from drkit_lab import running as running_lab
from drkit_lab.postgres import LabPostgres
from drkit_lab.workload.artifacts import _import_archive
from tests.support.lab.lab_commands import COLD_START_SECONDS, kubectl
from tests.support.lab.volume_image import build_image
from tests.support.site import PASSPHRASE, Site
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

NAMESPACE = "pid-1"
NODE = "agent-1"
_POSTGRES = """install -d -o postgres /controller/run
set -- setpriv --reuid=postgres --regid=postgres --clear-groups
"$@" initdb -N -A trust /tmp/data
exec "$@" postgres -D /tmp/data -F -h '*' -k /controller/run"""
_MARIADB = """set -- --no-defaults --user=root --datadir=/tmp/data --innodb-log-file-size=4M --skip-name-resolve
mariadb-install-db "$@" --skip-test-db
exec mariadbd "$@" """
_LIKE_ALPINE = "rm /usr/bin/perl; ln -sf busybox /usr/bin/sh\n"
SERVERS = {
    "debian": (_POSTGRES, 5432),
    "alpine": (_LIKE_ALPINE + _POSTGRES, 5432),
    "mariadb": (_MARIADB, 3306),
    "redis": (_LIKE_ALPINE + "exec redis-server --dir /tmp", 6379),
}
POSTGRES_PODS = ("debian", "alpine")
_HANG = "if [ -e /tmp/hang ]; then psql -c 'select pg_sleep(600)' | cat; exit 1; fi"
_COMMANDS = {
    "backup": ["sh", "-ec", f"{_HANG}; pg_dump -Fc -t pages | gzip"],
    "restore": ["sh", "-ec", f"{_HANG}; gunzip | pg_restore --clean --if-exists -d postgres"],
}
_RESTORE = ("restore", "--to", "live", "--no-save", "--confirm", "lab")


@dataclass(frozen=True)
class Servers:
    lab: dict[str, Any]
    site: Site

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        result = kubectl(self.lab, "-n", NAMESPACE, *arguments, stdin=stdin)
        assert result.status == 0, result.err
        return result.out.strip()

    def run(self, name: str, *argv: str) -> str:
        return self.kubectl("exec", f"{name}-0", "--", *argv)

    def sql(self, name: str, statement: str) -> str:
        return self.run(name, "psql", "-XAtc", statement)

    def assert_unharmed(self, name: str) -> None:
        expected = {"COMMAND", "busybox", "postgres", "mariadbd", "redis-server"}
        until(lambda: set(self.run(name, "busybox", "ps", "-o", "comm").split()) <= expected, 20, 0.2)
        assert "Z" not in self.run(name, "busybox", "ps", "-o", "stat") or name in POSTGRES_PODS
        log = self.kubectl("logs", f"{name}-0")
        assert not [text for text in ("terminated by signal", "exited with exit code", "unmatched pid") if text in log]
        if name in POSTGRES_PODS:
            assert self.sql(name, "table sessions") == "1"


def stateful_set(name: str, image: str) -> dict[str, Any]:
    script, port = SERVERS[name]
    container = {
        "name": "postgres" if name in POSTGRES_PODS else name,
        "image": image,
        "imagePullPolicy": "Never",
        "command": ["sh", "-ec", script],
        "env": [{"name": "PGHOST", "value": "/controller/run"}, {"name": "PGUSER", "value": "postgres"}],
        "readinessProbe": {"tcpSocket": {"port": port}, "periodSeconds": 1},
    }
    pod = {"nodeName": NODE, "terminationGracePeriodSeconds": 1, "containers": [container]}
    template = {"metadata": {"labels": {"app": name}}, "spec": pod}
    spec = {"selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name}, "spec": spec}


def write_config(lab: dict[str, Any], site: Site) -> None:
    nodes = [{"name": node["name"], "address": node["address"]} for node in lab["nodes"] if node["name"] == "server-1"]
    ssh = {"user": "root", "key": lab["ssh"]["key"], "known_hosts": lab["ssh"]["known_hosts"]}
    live = {"servers": nodes, "ssh": ssh}
    config = {
        "cluster": {"name": "lab", "kubeconfig": lab["kubeconfig"], **live},
        "vaults": {name: {"url": name, "passphrase": {"file": "passphrase"}} for name in ("databases", "cluster")},
        "command_sources": [
            *({"workload": f"{NAMESPACE}/{name}", "commands": _COMMANDS} for name in POSTGRES_PODS),
            *({"workload": f"{NAMESPACE}/{name}", "preset": name} for name in ("mariadb", "redis")),
        ],
        "targets": {"live": live},
    }
    (site.path / "passphrase").write_text(PASSPHRASE + "\n")
    site.config.write_text(json.dumps(config))


@pytest.fixture(scope="module")
def servers(
    lab: dict[str, Any], docker_engine: DockerClient, postgres: LabPostgres, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Servers]:
    """Start the servers, fill them and back them up."""
    servers = Servers(lab, Site(tmp_path_factory.mktemp("pid-1"), postgres))

    image = build_image(docker_engine)
    archive = servers.site.path / "image.tar"
    subprocess.run(["docker", "save", "--output", str(archive), image], check=True)
    [node] = [node for node in running_lab.require_lab(docker_engine, lab["name"]).nodes if node.name.endswith(NODE)]
    _import_archive(node.name, archive)
    archive.unlink()

    objects = "\n".join(json.dumps(stateful_set(name, image)) for name in SERVERS)
    servers.kubectl("create", "namespace", NAMESPACE)
    try:
        servers.kubectl("create", "-f", "-", stdin=objects)
        until(lambda: servers.kubectl("get", "pods").count("1/1") == len(SERVERS), 180, 1)

        for name in POSTGRES_PODS:
            servers.sql(name, "create table pages as select 7; create unlogged table sessions as select 1")
        servers.run("mariadb", "mariadb", "-e", "create database shop; create table shop.orders as select 7")
        servers.run("redis", "redis-cli", "set", "cart", "7")

        write_config(lab, servers.site)
        servers.site.run("backup", "cluster")
        yield servers
    finally:
        servers.kubectl("delete", "namespace", NAMESPACE)


def test_backup_check_and_load_leave_the_servers_alone(servers: Servers) -> None:
    checks = servers.site.run("setup", "check", "--json", expect=None).out
    assert all(f"{NAMESPACE}/{name}" in checks for name in SERVERS)
    for name in POSTGRES_PODS:
        servers.sql(name, "delete from pages")
    servers.run("mariadb", "mariadb", "-e", "delete from shop.orders")
    servers.run("redis", "redis-cli", "del", "cart")
    servers.site.run(*_RESTORE, *(f"--only=command/{NAMESPACE}/{name}" for name in SERVERS))
    assert [servers.sql(name, "table pages") for name in POSTGRES_PODS] == ["7", "7"]
    assert servers.run("mariadb", "mariadb", "-Ne", "select * from shop.orders") == "7"
    assert servers.run("redis", "redis-cli", "get", "cart") == "7"
    for name in SERVERS:
        servers.assert_unharmed(name)


def read(running: PodProcess, size: int = -1) -> bytes:
    with open(running.fileno(), "rb", closefd=False) as output:
        return output.read(size)


@pytest.mark.parametrize("name", POSTGRES_PODS)
def test_programs_for_cloudnativepg_leave_postgres_alone(servers: Servers, name: str) -> None:
    kube = client.connect(kubeconfig.load_kubeconfig(Path(servers.lab["kubeconfig"])))
    database = DatabaseInPod(kube, NAMESPACE, f"{name}-0", "postgres")
    database.connect().close()

    with database.dump(0, ["--table=public.pages"]) as running:
        dump = read(running)
        running.finish()
    for as_file in (False, True):
        assert database.pg_restore(0).run(["--clean"], [dump], len(dump), as_file=as_file)[0] == 0

    with database.poll("select 1") as running:
        assert read(running, 1) == b"1"

    relay = terminate_on_eof(["bash", "-c", _RELAY_SCRIPT, "relay", "5432"])
    for is_closed_by_server in (False, True):
        with kube.execute(NAMESPACE, database.pod, "postgres", relay, stdin=True) as running:
            running.write(bytes.fromhex("0000000804d2162f"))  # SSLRequest
            assert read(running, 1) == b"N"
            if is_closed_by_server:
                running.write(bytes(4))
                assert read(running) == b""

    servers.assert_unharmed(name)
