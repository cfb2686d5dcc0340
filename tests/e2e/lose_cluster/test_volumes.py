"""Volumes and command sources on real kubelets: one backup, restored into the running cluster and onto new servers.

Hetzner's API and CSI driver are stand-ins. The scheduler, the volume controllers and the databases are real.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import hcloud
import pytest
from docker import DockerClient

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, Object
from drkit.cluster.workloads import claims
from drkit.common.progress import PlainReporter
from drkit_lab import running as running_lab
from drkit_lab.generated_files import IMAGE, LOCATION, SERVER_TYPE
from drkit_lab.hetzner_api.container_backend import serve_lab_api
from drkit_lab.postgres import LabPostgres
from drkit_lab.workload.artifacts import _import_archive
from tests.support.lab.csi_controller import CsiController
from tests.support.lab.lab_commands import COLD_START_SECONDS, StartLab, kubectl
from tests.support.lab.lost_cluster import wait_for_command
from tests.support.lab.volume_image import WORKLOAD, build_image
from tests.support.site import PASSPHRASE, Site
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]

TARGET = "new"
TOKEN = "a-token-for-tests"
CLAIMS = {"uploads": "media", "static": "media", "surviving": "media", "deleted": "media", "idle": "idle"}
"""The workload that mounts each claim with sample files."""
_WRITE = r"""
printf 'of a user' >"$(printf 'two\nlines')" && ln two* 'hard link' && chown 1234:5678 'hard link'
chmod 0640 'hard link' && truncate -s 1G holes && printf end >>holes && mkdir -m 1777 deep && ln -s /nowhere deep/link
"""
_READ = "cat two* && stat -c ' %u:%g %a %h' 'hard link' && stat -c '%s' holes && readlink deep/link && du -k holes"
_REDIS = "redis-cli -e -a secret"
_PSQL = "until pg_isready -qh 127.0.0.1; do sleep 1; done; psql -U shop -XAtc"
_SECONDS = 300


@dataclass(frozen=True)
class Workloads:
    """The namespace ``files`` of one cluster."""

    api: KubeClient

    def pods(self, prefix: str) -> list[Object]:
        pods = self.api.get("/api/v1/namespaces/files/pods")["items"]
        return [pod for pod in pods if fields.name(pod).startswith(prefix)]

    def run(self, workload: str, script: str) -> str:
        """Wait for the workload's pod, and return the output of a script in it."""
        until(lambda: [fields.has_condition(pod, "Ready") for pod in self.pods(workload)] == [True], _SECONDS, 1)
        with self.api.execute("files", fields.name(self.pods(workload)[0]), workload, ["sh", "-ec", script]) as running:
            output = b"".join(iter(lambda: os.read(running.fileno(), 65536), b""))
            running.finish()
        return output.decode().strip()

    def scale(self, workload: str, replicas: int) -> None:
        self.api.patch(f"/apis/apps/v1/namespaces/files/deployments/{workload}", {"spec": {"replicas": replicas}})

    def handles(self) -> dict[str, int]:
        """Return the id of each claim's Hetzner volume."""
        specs = [volume["spec"] for volume in self.api.get(claims.VOLUMES)["items"]]
        return {spec["claimRef"]["name"]: int(spec["csi"]["volumeHandle"]) for spec in specs if "csi" in spec}

    def populate(self) -> None:
        for claim, workload in CLAIMS.items():
            self.run(workload, f"cd /{claim}{_WRITE}")
        self.scale("idle", 0)
        self.run("notes", "sqlite3 /notes/db 'pragma journal_mode = wal; create table notes as select 42'")
        self.run("redis", f"{_REDIS} set cart full")
        self.run("mariadb", "mariadb -e 'create database shop; create table shop.orders as select 7'")
        self.run("postgres", f"{_PSQL} 'create table pages as select 9'")
        self.run("client", "echo custom >/tmp/state")
        until(lambda: not self.pods("idle"), _SECONDS, 1)

    def assert_files(self, claim: str) -> None:
        output = self.run(CLAIMS[claim], f"cd /{claim} && {_READ}").split()
        assert output[:8] == ["of", "a", "user", "1234:5678", "640", "2", str((1 << 30) + 3), "/nowhere"]
        assert int(output[8]) < 1000

    def assert_databases(self) -> None:
        assert self.run("notes", "sqlite3 /notes/db 'select * from notes'") == "42"
        assert self.run("redis", f"{_REDIS} get cart") == "full"
        assert self.run("postgres", f"{_PSQL} 'table pages'") == "9"
        assert self.run("mariadb", "mariadb -Ne 'select * from shop.orders'") == "7"


def render_config(lab: dict[str, Any], network: str) -> str:
    ssh = {"user": "root", "key": lab["ssh"]["key"]}
    vaults = {"vaults": ["cluster", "offsite"]}
    servers = [
        {"name": node["name"], "address": node["address"]} for node in lab["nodes"] if node["name"] == "server-1"
    ]
    live = {"servers": servers, "ssh": {**ssh, "known_hosts": lab["ssh"]["known_hosts"]}}
    new = {"provider": "hetzner", "server_type": SERVER_TYPE, "image": IMAGE, "location": LOCATION, "network": network}
    target = {**new, "ssh": ssh, "servers": ["new-1"], "agents": ["new-2"]}
    commands = {"backup": ["cat", "/tmp/state"], "restore": ["dd", "of=/tmp/state"]}

    config = {
        "cluster": {"name": "lab", "kubeconfig": lab["kubeconfig"], "token": {"env": "HCLOUD_TOKEN"}, **live, **vaults},
        "vaults": {
            name: {"url": name, "passphrase": {"file": "passphrase"}} for name in ("databases", "cluster", "offsite")
        },
        "volumes": [{"namespace": "files", **vaults}],
        "databases": [{"workload": "files/postgres", "vaults": ["databases", "offsite"]}],
        "command_sources": [
            {"workload": "files/mariadb", "preset": "mariadb"},
            {"workload": "files/redis", "preset": "redis"},
            {"workload": "files/client", "commands": commands},
        ],
        "targets": {"live": live, TARGET: target},
    }
    return json.dumps(config, indent=1)


def deploy(lab: dict[str, Any], engine: DockerClient, archive: Path) -> None:
    image = build_image(engine)
    subprocess.run(["docker", "save", "--output", str(archive), image], check=True)
    for node in running_lab.require_lab(engine, lab["name"]).nodes:
        _import_archive(node.name, archive)
    objects = (WORKLOAD / "objects.yaml").read_text().replace("@IMAGE@", image).replace("@LOCATION@", LOCATION)
    result = kubectl(lab, "create", "-f", "-", stdin=objects)
    assert result.status == 0, result.err


@dataclass
class Scenario:
    """A cluster, its Hetzner project and drkit's machine."""

    site: Site
    csi: CsiController
    cloud: hcloud.Client

    def drkit(self, *arguments: str) -> Any:
        result = wait_for_command(self.site.start(*arguments, "--json"))
        assert result.status == 0, f"{arguments}\n{result.out}\n{result.err}"
        return result.json()

    def back_up(self, old: Workloads) -> None:
        point = self.drkit("backup")["point"]
        assert "not covered" not in str(point["applications"])
        duplicates = [source for source in point["sources"] if source["name"] == "volumes/files/idle"]
        assert [duplicate["vault"] for duplicate in duplicates] == ["cluster", "offsite"]
        assert len({duplicate["details"]["files"] for duplicate in duplicates}) == 1
        until(lambda: not old.pods("drkit-mount"), _SECONDS, 1)

    def restore_into_running_cluster(self, old: Workloads) -> None:
        old.run("media", "cd /deleted && rm -r deep holes")
        assert self.drkit("restore", "--to", "live", "--only", "volumes/files/deleted", "--path", "deep")["verified"]
        assert old.run("media", "cd /deleted; test ! -e holes; readlink deep/link") == "/nowhere"
        old.run("mariadb", "mariadb -e 'drop database shop'")
        old.run("postgres", f"{_PSQL} 'drop table pages'")
        self.drkit("undo", "database/files/postgres", "command/files/mariadb", "--confirm", "lab")
        assert self.drkit("restore", "--to", "live", "--only", "volumes/files/deleted")["verified"]
        old.assert_files("deleted")
        old.assert_databases()

    def lose_cluster(self, old: Workloads) -> None:
        """Lose both servers, one vault and all volumes but one, which has newer data and stays attached."""
        old.run("media", "echo after the backup >/surviving/newer")
        handles = old.handles()
        self.csi.save(handles.pop("surviving"))
        for server in self.cloud.servers.get_all():
            server.power_off().wait_until_finished()
        for handle in handles.values():
            del self.csi.volumes[handle]
        shutil.rmtree(self.site.path / "cluster")


@pytest.fixture(scope="module")
def scenario(
    start_lab: StartLab, docker_engine: DockerClient, postgres: LabPostgres, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Scenario]:
    """Back up a cluster, repair it from the backup while it runs, then lose it."""
    site = Site(tmp_path_factory.mktemp("volumes"), postgres)
    lab = start_lab("volumes", "--servers", "1", "--agents", "1")
    name = lab["name"]
    (site.path / "passphrase").write_text(PASSPHRASE + "\n")
    site.config.write_text(render_config(lab, running_lab.require_lab(docker_engine, name).network))
    deploy(lab, docker_engine, site.path / "image.tar")

    with serve_lab_api(docker_engine, name, TOKEN, PlainReporter(), site.path / "image.tar") as api:
        site.environment.update(HCLOUD_ENDPOINT=api.endpoint, HCLOUD_TOKEN=TOKEN)
        scenario = Scenario(site, CsiController(name, api.project), hcloud.Client(TOKEN, api.endpoint, poll_interval=1))
        scenario.cloud.load_balancers.get_all()[0].delete()  # this cluster has no ingress

        old = Workloads(scenario.csi.connect("server-1"))
        with scenario.csi.serving("server-1"):
            old.populate()
            scenario.back_up(old)
            scenario.restore_into_running_cluster(old)
        scenario.lose_cluster(old)

        yield scenario


@pytest.fixture
def new_volumes(scenario: Scenario) -> Iterator[None]:
    """Serve volumes to the new cluster, and remove its servers afterwards."""
    with scenario.csi.serving("new-1"):
        yield

    for server in scenario.cloud.servers.get_all():
        if str(server.name).startswith("new-"):
            server.delete().wait_until_finished()


@pytest.mark.usefixtures("new_volumes")
def test_volumes_and_dumps_are_restored_before_their_workloads_resume(scenario: Scenario) -> None:
    report = scenario.drkit("restore", "--to", TARGET, "--mode", "etcd", "--no-protect")
    assert {step["status"] for step in report["steps"]} == {"done"}
    order = [step["id"] for step in report["steps"]]
    for claim in CLAIMS.keys() - {"surviving"}:
        assert order.index(f"load-volume files/{claim}") < order.index("release-pods")

    new = Workloads(scenario.csi.connect("new-1"))
    new.scale("idle", 1)
    for claim in CLAIMS:
        new.assert_files(claim)
    new.assert_databases()
    assert new.run("media", "cat /surviving/newer") == "after the backup"
    assert new.run("client", "cat /tmp/first /tmp/state").split() == ["full", "custom"]

    until(lambda: not new.pods("drkit-mount"), _SECONDS, 1)
    assert report["unverified"] == ["command/files/client"]
    assert not [warning for warning in map(str, report["warnings"]) if "empty" in warning or "differs" in warning]
